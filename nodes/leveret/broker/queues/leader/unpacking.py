"""Reads a stream message by message, also where the messages are stored in chunks.

A message in a chunk has no stored form that consumers of other protocols could be sent. So it is
converted when a consumer reaches it, and gets a `Location` whose entry is `~sequence`. That is
less than -1, which stands for no entry. `read` accepts these entries as well as those of the log.

A batch is unpacked step by step, only as far as its reader has come. Nothing unpacked is cached.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import Pacer
from leveret.broker.queues.replicated.chunks import BATCH, IS_BATCH, SIZE, StoredChunk, entries_in
from leveret.broker.queues.replicated.state import Location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.broker.queues.replicated.chunks import Sender
    from leveret.broker.queues.replicated.state import QueueState
    from leveret.broker.queues.seams import QueueLog

    Convert = Callable[[bytes, str | None, Sender], bytes]
    """Makes a stored message from a published one, its filter value and its sender."""

UNCOMPRESSED_BYTES_MAX: Final = 64 << 20
"""Of one batch."""
STEP_BYTES: Final = 64 << 10
"""The amount to unpack in one step."""
_PLAIN: Final = IS_BATCH
_GZIP: Final = IS_BATCH + 16


class Unreadable(Exception):
    """The rest of a batch is damaged, or has a compression other than gzip."""


class Batch:
    """Reads the messages of one batch in order."""

    def __init__(self, entry: memoryview) -> None:
        kind, _, size, _ = BATCH.unpack_from(entry)
        self.count = 0
        """The messages that were read."""
        self.unpacked_bytes = 0
        self._is_plain = kind & 0xF0 == _PLAIN
        self._gzip = zlib.decompressobj(wbits=31) if kind & 0xF0 == _GZIP else None
        self._limit_bytes = min(size, UNCOMPRESSED_BYTES_MAX)
        self._at = BATCH.size
        self._buffer = bytearray()

    def step(self, entry: memoryview) -> bytes | None:
        """Return the next message, or unpack more of it and return None.

        Raises:
            Unreadable: there is no further message.
        """
        buffer = self._buffer
        if len(buffer) >= SIZE.size and len(buffer) >= (
            end := SIZE.size + SIZE.unpack_from(buffer)[0]
        ):
            message = bytes(memoryview(buffer)[SIZE.size : end])
            del buffer[:end]
            self.count += 1
            return message
        more = self._unpack(entry[self._at : self._at + STEP_BYTES])
        self.unpacked_bytes += len(more)
        buffer += more
        return None

    def _unpack(self, packed: memoryview) -> bytes | memoryview:
        if self._is_plain and packed:
            self._at += len(packed)
            return packed
        left = self._limit_bytes - self.unpacked_bytes
        if self._gzip is None or self._gzip.eof or left <= 0:
            raise Unreadable
        try:
            more = self._gzip.decompress(packed, min(left, STEP_BYTES))
        except zlib.error:
            raise Unreadable from None
        if not more and not packed:
            raise Unreadable
        self._at += len(packed) - len(self._gzip.unconsumed_tail)
        return more


class Cursor:
    """Where one reader is in a stream's chunks, so that it can go on without unpacking again."""

    __slots__ = ("at", "batch", "chunk", "first", "pacer", "place", "sequence", "since_s")

    def __init__(self) -> None:
        self.sequence = 0
        """The message that comes next."""
        self.chunk: StoredChunk | None = None
        self.place = self.at = self.first = 0
        """Of the current entry: its number and offset in the chunk, and its first message."""
        self.batch: Batch | None = None
        self.since_s: float | None = None
        """When it began to unpack the next message, if that is unfinished."""
        self.pacer = Pacer()


class Unpacking:
    """The messages of one stream, for its leader."""

    def __init__(self, log: QueueLog, convert: Convert) -> None:
        self._log = log
        self._convert = convert
        self._records: dict[int, bytes] = {}
        self.unpacked_bytes = 0
        """Since `forget`. Compression can make this much more than was read."""

    def messages_from(
        self, state: QueueState, sequence: int, cursor: Cursor
    ) -> Iterator[tuple[int, Location | None]]:
        """Yield the messages from `sequence` on, with their places.

        After each step that gives no message, yield the last sequence number that is done, and
        None. That is how a batch that can't be unpacked is skipped.
        """
        for first, part in state.parts_from(sequence):
            if isinstance(part, StoredChunk):
                yield from self._of_chunk(part, max(first, sequence), cursor)
            else:
                yield first, part

    def _of_chunk(
        self, chunk: StoredChunk, start: int, cursor: Cursor
    ) -> Iterator[tuple[int, Location | None]]:
        log_entry = self._log.read(chunk.log_entry)
        data = log_entry[chunk.offset : chunk.offset + chunk.size]
        sender, values = chunk.sender_and_values(log_entry)
        if cursor.chunk != chunk or cursor.sequence > start:
            cursor.chunk, cursor.batch = chunk, None
            cursor.place, cursor.at, cursor.first = 0, 0, chunk.first
        cursor.sequence = start
        rest = data[cursor.at :]
        for begin, end, count in entries_in(rest):
            entry, value = rest[begin:end], values[cursor.place]
            while (sequence := cursor.sequence) < cursor.first + count:
                message = self._step(entry, cursor, count)
                if message is None:
                    yield cursor.sequence - 1, None
                    continue
                record = self._records.get(sequence)
                if record is None:
                    record = self._records[sequence] = self._convert(message, value, sender)
                del message  # it may be large, and the reader may pause here
                yield sequence, Location(~sequence, 0, len(record))
            cursor.place, cursor.at = cursor.place + 1, cursor.at + len(entry)
            cursor.first, cursor.batch = cursor.first + count, None

    def _step(self, entry: memoryview, cursor: Cursor, count: int) -> bytes | None:
        """Return the message at `cursor`, and move on; None if this step didn't reach it."""
        if not entry[0] & IS_BATCH:
            self.unpacked_bytes += len(entry)
            cursor.sequence += 1
            return bytes(entry[SIZE.size :])
        batch = cursor.batch = cursor.batch or Batch(entry)
        try:
            while (message := batch.step(entry)) is not None:
                if cursor.first + batch.count > cursor.sequence:
                    self.unpacked_bytes += len(message)  # it is converted next
                    cursor.sequence, cursor.since_s = cursor.sequence + 1, None
                    return message
        except Unreadable:
            cursor.sequence, cursor.batch, cursor.since_s = cursor.first + count, None, None
            return None
        self.unpacked_bytes += min(STEP_BYTES, max(len(entry), batch.unpacked_bytes))
        if cursor.since_s is None:
            cursor.since_s = trio.current_time()
        return None

    def read(self, entry: int) -> memoryview:
        """Return a log entry, or a message that `messages_from` has yielded since `forget`."""
        return memoryview(self._records[~entry]) if entry < 0 else self._log.read(entry)

    def forget(self) -> None:
        """Free the converted messages."""
        self._records.clear()
        self.unpacked_bytes = 0
