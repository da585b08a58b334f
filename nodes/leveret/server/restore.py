"""A back-up becomes the data folder of a node: copied, read to the end, then put in its place."""

from __future__ import annotations

import os
import shutil
import tempfile
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from leveret.node.members.membership import MEMBER_FILE, read_membership
from leveret.node.members.survival import SURVIVOR_FILE, Survival
from leveret.storage import CorruptJournal, Disk, Journal, JournalConfig, RealDisk, Snapshots
from leveret.storage.segments import segment_name
from leveret.transport.security import sync_folder

OF_DISKS: Final = frozenset({"lost+found"})
"""What an empty disk has."""


class CannotRestore(Exception):
    """The back-up or the folder is not what it must be; the text says why."""


class Restored(NamedTuple):
    """What was restored; `made_ms` is when the back-up was made, in milliseconds since 1970."""

    cluster: str
    node: str
    made_ms: int
    size_bytes: int


def restore(back_up: Path, folder: Path) -> Restored:
    """Make `folder`, which is new or empty, the data folder of a node that has the back-up.

    Nothing is in it before all of the copy was read. The back-up stays as it is.

    Raises:
        CannotRestore: see there; nothing was changed.
        StorageError: the back-up is damaged, or of a newer version.
        OSError, SyncFailed: a file cannot be read or written, or the disk is full.
    """
    for name, what in (
        (MEMBER_FILE, "it is not a back-up"),
        (SURVIVOR_FILE, "a node has already used it as its data folder"),
    ):
        if not (back_up / name).is_file():
            raise CannotRestore(f"the folder {back_up} cannot be restored, because {what}")
    if folder.exists() and {one.name for one in folder.iterdir()} - OF_DISKS:
        raise CannotRestore(
            f"the folder {folder} is not empty. Choose a new folder, because restoring a back-up "
            "never overwrites existing data"
        )
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    unfinished = Path(tempfile.mkdtemp(prefix=".restore.", dir=folder))
    try:
        copy = partial(_copy, owner=folder.stat())
        shutil.copytree(back_up, unfinished, copy_function=copy, dirs_exist_ok=True)
        disk = RealDisk(unfinished)
        try:
            restored = trio.run(_checked, disk, back_up)
        finally:
            disk.close()
        size_bytes = sum(one.stat().st_size for one in unfinished.rglob("*") if one.is_file())
        # A folder without the file that says whose it is belongs to nobody.
        for one in sorted(unfinished.iterdir(), key=lambda one: one.name.startswith(MEMBER_FILE)):
            one.rename(folder / one.name)
        sync_folder(folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    return restored._replace(size_bytes=size_bytes)


async def _checked(disk: Disk, back_up: Path) -> Restored:
    """Read all that is there; return what it is."""
    member = read_membership(disk)
    if member is None or not Survival(disk).is_restored:
        raise CannotRestore(
            f"the folder {back_up} is not a back-up; it is the data folder of a node"
        )
    journal, snapshots = await Journal.open(disk, JournalConfig()), Snapshots(disk)
    try:
        for number in sorted(journal.condemned):
            raise CorruptJournal(segment_name(number), 0, "the journal file is damaged or missing")
        for log in journal.logs:
            snapshots.newest(log.number, log_first_index=log.first_index)
    finally:
        snapshots.close()
        journal.close()
    return Restored(member.cluster, member.name, member.incarnation, 0)


def _copy(source: str, target: str, *, owner: os.stat_result) -> str:
    """Copy a file durably, for the user who has the folder."""
    shutil.copy2(source, target)
    with Path(target).open("rb") as file:
        os.fsync(file.fileno())
    if os.geteuid() == 0:
        for path in (target, Path(target).parent):
            os.chown(path, owner.st_uid, owner.st_gid)
    return target
