"""Reads entries from the segments, and keeps the files open that were read last."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from leveret.storage.bitflips import search
from leveret.storage.disk import Disk, ReadFile
from leveret.storage.records import HEADER_BYTES, Kind, encode_header, new_record, parse
from leveret.storage.segments import segment_name
from leveret.storage.table import Row

_OPEN_FILES_MAX: Final = 64


class SegmentFiles:
    """The segments of one journal, for reading."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._open: OrderedDict[int, ReadFile] = OrderedDict()

    def anew(self) -> SegmentFiles:
        """Return a reader with no open files: one that was deleted stays readable while open."""
        return SegmentFiles(self._disk)

    def read_entry(self, group: int, row: Row) -> bytes | None:
        """Return the command of an entry; None if the segment holds something else there."""
        try:
            file = self.open(row.segment)
        except FileNotFoundError:
            return None
        # Two reads, because it would take a copy to cut the header off a large command.
        header = file.read(row.offset, HEADER_BYTES)
        command = file.read(row.offset + HEADER_BYTES, row.length)
        for kind in (Kind.ENTRY, Kind.KEEP):
            record = new_record((kind, group, row.entry, row.term, command))
            if header == encode_header(record, row.segment):
                return command
        return None

    def read_unchecked(self, row: Row | None) -> bytes:
        """Return what the disk has in the place of an entry's command, whole or not."""
        return b"" if row is None else self._read_record(row)[HEADER_BYTES:]

    def _read_record(self, row: Row) -> bytes:
        try:
            return self.open(row.segment).read(row.offset, HEADER_BYTES + row.length)
        except FileNotFoundError:
            return b""

    async def correct(self, group: int, row: Row) -> tuple[bytes, int] | None:
        """Return command and term of an entry whose record has one flipped bit at most."""
        data = bytearray(self._read_record(row))
        view, segment = memoryview(data), row.segment
        if not parse(view, 0, segment):
            await search(data, lambda: parse(view, 0, segment))
        found = parse(view, 0, segment)
        if found is None or (found.group, found.number) != (group, row.entry):
            return None
        return bytes(view[HEADER_BYTES:]), found.term

    def open(self, segment: int) -> ReadFile:
        """Return a segment's file, which stays open only until the next call.

        Raises:
            FileNotFoundError: it is missing.
        """
        file = self._open.get(segment)
        if file is None:
            file = self._open[segment] = self._disk.read_file(segment_name(segment))
            # What is kept open to be read again must not use up what a next segment needs.
            while len(self._open) > 1 and (
                len(self._open) > _OPEN_FILES_MAX or self._disk.is_short_of_files
            ):
                _, oldest = self._open.popitem(last=False)
                oldest.close()
        return file

    def close(self, segment: int) -> None:
        """Close a segment's file, if it is open."""
        file = self._open.pop(segment, None)
        if file is not None:
            file.close()

    def close_all(self) -> None:
        """Close all files."""
        for segment in list(self._open):
            self.close(segment)
