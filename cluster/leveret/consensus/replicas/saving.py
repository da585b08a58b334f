"""The snapshots of a node's groups: when each is taken, and how it gets to the disk."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import trio

from leveret.consensus.group.group import Group
from leveret.consensus.raft.engine import SnapshotMark
from leveret.consensus.snapshots.installs import is_left_over
from leveret.storage import GroupLog, Journal, Snapshot, Snapshots

log = logging.getLogger(__name__)

SAVE_AGAIN_S = 1.0
"""How long a full disk is left alone before the next attempt."""


class Store:
    """The snapshots of one group; see `installs.SnapshotStore`."""

    def __init__(self, snapshots: Snapshots, journal: Journal, group_log: GroupLog) -> None:
        self._snapshots = snapshots
        self._journal = journal
        self._log = group_log
        self._saving = trio.Lock()
        """One at a time: two at the same index would write the same file."""

    def newest(self) -> Snapshot | None:
        number, first_index = self._log.number, self._log.first_index
        snapshot = self._snapshots.newest(number, log_first_index=first_index)
        if snapshot is not None and is_left_over(self._log, snapshot, self.left_at):
            self._snapshots.remove(number)
            return None
        return snapshot

    @property
    def left_at(self) -> int:
        return self._snapshots.left_at(self._log.number)

    async def leave(self, index: int) -> bool:
        try:
            await self._snapshots.leave(self._log.number, index)
        except OSError:
            log.exception(
                "this node is leaving a Raft group, but could not save that change to disk; "
                "trying again",
                extra={"group": self._log.number},
            )
            await trio.sleep(SAVE_AGAIN_S)
            return False
        return True

    async def remove(self) -> None:
        async with self._saving:
            await self._journal.wait_durable(self._journal.appended)
            self._snapshots.remove(self._log.number)

    async def save(self, mark: SnapshotMark, state: bytes) -> bool:
        async with self._saving:
            if mark.index not in self._log:
                return False  # this node has left the group meanwhile
            # It must not outlive what it was made of.
            await self._journal.gate.opened()
            about = {"group": self._log.number, "index": mark.index, "bytes": len(state)}
            try:
                await self._snapshots.save(
                    self._log.number, mark.index, mark.term, mark.previous_term, state
                )
            except OSError:
                # The log keeps what the snapshot would have replaced; the next one may succeed.
                log.exception(
                    "could not save a snapshot of a Raft group; trying again", extra=about
                )
                await trio.sleep(SAVE_AGAIN_S)
                return False
        log.info("saved a snapshot of a Raft group", extra=about)
        return True


class Saving:
    """Takes the snapshots of all groups, one after the other.

    unsaved: groups that may have something that no snapshot covers.
    """

    def __init__(self, groups: Sequence[Group], stores: Sequence[Store]) -> None:
        self._groups = groups
        self._stores = stores
        self.unsaved: set[int] = set()

    async def run(self, check_s: float) -> None:
        """Every `check_s` take those that are due."""
        while True:
            await trio.sleep(check_s)
            for number in sorted(self.unsaved):
                if self._groups[number].member.is_snapshot_due():
                    await self.take(number)
                else:
                    self.unsaved.discard(number)

    async def take_all(self, *, for_room: bool) -> None:
        """Take those of all groups that applied anything since their last one; see `Replicas`."""
        for group in self._groups:
            if group.applied_index != group.snapshot_index:
                await self.take(group.number)
            if for_room:
                group.member.shorten_log()

    async def take(self, number: int) -> bool:
        """Take that of one group, due or not; return whether it was saved."""
        member = self._groups[number].member
        taken = member.take_snapshot()
        if taken is None or not await member.log.wait_committed():
            return False
        is_saved = await self._stores[number].save(*taken)
        if is_saved:
            member.snapshot_saved(taken[0])
        return is_saved
