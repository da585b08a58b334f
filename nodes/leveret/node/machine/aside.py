"""Keeps the commands that no node can carry out, each in a file, for whoever mends the program."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.consensus import PutAside
    from leveret.storage import Disk

log = logging.getLogger(__name__)

FOLDER: Final = "aside"
"""Below the data folder. An operator deletes what is reported."""


class Aside:
    """The files in `FOLDER`: why, in a line, and the command."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    @property
    def names(self) -> Sequence[str]:
        """What is there now."""
        return sorted(self._disk.list(FOLDER))

    def keep(self, put_aside: PutAside) -> None:
        """Write a command down; after a start it may be there already."""
        name = f"{FOLDER}/{put_aside.group}-{put_aside.entry}-{put_aside.offset}"
        try:
            file = self._disk.append_file(name)
            try:
                if not file.size:
                    file.write([put_aside.reason.encode(errors="replace"), b"\n"])
                    file.write([put_aside.command])
            finally:
                file.close()
        except OSError:
            log.exception(
                "could not write a diagnostic file about a failed Raft command; the node "
                "continues to run",
                extra={"file": name},
            )
