"""Keeps a data folder for one process at a time; tells where a node's further ones have theirs."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from collections.abc import Iterator
from pathlib import Path

LOCK_FILE = "process.lock"
_FOLDER = "process-"


class FolderUnusable(Exception):
    """The folder cannot be used now; the text says why and what to do."""


def folder_of(data_dir: Path, number: int) -> Path:
    """Return the data folder of a node's process, of which the first is 1."""
    return data_dir if number == 1 else data_dir / f"{_FOLDER}{number}"


def further(data_dir: Path) -> list[int]:
    """Return the processes behind the first that have folders, in order."""
    names = (re.fullmatch(rf"{_FOLDER}(\d+)", one.name) for one in data_dir.glob(f"{_FOLDER}*"))
    return sorted(int(name[1]) for name in names if name)


@contextlib.contextmanager
def hold_folder(folder: Path) -> Iterator[int]:
    """Make the folder if need be, and hold it until the end of the context.

    The lock is the operating system's: it goes with the process, however that ends, and with all
    children that were given the descriptor, which is returned. The file stays, with the last
    holder's process id in it.

    Raises:
        FolderUnusable: another process holds it, or it cannot be made or written.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise FolderUnusable(
            f"the data folder {folder} cannot be used: {error.strerror}; correct its permissions"
            " or choose another one with --data-dir"
        ) from error
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(fd, 20, 0).decode("ascii", "replace").strip() or "unknown"
            raise FolderUnusable(
                f"the data folder {folder} is in use by process {holder}; stop that process, or "
                "choose another folder with --data-dir"
            ) from error
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        yield fd
    finally:
        os.close(fd)
