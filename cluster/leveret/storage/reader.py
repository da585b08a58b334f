"""Reads a segment at boot, and tells a torn write from damage.

A flush that was not synced may lack any of its sectors, which then read as zeros. It counts whole
or not at all. Anything else that fails its checksum is damage:

* it lies before the `durable` offset of a later mark, or of the `end_marker`;
* or its flush has all of its sectors, so that it was written completely.

Damage costs only the records that it hits. An entry whose header can still be read keeps its place
in the log. Where not even that is known, there is a *gap*.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from leveret.storage.bitflips import flip_back
from leveret.storage.disk import Disk
from leveret.storage.end_marker import End
from leveret.storage.records import (
    HEADER_BYTES,
    MARK_BYTES,
    MARK_MAGIC,
    Kind,
    Parsed,
    parse,
    parse_header,
    read_mark,
)
from leveret.storage.segments import SEGMENT_BYTES_MAX, segment_name

_SECTOR_BYTES: Final = 512
_SMALL_BYTES: Final = 4096
"""Records other than entries are searched for a flipped bit up to this size."""
_HEADER: Final = re.compile(rb"[\x01-\x0a]\x00.{8}\x00\x00.{4}\x00{4}", re.DOTALL)
"""Kind, group, number and term, as they look in any header."""
_KIND_AT: Final = 12


class Damaged(NamedTuple):
    """An entry that fails its checksum. is_certain: its header was corrected, not just read."""

    header: Parsed
    is_certain: bool


class Gap(NamedTuple):
    """Unknown records were lost from `offset` on."""

    offset: int


class SegmentReader:
    """A whole segment in memory; a missing one reads as empty.

    end: after `read` has run out, the offset after the last record that counts.
    durable: then, how far the segment is durable by its own account; the rest may not be.
    damaged_at: then, the offset of the first bad record; from `end` on, it was only torn.
    """

    def __init__(self, disk: Disk, number: int) -> None:
        self.name = segment_name(number)
        self.number = number
        self.data: bytes | bytearray = b""
        try:
            file = disk.read_file(self.name)
        except FileNotFoundError:
            pass
        else:
            try:
                self.data = file.read(0, SEGMENT_BYTES_MAX)
            finally:
                file.close()
        self.view = memoryview(self.data)
        self.end = self.durable = 0
        self.damaged_at: int | None = None

    def read(self, size: int) -> Iterator[list[Parsed] | Damaged | Gap]:
        """Yield the records of a sealed segment, which has `size` durable bytes."""
        self.end = self.durable = 0
        while True:
            yield from self._whole_flushes(size)
            if self.end >= size:
                return
            yield from self._salvage(size)

    def read_newest(self, known: End) -> Iterator[list[Parsed] | Damaged | Gap]:
        """Yield the records of the newest segment, without a torn write at its end."""
        self.end = self.durable = 0
        vouched = -1
        while True:
            yield from self._whole_flushes(len(self.data))
            if vouched < 0:
                vouched = max(self._vouched(), known.durable)
            if self.end < vouched:
                yield from self._salvage(vouched)
            elif self._was_cut(known):
                while self.end < len(self.data):
                    yield from self._salvage(len(self.data))
                self._note_damage(self.end - 1)
                yield Gap(self.end)
                return
            elif (stop := self._end_of_complete_flush()) is not None:
                yield from self._salvage(stop)
            else:
                return

    def _was_cut(self, known: End) -> bool:
        """Whether the file is shorter than it was. The node cuts it only after a whole flush."""
        size = len(self.data)
        return size < known.durable or (
            size < known.file_bytes and bool(self.data[self.end :].strip(b"\0"))
        )

    def _note_damage(self, offset: int) -> None:
        if self.damaged_at is None:
            self.damaged_at = offset

    def _whole_flushes(self, size: int) -> Iterator[list[Parsed]]:
        view, number = self.view[:size], self.number
        while (found := parse(view, self.end, number)) is not None and found.kind == Kind.FLUSH:
            offset = self.end + MARK_BYTES
            durable, length = read_mark(view, found)
            end = offset + length
            records = []
            while offset < end and (record := parse(view, offset, number)) is not None:
                records.append(record)
                offset += HEADER_BYTES + record.length
            if offset != end:
                return
            self.end, self.durable = end, durable
            if records:
                yield records

    def _salvage(self, size: int) -> Iterator[list[Parsed] | Damaged | Gap]:
        """Yield record by record, from `end` up to the next flush or to `size`."""
        start = self.end
        while self.end < size:
            found = parse(self.view, self.end, self.number)
            if found is None:
                yield self._damage(size)
                continue
            if found.kind == Kind.FLUSH and self.end > start:
                return
            self.end += HEADER_BYTES + found.length
            if found.kind != Kind.FLUSH:
                yield [found]

    def _damage(self, size: int) -> list[Parsed] | Damaged | Gap:
        """Return what can be known of the bad record at `end`, and move past it."""
        offset = self.end
        self._note_damage(offset)
        found = self._corrected(offset)
        is_certain = found is not None
        if found is None:
            found = parse_header(self.view, offset)
            if found is None or found.kind not in {Kind.ENTRY, Kind.KEEP}:
                return self._gap(size)
            end = offset + HEADER_BYTES + found.length
            # Damage that reaches into the next record may have begun in this header.
            if end != size and self._corrected(end) is None and not self._is_entry(end):
                return self._gap(size)
        self.end += HEADER_BYTES + found.length
        if found.kind in {Kind.ENTRY, Kind.KEEP}:
            return Damaged(found, is_certain)
        return [] if found.kind == Kind.FLUSH else [found]

    def _is_entry(self, offset: int) -> bool:
        found = parse_header(self.view, offset)
        return found is not None and found.kind in {Kind.ENTRY, Kind.KEEP}

    def _gap(self, size: int) -> Gap:
        """Move on to the next record that is whole."""
        gap, at = Gap(self.end), self.end + 1 + _KIND_AT
        self.end = size
        while (match := _HEADER.search(self.data, at, size)) is not None:
            if parse(self.view, match.start() - _KIND_AT, self.number) is not None:
                self.end = match.start() - _KIND_AT
                break
            at = match.start() + 1
        return gap

    def _corrected(self, offset: int) -> Parsed | None:
        """Return the record at `offset` if it is whole, or one flipped bit away from it.

        The payload of an entry is not searched: another node has it, as a rule. An entry stays
        damaged in memory as it is on disk, so that each reading finds the same.
        """
        header = parse_header(self.view, offset)
        stop = offset + HEADER_BYTES
        if not any(self.view[offset:stop]):
            return None
        if (found := parse(self.view, offset, self.number)) is not None:
            return found
        if header and header.kind in {Kind.FLUSH, Kind.HEAD} and header.length <= _SMALL_BYTES:
            stop += header.length
        if isinstance(self.data, bytes):
            self.data = bytearray(self.data)
            self.view = memoryview(self.data)
        parsed = partial(parse, self.view, offset, self.number)
        original = self.data[offset:stop]
        if not flip_back(self.data, offset, stop, parsed):
            return None
        self._note_damage(offset)
        found = parsed()
        if found is not None and found.kind in {Kind.ENTRY, Kind.KEEP}:
            self.data[offset : offset + len(original)] = original
        return found

    def _vouched(self) -> int:
        """Return how far the marks after `end` say that the segment was durable."""
        vouched = 0
        at = self.data.find(MARK_MAGIC, self.end)
        while at >= 0:
            found = parse(self.view, max(at - HEADER_BYTES, 0), self.number)
            if found is not None and found.kind == Kind.FLUSH:
                vouched = max(vouched, read_mark(self.view, found)[0])
            at = self.data.find(MARK_MAGIC, at + 1)
        return vouched

    def _end_of_complete_flush(self) -> int | None:
        """Return where the bad flush at `end` ends, if none of its sectors is missing."""
        start = self.end
        if self._lacks_sector(start, start + MARK_BYTES):
            return None
        found = self._corrected(start)
        if found is None or found.kind != Kind.FLUSH:
            return None
        stop = start + MARK_BYTES + read_mark(self.view, found)[1]
        return None if self._lacks_sector(start, stop) else stop

    def _lacks_sector(self, start: int, stop: int) -> bool:
        """Whether a sector's part in this range is all zeros or missing, and fails a checksum."""
        offset = start
        while offset < stop:
            found = parse(self.view, offset, self.number)
            if found is None:
                break
            offset += HEADER_BYTES + found.length
        else:
            return False
        header = self._corrected(offset)
        if header is not None:
            return self._lacks_sector(offset + HEADER_BYTES + header.length, stop)
        if stop > len(self.data):
            return True
        for at in range(offset - offset % _SECTOR_BYTES, stop, _SECTOR_BYTES):
            if not self.data[max(at, start) : min(at + _SECTOR_BYTES, stop)].strip(b"\0"):
                return True
        return False
