"""Snapshots: one file a group, holding its state at one entry of its log.

    snapshots/003-00000000000000004711.state      group 3, state after entry 4711

Saved aside (see `Disk.write_aside`), so a file under its name is whole unless the disk rots; the
checksum finds that. The order that keeps a node whole: save, then trim the log (or reset it).

On a full disk a snapshot must still be saved, or the log could not be trimmed and would never give
room back: a reserve is given up for it, and taken again from what the older snapshot leaves.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from xxhash import xxh3_64_intdigest

from leveret.storage.bitflips import search
from leveret.storage.disk import TEMPORARY, Disk
from leveret.storage.errors import CorruptSnapshot
from leveret.storage.reserve import Reserve, is_full

FOLDER = "snapshots"
_SUFFIX = ".state"
_LEFT = f"{FOLDER}/%03d.left"
_FILE = re.compile(rf"([0-9]{{3}})-([0-9]{{20}}){re.escape(_SUFFIX)}")
_MAGIC = b"LvrtSnp1"
_CHECKSUM = struct.Struct("<Q")
_HEADER = struct.Struct("<8sQQQQQ")  # magic, group, index, term, previous term, size of the state
_READ_BYTES = 16 << 20
_COPY = f"{FOLDER}/%03d.copy"
_STATE_AT = _CHECKSUM.size + _HEADER.size


@dataclass(frozen=True)
class Snapshot:
    """The state of a group after entry `index`.

    term, prev_term: those of the entries `index` and `index` - 1.
    damaged: names of newer snapshots that could not be read; worth an error in the node's log.
    """

    group: int
    index: int
    term: int
    prev_term: int
    state: bytes
    damaged: tuple[str, ...] = ()


class Snapshots:
    """All groups' snapshots on one disk."""

    def __init__(self, disk: Disk, *, reserve_bytes: int = 0, copied: Collection[int] = ()) -> None:
        """Take over the folder.

        reserve_bytes: room that is held for a full disk; 0 for none.
        copied: the groups whose snapshots are stored twice, because no other node has them.
        """
        self._disk = disk
        self._copied = copied
        self._saved: set[int] = set()
        """The groups that are known to have a snapshot."""
        # Left over by an earlier process.
        for name in disk.list(FOLDER):
            if name.endswith(TEMPORARY):
                disk.remove(f"{FOLDER}/{name}")
        self._reserve = Reserve(disk, FOLDER, reserve_bytes)

    async def save(self, group: int, index: int, term: int, prev_term: int, state: bytes) -> None:
        """Make `state` the newest snapshot of `group`, durably; then remove the older ones.

        Raises:
            OSError: for instance ENOSPC; the older snapshot stands, try again later.
            SyncFailed: fatal.
        """
        rest = _HEADER.pack(_MAGIC, group, index, term, prev_term, len(state))
        checksum = _CHECKSUM.pack(xxh3_64_intdigest(state, xxh3_64_intdigest(rest)))
        try:
            await self._write(group, index, [checksum + rest, state])
            for older in self._indexes(group):
                if older < index:
                    self._disk.remove(_name(group, older))
        finally:
            self._reserve.take()
        self._saved.add(group)
        if group in self._copied:
            with suppress(OSError):
                await self._disk.write_aside(_COPY % group, [checksum + rest, state])

    def newest(self, group: int, *, log_first_index: int) -> Snapshot | None:
        """Return the newest undamaged snapshot of `group`, or None if its log has everything.

        log_first_index: where the group's log begins.

        Raises:
            CorruptSnapshot: what there is does not reach the beginning of the log; the group's
                state must come from another node.
        """
        damaged: list[str] = []
        for index in reversed(self._indexes(group)):
            found = _decoded(self._read(_name(group, index)), group)
            if found is None or found.index != index:
                damaged.append(_name(group, index))
            elif index + 1 < log_first_index:
                break
            else:
                self._saved.add(group)
                return replace(found, damaged=tuple(damaged))
        if damaged or log_first_index > 1:
            why = f"damaged: {', '.join(damaged)}" if damaged else "the file is missing"
            raise CorruptSnapshot(
                f"Raft group {group} has no usable snapshot ({why}), so this node cannot restore "
                f"the group's data before log entry {log_first_index}"
            )
        return None

    def verify(self, group: int) -> tuple[bool, int]:
        """Read a group's snapshot from the disk; return whether it is whole, and its size."""
        if group not in self._saved and not self._indexes(group):
            return True, 0
        index = max(self._indexes(group), default=0)
        data = self._read(_name(group, index), is_from_disk=True)
        return _is_whole(data), len(data)

    async def repair(self, group: int, *, log_first_index: int) -> bool:
        """Restore a damaged snapshot from its copy, or by correcting a flipped bit, if that works.

        Raises:
            OSError, SyncFailed: as `save`.
        """
        found = _decoded(self._read(_COPY % group), group)
        if found is None or found.index <= log_first_index:
            data = bytearray(self._read(_name(group, max(self._indexes(group), default=0))))
            await search(data, partial(_is_whole, data))
            found = _decoded(bytes(data), group)
        if found is None or found.index <= log_first_index:
            return False
        await self.save(group, found.index, found.term, found.prev_term, found.state)
        self.remove(group, after=found.index)
        return True

    def remove(self, group: int, *, after: int = 0) -> None:
        """Remove the snapshots of `group` that are of later entries than `after`.

        Its log has durably forgotten what they covered, or they are damaged.
        """
        if not after:
            self._saved.discard(group)
        for index in self._indexes(group):
            if index > after:
                self._disk.remove(_name(group, index))

    async def leave(self, group: int, index: int) -> None:
        """Remember durably that this node was struck off a group by entry `index`.

        Raises:
            OSError: there is no room.
            SyncFailed: fatal.
        """
        text = b"%d" % index
        await self._disk.write_aside(_LEFT % group, [text + b" %016x" % xxh3_64_intdigest(text)])

    def stay(self, group: int) -> None:
        """Forget that this node left a group: nobody else has it any more."""
        name = _LEFT % group
        if name.removeprefix(f"{FOLDER}/") in self._disk.list(FOLDER):
            self._disk.remove(name)

    def left_at(self, group: int) -> int:
        """Return the entry that struck this node off a group last; 0 if that never was.

        Raises:
            CorruptSnapshot: the file is damaged.
        """
        name = _LEFT % group
        try:
            file = self._disk.read_file(name)
        except FileNotFoundError:
            return 0
        try:
            text, _, checksum = file.read(0, 64).partition(b" ")
        finally:
            file.close()
        if checksum != b"%016x" % xxh3_64_intdigest(text):
            raise CorruptSnapshot(f"the snapshot file {name} of Raft group {group} is damaged")
        return int(text)

    def close(self) -> None:
        """Close what is open; the reserve stays held."""
        self._reserve.close()

    async def _write(self, group: int, index: int, buffers: Sequence[bytes]) -> None:
        """Write a file aside, at the reserve's expense if it must be."""
        while True:
            try:
                await self._disk.write_aside(_name(group, index), buffers)
            except OSError as error:
                self._remove_temporary(group)
                if not (is_full(error) and self._reserve.give_up()):
                    raise
            else:
                return

    def _read(self, name: str, *, is_from_disk: bool = False) -> bytes:
        """Return a whole file; nothing if it is missing."""
        try:
            file = self._disk.read_file(name)
        except FileNotFoundError:
            return b""
        try:
            if is_from_disk:
                file.evict(0, 0)
            parts: list[bytes] = []
            while part := file.read(len(parts) * _READ_BYTES, _READ_BYTES):
                parts.append(part)
        finally:
            file.close()
        return b"".join(parts)

    def _indexes(self, group: int) -> list[int]:
        """Return the indexes of the group's snapshots, ascending; other files are not ours."""
        found = map(_FILE.fullmatch, self._disk.list(FOLDER))
        return sorted(int(file[2]) for file in found if file and int(file[1]) == group)

    def _remove_temporary(self, group: int) -> None:
        for name in self._disk.list(FOLDER):
            if name.startswith(f"{group:03d}-") and name.endswith(TEMPORARY):
                self._disk.remove(f"{FOLDER}/{name}")


def _name(group: int, index: int) -> str:
    return f"{FOLDER}/{group:03d}-{index:020d}{_SUFFIX}"


def _is_whole(data: bytes | bytearray) -> bool:
    if len(data) < _STATE_AT:
        return False
    view = memoryview(data)
    seed = xxh3_64_intdigest(view[_CHECKSUM.size : _STATE_AT])
    return (xxh3_64_intdigest(view[_STATE_AT:], seed),) == _CHECKSUM.unpack_from(data)


def _decoded(data: bytes, group: int) -> Snapshot | None:
    """Return the snapshot in a file; None if the file is damaged."""
    if not _is_whole(data):
        return None
    magic, of, index, term, prev_term, _ = _HEADER.unpack_from(data, _CHECKSUM.size)
    is_ours = (magic, of) == (_MAGIC, group)
    return Snapshot(group, index, term, prev_term, data[_STATE_AT:]) if is_ours else None
