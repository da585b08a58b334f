"""Gives disk space back: what is settled leaves the journal, a whole segment at a time.

The log of a group is trimmed behind its snapshots, and those are due after much work only.  On a
disk that is low that would be too late: publishers are held back, so the work that makes a
snapshot due never comes.  So then all groups are made to save one.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from leveret.storage import reclaim

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.consensus import Replicas
    from leveret.storage import Journal

log = logging.getLogger(__name__)

RECLAIM_S: Final = 5.0
"""How often space is looked for that the journal can give back."""
IDLE_ROUNDS: Final = 24
"""While nothing is written, only one of so many rounds looks: a look goes over all queues."""
LOW_S: Final = 1.0
"""The same, while the disk is low."""
SNAPSHOTS_S: Final = 5.0
"""Shortest time between two rounds of snapshots for want of room."""


async def give_space_back(
    journal: Journal,
    replicas: Replicas,
    *,
    is_low: Callable[[], bool],
) -> None:
    """Give space back, now and then, until cancelled.

    is_low: whether this node's disk is.

    Raises:
        SyncFailed: the disk failed.
    """
    next_snapshots_s, appended, idle_rounds, damaged_files = 0.0, -1, 0, 0
    while True:
        await trio.sleep(LOW_S if is_low() else RECLAIM_S)
        if is_low() and trio.current_time() >= next_snapshots_s:
            next_snapshots_s = trio.current_time() + SNAPSHOTS_S
            await replicas.save_snapshots(for_room=True)
        idle_rounds = idle_rounds + 1 if journal.appended == appended and not is_low() else 0
        appended = journal.appended
        if journal.damaged_files > damaged_files:
            damaged_files, idle_rounds = journal.damaged_files, 0
        if journal.sealed and (idle_rounds < 3 or not idle_rounds % IDLE_ROUNDS):
            reclaimed = await reclaim(journal)
            if reclaimed.dropped:
                log.info(
                    "deleted old journal files to free disk space",
                    extra={"segments": len(reclaimed.dropped)},
                )
