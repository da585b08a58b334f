"""One segment: an append-only file of flushes.

    segments/0000000000000007.log
        flush     mark (records.mark), then the flush's records; the first one begins with HEAD
        flush     …
        zeros     preallocated, not yet written

A flush is written by one write and followed by one sync, and the next flush is written only after
that sync. So of a flush that was not synced any sectors may be missing (the disk may reorder
them), but everything before it is durable, and its own mark says so. That is how `reader` tells a
torn write from damage.
"""

from __future__ import annotations

from collections.abc import Sequence

from leveret.storage.disk import AppendFile, Disk
from leveret.storage.records import HEADER_BYTES, MARK_BYTES, Record, encode_header, mark

FOLDER = "segments"
_AHEAD_BYTES = 64 << 10  # of zeros; a larger flush needs none
SEGMENT_BYTES_MAX = 1 << 30  # read in one piece at boot, and an offset has 32 bits


def segment_name(number: int) -> str:
    """Return the file name of segment `number`."""
    return f"{FOLDER}/{number:016d}.log"


def list_segments(disk: Disk) -> list[int]:
    """Return the numbers of the segments on `disk`, ascending."""
    names = (name.removesuffix(".log") for name in disk.list(FOLDER) if name.endswith(".log"))
    return sorted(int(name) for name in names if name.isdigit())


class Tail:
    """The segment that is being written."""

    def __init__(self, number: int, file: AppendFile, capacity: int) -> None:
        self.number = number
        self.checkpoint_at = 0  # offset after the last checkpoint
        self.durable = 0  # offset; everything before it survives a power loss
        self._file = file
        self._capacity = capacity
        self._vouched = 0  # the durable offset of the last mark
        self._syncing = 0  # what will be durable when the sync ends that was begun
        self._touched = 0  # blocks before this offset were written before, perhaps with zeros

    @classmethod
    def create(cls, disk: Disk, number: int, capacity: int) -> Tail:
        """Create segment `number` with room for `capacity` bytes.

        Raises:
            OSError: ENOSPC or EDQUOT when the disk is full; only here where files can be
                preallocated.
        """
        file = disk.append_file(segment_name(number), preallocate_bytes=capacity)
        return cls(number, file, capacity)

    @property
    def room(self) -> int:
        """Bytes of records that one more flush can hold."""
        return self._capacity - self._file.size - MARK_BYTES

    @property
    def size(self) -> int:
        """Bytes that were written."""
        return self._file.size

    @property
    def capacity(self) -> int:
        """Bytes that it can hold."""
        return self._capacity

    @property
    def unsynced_bytes(self) -> int:
        """Bytes that were written, but wouldn't survive a power loss yet."""
        return self._file.size - self.durable

    def end_here(self) -> None:
        """Take nothing more: the disk has no room for what was to come."""
        self._capacity = self._file.size

    @property
    def is_vouched(self) -> bool:
        """Whether a mark covers all that is durable."""
        return self._vouched == self.durable

    def write(self, records: Sequence[Record]) -> list[int]:
        """Write one flush (not synced) and return the offset of each record.

        No records: a mark alone, which vouches for the last flush.

        Raises:
            OSError: nothing was written; the same flush may be tried again.
        """
        number = self.number
        buffers = [b""]
        offsets = []
        start = offset = self._file.size + MARK_BYTES
        for record in records:
            offsets.append(offset)
            offset += HEADER_BYTES + len(record.payload)
            buffers.append(encode_header(record, number))
            if record.payload:
                buffers.append(record.payload)
        buffers[0] = mark(number, durable=self.durable, length=offset - start)
        self._file.write(buffers)
        self._vouched = self.durable
        if self._file.size > self._touched:
            self._touch_ahead(offset - start)
        return offsets

    def _touch_ahead(self, flush_bytes: int) -> None:
        """Write zeros where the next small flushes go, so that their syncs are faster.

        The first write to a preallocated block changes the file system's metadata. The sync then
        waits for its journal, which all files share.
        """
        end = self._touched = self._file.size
        if flush_bytes < _AHEAD_BYTES:
            self._touched = min(end + _AHEAD_BYTES, self._capacity)
            self._file.write_zeros(self._touched - end)

    async def sync(self) -> None:
        """Make all that was written durable. Raises SyncFailed."""
        size = self._file.size
        await self._file.sync()
        self.durable = size

    def begin_sync(self) -> bool:
        """Begin to do as `sync`, for `synced` to end; False if that cannot be."""
        self._syncing = self._file.size
        return self._file.begin_sync()

    async def synced(self) -> None:
        """Wait for the end of what `begin_sync` began or is yet to begin. Raises SyncFailed."""
        await self._file.synced()
        self.durable = self._syncing

    def has_synced(self) -> bool:
        """Say whether what `begin_sync` began is known to have ended; then `synced` does not."""
        if not self._file.has_synced():
            return False
        self.durable = self._syncing
        return True

    def seal(self) -> None:
        """Give back what was not used, and close."""
        self._file.truncate(self.durable)
        self._file.close()

    def close(self) -> None:
        """Close the file as it is."""
        self._file.close()
