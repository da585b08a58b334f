"""Where the journal ended a moment ago, kept outside of the segments.

A newest segment that was cut short or deleted looks like a journal that was never longer. This file
tells them apart. It is written only after the fact and synced only once for each segment, so it may
be old or missing, but it never claims too much.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from leveret.storage.disk import AppendFile, Disk
from leveret.storage.errors import SyncFailed

NAME: Final = "segments/end"
_FIELDS: Final = struct.Struct("<QQQ")


class End(NamedTuple):
    """durable: offset in the segment. file_bytes: its length if it was preallocated, else 0."""

    segment: int = 0
    durable: int = 0
    file_bytes: int = 0

    def encode(self) -> bytes:
        fields = _FIELDS.pack(*self)
        return fields + xxh3_64_intdigest(fields).to_bytes(8, "little")


def read_end(disk: Disk) -> End:
    """Return what the file says; all zeros if it is missing or damaged."""
    try:
        file = disk.read_file(NAME)
    except FileNotFoundError:
        return End()
    try:
        data = file.read(0, _FIELDS.size + 8)
    finally:
        file.close()
    end = End(*_FIELDS.unpack_from(data.ljust(_FIELDS.size)))
    return end if end.encode() == data else End()


class EndMarker:
    """Writes the file."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._file: AppendFile | None = None
        self._synced_segment = 0
        self.last = End()

    def write(self, end: End) -> None:
        """Overwrite the file, unless the disk is full."""
        if end != self.last:
            with suppress(OSError):
                if self._file is None:
                    self._file = self._disk.append_file(NAME)
                self._file.write_again(0, end.encode())
                self.last = end

    async def sync_once(self) -> None:
        """Sync the file, unless that was done for this segment."""
        if self._file is not None and self._synced_segment != self.last.segment:
            self._synced_segment = self.last.segment
            with suppress(SyncFailed):  # nothing was promised
                await self._file.sync()

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
            self._file = None
