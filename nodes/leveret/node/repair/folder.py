"""Recovers a damaged data folder before its node starts (see `consensus.repair.recovery`)."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final, NamedTuple

import trio

from leveret.consensus.repair.protocol import RepairLinks
from leveret.consensus.repair.recovery import GroupRecovery, Obstacle
from leveret.node.members.membership import Membership
from leveret.storage import RESERVE_FILE, Disk, Journal, JournalConfig, Snapshots, StorageError
from leveret.transport import Peers

from .salvage import Salvage

log = logging.getLogger(__name__)

FOLDER: Final = "damaged"
_ASIDE: Final = ("segments", "snapshots")
STUCK_FILE: Final = "segments/stuck"
"""Exists while the other nodes can't repair this one. Only then may an operator give up data."""
REPORT_S: Final = 10.0
"""How often a node that can't recover says why."""


class DamagedFolder(Exception):
    """The data folder lost or changed something that was durable, and that a start needs."""

    def __init__(self, reason: Exception) -> None:
        super().__init__(str(reason))
        self.reason = reason


class DataLost(StorageError):
    """A node without others can start only if an operator gives up some data."""


class Opened(NamedTuple):
    """A data folder whose journal runs, but whose groups don't."""

    groups: Sequence[GroupRecovery]
    journal: Journal
    salvage: Salvage


@asynccontextmanager
async def opened(
    disk: Disk, member: Membership, config: JournalConfig, *, groups: int
) -> AsyncIterator[Opened]:
    """Open a folder, and repair what needs no other node. groups: so many at least.

    Raises:
        CorruptJournal: whole records contradict each other.
    """
    with ExitStack() as held:
        journal = await Journal.open(disk, config)
        held.callback(journal.close)
        snapshots = Snapshots(disk)
        held.callback(snapshots.close)
        count = max([groups, *(one.number + 1 for one in journal.logs)])
        found = [
            GroupRecovery(number, journal, snapshots, node=member.node, nodes=member.members)
            for number in range(count)
        ]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(journal.run)
            for group in found:
                await group.look()
            yield Opened(found, journal, Salvage(found, journal, snapshots, member))
            await journal.wait_durable(journal.appended)
            nursery.cancel_scope.cancel()


async def attempt_alone(folder: Opened) -> list[str]:
    """Recover all groups as far as that works without other nodes; return why not further."""
    links = RepairLinks(None, {})
    stuck = [group for group in folder.groups if not await group.attempt(links)]
    return list(dict.fromkeys(one.obstacle.reason for one in stuck if one.obstacle))


async def recover_alone(folder: Opened) -> None:
    """Recover the folder of a node without others.

    Raises:
        DataLost: that would lose something.
    """
    if reasons := await attempt_alone(folder):
        losses = await folder.salvage.plan()
        if losses.notes or losses.messages:
            raise DataLost("; ".join(reasons))
        log.warning("the damage is only in data that nobody needs; no message is lost")
        await folder.salvage.commit()


async def recover_in_cluster(folder: Opened, disk: Disk, peers: Peers) -> bool:
    """Recover with the help of the other nodes, for however long that takes.

    Return False if these are too old to help.
    """
    links = RepairLinks(peers, {group.log.number: group for group in folder.groups})
    stuck = [one for one in folder.groups if one.needs_quorum or not one.is_consistent]
    if stuck:
        log.warning("the data folder is damaged; the node is repairing it from the other nodes")
        async with trio.open_nursery() as nursery:
            await nursery.start(peers.run)
            nursery.start_soon(_report, stuck, disk, links, nursery.cancel_scope)
            async with trio.open_nursery() as recovering:
                for group in stuck:
                    recovering.start_soon(group.run, links)
            await folder.journal.mark_complete()
            nursery.cancel_scope.cancel()
    if any(one.needs_quorum or not one.is_consistent for one in stuck):
        return False
    with suppress(FileNotFoundError):
        disk.remove(STUCK_FILE)
    return True


async def _report(
    groups: Sequence[GroupRecovery], disk: Disk, links: RepairLinks, give_up: trio.CancelScope
) -> None:
    while True:
        await trio.sleep(REPORT_S)
        if links.outdated:
            give_up.cancel()
        obstacle = next((group.obstacle for group in groups if group.obstacle), None)
        if obstacle is not None and not links.outdated:
            with suppress(OSError):
                await disk.write_aside(STUCK_FILE, [b"\n"])
            log.error(
                "this node cannot repair its data folder, because %s. %s",
                obstacle.reason,
                _advice(obstacle),
            )


def _advice(obstacle: Obstacle) -> str:
    node = "this node" if obstacle.longer is None else f"node {obstacle.longer}"
    command = (
        f"stop {node}, and run `leveret ctl repair` on its data folder. The command shows what is "
        "lost, and asks before it changes anything"
    )
    if not obstacle.silent:
        return f"No other node has this data. To go on without it, {command}"
    silent = " and ".join(f"node {number}" for number in obstacle.silent)
    return f"It is waiting for {silent}. If that wait is in vain, {command}"


def put_aside(disk: Disk, reason: Exception) -> None:
    """Move journal and snapshots into the folder `damaged`, in place of what is there.

    Raises:
        OSError: the disk failed.
    """
    log.error(
        "the data folder is damaged. The node now moves the damaged files to a separate folder. "
        "Then it fetches the data from the other nodes",
        extra={"reason": str(reason), "folder": FOLDER},
    )
    for name in disk.list(FOLDER):
        disk.remove(f"{FOLDER}/{name}")
    for folder in _ASIDE:
        for name in disk.list(folder):
            if name == RESERVE_FILE:
                disk.remove(f"{folder}/{name}")
                continue
            disk.rename(f"{folder}/{name}", f"{FOLDER}/{folder}-{name}")
