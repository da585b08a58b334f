"""Repairs damaged entries and snapshots while the groups run.

An entry comes from another replica, or else by correcting a flipped bit. An entry that was applied
and holds no waiting message needs no repair: a snapshot replaces it. A snapshot is saved again from
the state in memory.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from leveret.consensus.group.group import Group
from leveret.consensus.membership import Configuration
from leveret.consensus.messages import FETCH_MAX, FetchState, StatePart
from leveret.consensus.repair.protocol import RepairLinks, Request, Response
from leveret.storage import CorruptJournal, GroupLog, Journal
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

RETRY_S: Final = (0.2, 10.0)
"""The first and the longest pause before the next attempt."""
ATTEMPTS: Final = 3
"""Before an entry counts as lost: a member that is catching up may be about to settle it."""


class _Running:
    """A running group as a `Replica`."""

    is_consistent = True

    def __init__(self, group: Group) -> None:
        self._group = group
        self.log = group.member.log

    @property
    def snapshot_index(self) -> int:
        return self._group.snapshot_index

    @property
    def members(self) -> Configuration:
        return self._group.member.engine.configuration

    def lend_state(self, request: FetchState) -> StatePart | None:
        part = self._group.lend(request)
        return part if isinstance(part, StatePart) else None


class Repairer:
    """Of all groups of a node.

    save_snapshot: saves one of a group, due or not.
    repaired: entries and snapshots so far.
    """

    def __init__(
        self,
        node: NodeId,
        groups: Sequence[Group],
        journal: Journal,
        peers: Peers,
        save_snapshot: Callable[[int], Awaitable[bool]],
    ) -> None:
        self._node = node
        self._groups = groups
        self._journal = journal
        self._links = RepairLinks(peers, {group.number: _Running(group) for group in groups})
        self._save_snapshot = save_snapshot
        self._woken = trio.Event()
        self._bad_snapshots: set[int] = set()
        self._failures: dict[tuple[int, int], int] = {}
        """How often all replicas have answered without an entry, by group and index."""
        self._searched: set[tuple[int, int]] = set()
        self.repaired = 0
        for group in groups:
            group.member.log.on_damage = self.wake
            group.member.lender.on_damage = self.note_bad_snapshot

    @property
    def damaged(self) -> int:
        """Entries and snapshots that wait for their repair."""
        entries = sum(len(group.member.log.damaged) for group in self._groups)
        return entries + len(self._bad_snapshots)

    def wake(self) -> None:
        """Try at once."""
        self._woken.set()

    def note_bad_snapshot(self, group: int) -> None:
        """Have a group's snapshot saved again."""
        if group not in self._bad_snapshots:
            log.warning(
                "the snapshot of a Raft group is damaged; check this node's disk. The node saves "
                "a new snapshot",
                extra={"group": group},
            )
            self._bad_snapshots.add(group)
            self.wake()

    async def run(self) -> None:
        """Repair until cancelled.

        Raises:
            CorruptJournal: a group can't go on without an entry, which only a start can replace.
        """
        pause_s = RETRY_S[0]
        while True:
            self._woken = trio.Event()
            for number in sorted(self._bad_snapshots):
                if await self._save_snapshot(number):
                    self._bad_snapshots.discard(number)
                    self.repaired += 1
            for group in self._groups:
                if group.member.log.damaged:
                    await self._repair(group)
            if not self.damaged:
                self._failures.clear()
                self._searched.clear()
            with trio.move_on_after(pause_s if self.damaged else float("inf")):
                await self._woken.wait()
            pause_s = RETRY_S[0] if self._woken.is_set() else min(2 * pause_s, RETRY_S[1])

    async def _repair(self, group: Group) -> None:
        group_log, before = group.member.log, self.repaired
        live = frozenset(group_log.live() if group_log.live else ())
        if await group_log.wait_committed():
            group_log.forget_damaged(live)
        indexes = sorted(group_log.damaged)
        for start in range(0, len(indexes), FETCH_MAX):
            wanted = [at for at in indexes[start : start + FETCH_MAX] if at in group_log.damaged]
            request = Request(
                group.number,
                tuple((index, group_log.damaged[index]) for index in wanted),
                group_log.commit_index,
                group_log.first_index,
            )
            repaired, answers = await self._links.fetch(
                group_log, request, set(group.configuration.nodes) - {self._node}
            )
            self.repaired += repaired
            group.wake()
            for index in wanted:
                if index in group_log.damaged:
                    await self._without_copy(group, index, answers, is_live=index in live)
            await self._journal.wait_durable(self._journal.appended)
        group_log.lost &= group_log.damaged.keys()
        if self.repaired > before:
            log.warning(
                "repaired damaged entries in the log of a Raft group; no message is lost",
                extra={"group": group.number, "entries": self.repaired - before},
            )

    async def _without_copy(
        self, group: Group, index: int, answers: dict[NodeId, Response], *, is_live: bool
    ) -> None:
        """Do what is left for an entry that no other node has sent."""
        group_log, key = group.member.log, (group.number, index)
        is_applied = index <= group.applied_index
        if is_applied and group.snapshot_index < min(index + 2, group.applied_index):
            await self._save_snapshot(group.number)  # a start must not need it
        if is_applied and not is_live:
            if index + 1 < group.snapshot_index <= group_log.last_index:
                group_log.trim(index + 1)
            elif group.applied_index < index + 2 and group.leader and not group.pending_bytes:
                group.submit_nothing(self.wake)  # a log keeps the last two entries of a snapshot
            return
        have_all_answered = group.configuration.voters.keys() - {self._node} <= answers.keys()
        if key not in self._searched and await self._correct(group_log, index, have_all_answered):
            self.repaired += 1
            group.wake()
            return
        is_trimmed = any(answer.first_index > index for answer in answers.values())
        if not have_all_answered and (is_applied or not is_trimmed):
            return
        failures = self._failures[key] = self._failures.get(key, 0) + 1
        if failures < ATTEMPTS or index not in group_log.damaged:
            return
        if index > group.applied_index:
            reason = f"entry {index} of Raft group {group.number} is damaged"
            raise CorruptJournal("the journal", 0, reason)
        if is_live and not group_log.lost:
            log.error(
                "some waiting messages are damaged, and no node has a whole copy. Their queues "
                "stop at them. To see what is lost and go on without it, run `leveret ctl repair`",
                extra={"group": group.number, "entry": index},
            )
        if is_live:
            group_log.lost.add(index)

    async def _correct(self, group_log: GroupLog, index: int, is_last_resort: bool) -> bool:  # noqa: FBT001
        if group_log.damaged.get(index) is None and not is_last_resort:
            return False  # whole or not, it may be one that a later leader has replaced
        self._searched.add((group_log.number, index))
        return await correct(self._journal, group_log, index)


async def correct(journal: Journal, group_log: GroupLog, index: int) -> bool:
    """Repair an entry from its own record, if that has a single flipped bit."""
    row = group_log.row(index)
    found = None if row is None else await journal.files.correct(group_log.number, row)
    if found is not None and group_log.row(index) == row:
        group_log.repair(found[0], index, found[1])
    return index not in group_log.damaged
