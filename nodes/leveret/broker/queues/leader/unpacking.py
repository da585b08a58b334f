"""Reads a stream message by message, also where the messages are stored in chunks.

A message in a chunk has no stored form that consumers of other protocols could be sent. So it is
converted when a consumer reaches it, and gets a `Location` whose entry is `~sequence`. That is
less than -1, which stands for no entry. `read` accepts these entries as well as those of the log.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from leveret.broker.queues.replicated.chunks import BATCH, IS_BATCH, SIZE, StoredChunk, entries_in
from leveret.broker.queues.replicated.state import Location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from leveret.broker.queues.replicated.state import QueueState
    from leveret.broker.queues.seams import QueueLog

    Convert = Callable[[bytes, str | None], bytes]
    """Makes a stored message from a published one and its filter value."""

UNCOMPRESSED_BYTES_MAX: Final = 64 << 20
"""Of one batch."""
_PLAIN: Final = IS_BATCH
_GZIP: Final = IS_BATCH + 16


class _OpenChunk:
    """A chunk whose entries were located."""

    def __init__(self, chunk: StoredChunk, log_entry: memoryview) -> None:
        self.data = log_entry[chunk.offset : chunk.offset + chunk.size]
        self.entries = list(entries_in(self.data))
        self.firsts = list(accumulate((one[2] for one in self.entries), initial=chunk.first))
        self.values = chunk.values(log_entry)
        self._batch: tuple[int, Sequence[bytes]] = (-1, ())

    def messages(self, place: int) -> tuple[Sequence[bytes], int]:
        """Return the messages of an entry that can be read, and the bytes that were unpacked."""
        start, end, _ = self.entries[place]
        if not self.data[start] & IS_BATCH:
            return (bytes(self.data[start + SIZE.size : end]),), end - start
        if self._batch[0] == place:
            return self._batch[1], 0
        self._batch = place, unpack_batch(self.data[start:end])
        return self._batch[1], BATCH.unpack_from(self.data, start)[2]


def unpack_batch(entry: memoryview) -> list[bytes]:
    """Return the messages of a batch; none if it has a compression other than gzip."""
    kind, count, size, _ = BATCH.unpack_from(entry)
    data = bytes(entry[BATCH.size :])
    if kind & 0xF0 == _GZIP:
        try:
            limit = min(max(size, 1), UNCOMPRESSED_BYTES_MAX)
            data = zlib.decompressobj(wbits=31).decompress(data, limit)
        except zlib.error:
            return []
    elif kind & 0xF0 != _PLAIN:
        return []
    messages: list[bytes] = []
    at = SIZE.size
    while len(messages) < count and at <= len(data):
        end = at + SIZE.unpack_from(data, at - SIZE.size)[0]
        if end > len(data):
            break
        messages.append(data[at:end])
        at = end + SIZE.size
    return messages


class Unpacking:
    """The messages of one stream, for its leader."""

    def __init__(self, log: QueueLog, convert: Convert) -> None:
        self._log = log
        self._convert = convert
        self._records: dict[int, bytes] = {}
        self.unpacked_bytes = 0
        """Since `forget`. Compression can make this much more than was read."""
        self._open = lru_cache(maxsize=4)(self._open_chunk)

    def messages_from(
        self, state: QueueState, sequence: int
    ) -> Iterator[tuple[int, Location | None]]:
        """Yield the messages from `sequence` on, with their places.

        For a batch that can't be unpacked, yield its last sequence number and None.
        """
        for first, part in state.parts_from(sequence):
            if isinstance(part, StoredChunk):
                yield from self._of_chunk(self._open(part), max(first, sequence))
            else:
                yield first, part

    def _open_chunk(self, chunk: StoredChunk) -> _OpenChunk:
        return _OpenChunk(chunk, self._log.read(chunk.log_entry))

    def _of_chunk(self, chunk: _OpenChunk, start: int) -> Iterator[tuple[int, Location | None]]:
        for place in range(bisect_right(chunk.firsts, start) - 1, len(chunk.entries)):
            first, stop = chunk.firsts[place : place + 2]
            messages, size = chunk.messages(place)
            self.unpacked_bytes += size
            for sequence in range(max(first, start), first + len(messages)):
                record = self._records.get(sequence)
                if record is None:
                    record = self._convert(messages[sequence - first], chunk.values[place])
                    self._records[sequence] = record
                yield sequence, Location(~sequence, 0, len(record))
            if first + len(messages) < stop:
                yield stop - 1, None

    def read(self, entry: int) -> memoryview:
        """Return a log entry, or a message that `messages_from` has yielded since `forget`."""
        return memoryview(self._records[~entry]) if entry < 0 else self._log.read(entry)

    def forget(self) -> None:
        """Free the converted messages."""
        self._records.clear()
        self.unpacked_bytes = 0
