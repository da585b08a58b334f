"""Chunks: messages of a stream that are stored, and read, as one block of bytes. Pure.

A chunk contains entries exactly as a client of the stream protocol published them. An entry is a
message (`>I` size, bytes) or a batch of messages (`BATCH`, bytes), which may be compressed.
A MessagePack array follows the entries: the chunk's `Sender`, and then each entry's filter value.
Earlier versions stored no sender, and they read only the end of the array.

The bytes stay in the log entry that brought them. Memory holds one row for each chunk.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import msgpack

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

SIZE: Final = Struct(">I")
BATCH: Final = Struct(">BHII")
"""0x80 + 16 * codec, number of messages, size without compression, size."""
IS_BATCH: Final = 0x80

Sender: TypeAlias = bytes | bool
"""The `user-id` that a chunk's messages may have. True allows any, and False allows none."""

_ROW: Final = Struct("<QIHQIIIIQB")


class StoredChunk(NamedTuple):
    """What every replica knows about a chunk."""

    first: int
    """The sequence number of its first message."""
    messages: int
    entries: int
    log_entry: int
    offset: int
    """Where it begins in the log entry."""
    size: int
    """Bytes of its entries."""
    values_size: int
    """Bytes of its sender and filter values."""
    crc: int
    """CRC-32 of its entries."""
    stamp_ms: int
    reference_size: int = 0
    """Bytes of its publisher's name."""

    def values(self, log_entry: memoryview) -> Sequence[str | None]:
        """Return the filter value of each entry; None for an entry that has no value."""
        return self.sender_and_values(log_entry)[1]

    def sender_and_values(self, log_entry: memoryview) -> tuple[Sender, Sequence[str | None]]:
        """Return who published the chunk, and its `values`."""
        if not self.values_size:
            return False, (None,) * self.entries
        at = self.offset + self.size
        items: list[Any] = msgpack.unpackb(log_entry[at : at + self.values_size])
        sender = items[0] if isinstance(items[0], Sender) else False
        return sender, items[-self.entries :]  # duplicates at the start weren't stored


_new_chunk: Final = partial(tuple.__new__, StoredChunk)


def entries_in(data: bytes | memoryview) -> Iterator[tuple[int, int, int]]:
    """Yield where each entry of a chunk begins and ends, and how many messages it contains."""
    at = 0
    while at < len(data):
        if data[at] & IS_BATCH:
            _, count, _, size = BATCH.unpack_from(data, at)
            end = at + BATCH.size + size
        else:
            count, end = 1, at + SIZE.size + SIZE.unpack_from(data, at)[0]
        yield at, end, count
        at = end


class Chunks:
    """The chunks of one stream, oldest first."""

    __slots__ = ("_firsts", "_rows")

    def __init__(self, rows: bytes = b"") -> None:
        """rows: what `to_wire` returned."""
        self._rows = bytearray(rows)
        self._firsts = array("Q", (row[0] for row in _ROW.iter_unpack(rows)))

    def __len__(self) -> int:
        return len(self._firsts)

    def __getitem__(self, place: int) -> StoredChunk:
        return _new_chunk(_ROW.unpack_from(self._rows, place * _ROW.size))

    def append(self, chunk: StoredChunk) -> None:
        """Add the newest chunk."""
        self._rows += _ROW.pack(*chunk)
        self._firsts.append(chunk.first)

    def starting_at(self, sequence: int) -> Iterator[tuple[int, StoredChunk]]:
        """Yield the chunk that contains message `sequence` and all later ones, with `first`."""
        for place in range(max(bisect_right(self._firsts, sequence) - 1, 0), len(self._firsts)):
            chunk = self[place]
            if chunk.first + chunk.messages > sequence:
                yield chunk.first, chunk

    def containing(self, sequence: int) -> StoredChunk | None:
        """Return the chunk that contains message `sequence`, if there is one."""
        place = bisect_right(self._firsts, sequence) - 1
        if place < 0:
            return None
        chunk = _new_chunk(_ROW.unpack_from(self._rows, place * _ROW.size))
        return chunk if sequence < chunk.first + chunk.messages else None

    def since(self, time_ms: int) -> StoredChunk | None:
        """Return the first chunk that was stored at `time_ms` or later."""
        place = bisect_left(range(len(self)), time_ms, key=lambda at: self[at].stamp_ms)
        return self[place] if place < len(self) else None

    def remove(self, low: int, high: int) -> list[StoredChunk]:
        """Remove and return the chunks whose first message is between `low` and `high`."""
        start, stop = bisect_left(self._firsts, low), bisect_right(self._firsts, high)
        removed = [self[place] for place in range(start, stop)]
        del self._firsts[start:stop], self._rows[start * _ROW.size : stop * _ROW.size]
        return removed

    def log_entries(self) -> list[int]:
        """Return the index of each chunk's log entry."""
        return [row[3] for row in _ROW.iter_unpack(self._rows)]

    def to_wire(self) -> bytes:
        """Return the rows for a snapshot."""
        return bytes(self._rows)
