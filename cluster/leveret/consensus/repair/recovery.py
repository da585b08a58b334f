"""Makes the groups of a damaged data folder fit to run, before any of them does.

The steps follow "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). For each group:

1. The log becomes *consistent*: there is a snapshot, and all entries after it are whole. They come
   from any node. If the others have trimmed an entry, their snapshot replaces ours. An entry is
   given up only if it wasn't known to be committed and all other voters say that they lack it.
2. If the journal is incomplete, this node may have forgotten votes and acknowledgements. So it asks
   all other voters, takes the highest term without voting in it, and copies the most up-to-date
   log. Whatever it has promised is in there.

Damaged entries that a snapshot covers are left to the `repairer`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from leveret.consensus.entries import configuration_in, holds_configuration
from leveret.consensus.membership import Configuration
from leveret.consensus.messages import FETCH_MAX, FetchState, StatePart
from leveret.consensus.repair.protocol import RepairLinks, Request, Response, respond
from leveret.consensus.repair.repairer import correct
from leveret.consensus.snapshots.installs import Lender, is_left_over
from leveret.consensus.state.manifest import Manifest
from leveret.storage import CorruptSnapshot, DamagedEntry, Journal, Snapshot, Snapshots
from leveret.transport import NodeId

log = logging.getLogger(__name__)

RETRY_S: Final = 0.25


class Obstacle(NamedTuple):
    """Why a group can't be recovered now.

    silent: the nodes that might help, but don't answer or aren't consistent themselves.
    longer: a node whose log goes further than this one, if there is any.
    """

    reason: str
    silent: tuple[NodeId, ...]
    longer: NodeId | None = None


class GroupRecovery:
    """One group on a node that hasn't started yet. It is a `Replica` for the other nodes.

    nodes: the other members of the cluster.
    snapshot: the newest one that is whole and fits the log, after `look`.
    has_base: there is such a snapshot, or the log needs none.
    needs_quorum: this node may have promised more than it has.
    """

    def __init__(
        self,
        number: int,
        journal: Journal,
        snapshots: Snapshots,
        *,
        node: NodeId,
        nodes: Collection[NodeId],
    ) -> None:
        self.log = journal.log(number)
        self._journal = journal
        self._snapshots = snapshots
        self._node = node
        self._nodes = nodes
        self._lender = Lender(self.log, lambda: self.snapshot)
        self._searched: set[int] = set()
        self._has_bad_left_file = False
        self._members: tuple[object, Configuration] | None = None
        self.snapshot: Snapshot | None = None
        self.has_base = False
        self.needs_quorum = journal.is_incomplete
        self.obstacle: Obstacle | None = None

    @property
    def snapshot_index(self) -> int:
        """The last entry that the snapshot covers; 0 without one."""
        return 0 if self.snapshot is None else self.snapshot.index

    @property
    def needed(self) -> list[int]:
        """The damaged entries that a start would have to apply, ascending."""
        return sorted(index for index in self.log.damaged if index > self.snapshot_index)

    @property
    def is_consistent(self) -> bool:
        """Whether step 1 is done."""
        return self.has_base and not self.needed

    @property
    def members(self) -> Configuration:
        """The newest configuration that can be read."""
        group_log = self.log
        key = self.snapshot_index, group_log.last_index, len(group_log.damaged)
        if self._members is None or self._members[0] != key:
            self._members = key, self._read_members()
        return self._members[1]

    def _read_members(self) -> Configuration:
        start = max(self.snapshot_index + 1, self.log.first_index)
        for index in reversed(range(start, self.log.last_index + 1)):
            with suppress(DamagedEntry):
                if holds_configuration(command := self.log.command_at(index, is_passing=True)):
                    return configuration_in(command)
        snapshot = self.snapshot
        return Manifest.decode(snapshot.state).configuration if snapshot else Configuration()

    def lend_state(self, request: FetchState) -> StatePart | None:
        """Return a part of the snapshot."""
        part = self._lender.answer(request, 0, trio.current_time())
        return part if isinstance(part, StatePart) else None

    async def look(self) -> None:
        """Find the snapshot, and make the log continue it; the journal must run."""
        group_log, number = self.log, self.log.number
        try:
            left_at = self._snapshots.left_at(number)
        except CorruptSnapshot:
            left_at, self._has_bad_left_file, self.needs_quorum = 0, True, True
        try:
            snapshot = self._snapshots.newest(number, log_first_index=group_log.first_index)
        except CorruptSnapshot:
            if group_log.first_index == 1:
                self._snapshots.remove(number)
            elif not await self._snapshots.repair(number, log_first_index=group_log.first_index):
                return
            snapshot = self._snapshots.newest(number, log_first_index=group_log.first_index)
        if snapshot is not None and is_left_over(group_log, snapshot, left_at):
            self._snapshots.remove(number)
            snapshot = None
        if snapshot is not None:
            await self._continue(snapshot, is_ours=True)
        self.has_base = True

    async def _continue(self, snapshot: Snapshot, *, is_ours: bool) -> None:
        group_log, index = self.log, snapshot.index
        if is_ours:
            group_log.learn_terms({index - 1: snapshot.prev_term, index: snapshot.term})
        if not group_log.agrees(index, snapshot.term):
            is_unsure = index in group_log.damaged and index < group_log.last_index
            if is_unsure or (is_ours and index not in group_log.fetched):
                await self._doubt_promises()
        if snapshot.term > group_log.term:
            group_log.save_vote(snapshot.term, self._node)
        group_log.realign(index, snapshot.term, snapshot.prev_term)
        self._snapshots.remove(group_log.number, after=index)
        self.snapshot = snapshot

    async def _doubt_promises(self) -> None:
        self.needs_quorum = True
        await self._journal.mark_incomplete()

    async def run(self, links: RepairLinks) -> None:
        """Do both steps, for however long that takes. `obstacle` says what it waits for."""
        while not await self.attempt(links):  # noqa: ASYNC110 - other nodes may change
            await trio.sleep(RETRY_S)

    async def attempt(self, links: RepairLinks) -> bool:
        """Go as far as is possible now; return whether the group can run."""
        while not self.is_consistent:
            step = self._restore_entries if self.has_base else self._restore_snapshot
            if not await step(links):
                return False
            await self._journal.wait_durable(self._journal.appended)
        if self.needs_quorum and not await self._catch_up(links):
            return False
        self.needs_quorum, self.obstacle = False, None
        return True

    # Step 1. Each method returns whether it has made progress.

    async def _restore_snapshot(self, links: RepairLinks) -> bool:
        answers = await links.ask(Request(self.log.number))
        for node, answer in sorted(answers.items(), key=lambda one: -one[1].snapshot_index):
            is_source = answer.snapshot_index or answer.last[1] >= self.log.first_index
            if is_source and await self._adopt(links, node, answer):
                return True
        return self._wait("its snapshot is damaged", answers)

    async def _restore_entries(self, links: RepairLinks) -> bool:
        group_log, needed = self.log, self.needed[:FETCH_MAX]
        first = needed[0]
        known = ((at, group_log.known_term(at)) for at in range(first, group_log.last_index + 1))
        request = Request(
            group_log.number,
            tuple((index, group_log.damaged[index]) for index in needed),
            group_log.commit_index,
            anchor=next(((at, term) for at, term in known if term is not None), None),
        )
        repaired, answers = await links.fetch(group_log, request)
        if repaired:
            log.warning(
                "repaired damaged entries in the log of a Raft group; no message is lost",
                extra={"group": group_log.number, "entries": repaired},
            )
            return True
        for node, answer in sorted(answers.items()):
            if answer.snapshot_index >= first and await self._adopt(links, node, answer):
                return True
        voters = self._other_voters(self.members.voters)
        is_certain = group_log.damaged[first] is not None
        if first not in self._searched and (is_certain or not voters):
            self._searched.add(first)
            if await correct(self._journal, group_log, first):
                return True
        if first > group_log.commit_index and voters and self._is_nowhere(first, voters, answers):
            await self._doubt_promises()
            group_log.truncate_from(first)
            return True
        return self._wait(f"entry {first} of its log is damaged", answers)

    def _is_nowhere(self, index: int, voters: set[NodeId], answers: dict[NodeId, Response]) -> bool:
        """Whether an entry can't have been committed: no other voter has it, whole or not."""
        return voters <= answers.keys() and not any(
            index in answer.damaged or index <= answer.snapshot_index for answer in answers.values()
        )

    async def _adopt(self, links: RepairLinks, node: NodeId, answer: Response) -> bool:
        """Replace the snapshot by that of another node, or by its log if it has no snapshot."""
        group_log, snapshot = self.log, None
        if answer.snapshot_index and (snapshot := await self._fetch_snapshot(links, node)) is None:
            return False
        start = 1 if snapshot is None else snapshot.index - 1
        earlier = range(start, group_log.first_index)
        group_log.mark_damaged(dict.fromkeys(earlier))
        for at in range(0, len(earlier), FETCH_MAX):
            wanted = tuple((index, None) for index in earlier[at : at + FETCH_MAX])
            await links.fetch(group_log, Request(group_log.number, wanted, earlier.stop), [node])
        if any(index in group_log.damaged for index in earlier):
            return False
        await self._journal.wait_durable(self._journal.appended)
        if snapshot is None:
            group_log.realign(2, group_log.term_at(2), 0)
            await self._journal.wait_durable(self._journal.appended)
            self._snapshots.remove(group_log.number)
        else:
            await self._snapshots.save(
                group_log.number, snapshot.index, snapshot.term, snapshot.prev_term, snapshot.state
            )
            await self._continue(snapshot, is_ours=False)
        self.has_base = True
        log.warning(
            "replaced the damaged data of a Raft group by that of another node; no message is lost",
            extra={"group": group_log.number, "from": node},
        )
        return True

    async def _fetch_snapshot(self, links: RepairLinks, node: NodeId) -> Snapshot | None:
        state, index = bytearray(), 0
        while True:
            request = Request(self.log.number, state=FetchState(index, len(state)))
            answer = (await links.ask(request, [node])).get(node)
            if answer is None or (part := answer.state) is None or part.offset != len(state):
                return None
            state += part.part
            index = part.snapshot_index
            if len(state) >= part.size:
                return Snapshot(self.log.number, index, part.term, part.previous_term, bytes(state))

    # Step 2.

    async def _catch_up(self, links: RepairLinks) -> bool:
        group_log, request = self.log, Request(self.log.number)
        answers = {n: one for n, one in (await links.ask(request)).items() if one.is_consistent}
        ranked = [(self._node, respond(self, request)), *sorted(answers.items())]
        source, best = max(ranked, key=lambda one: one[1].last)
        voters = self._other_voters(best.voters)
        if not voters or not voters <= answers.keys():
            reason = "the end of the journal is damaged or missing"
            self.obstacle = Obstacle(reason, tuple(sorted(voters - answers.keys())))
            return False
        self._abstain(max(answer.term for _, answer in ranked))
        is_member = self._node in (*best.voters, *best.learners)
        if is_member and source != self._node and not await self._copy(links, source, best.last):
            return False
        if self._has_bad_left_file and is_member:
            self._snapshots.stay(group_log.number)
        elif self._has_bad_left_file:
            await self._snapshots.leave(group_log.number, best.last[1])
        return True

    def give_up_quorum(self) -> None:
        """Skip step 2, because an operator accepts that the newest entries may be lost."""
        self._abstain(self.log.term)
        if self._has_bad_left_file:
            self._snapshots.stay(self.log.number)

    def _abstain(self, term: int) -> None:
        """Give no vote up to this term, in which this node may have voted already."""
        if term > self.log.term or self.log.voted_for is None:
            self.log.save_vote(term, self._node)

    async def _copy(self, links: RepairLinks, node: NodeId, last: tuple[int, int]) -> bool:
        """Make the log equal to that of another node, up to the entry of this term and index."""
        group_log, (last_term, last_index) = self.log, last
        at = group_log.commit_index + 1
        while at <= last_index:
            wanted = tuple((i, None) for i in range(at, min(last_index + 1, at + FETCH_MAX)))
            request = Request(group_log.number, wanted, anchor=(last_index, last_term))
            answer = (await links.ask(request, [node])).get(node)
            if answer is None:
                return False
            if not answer.entries or answer.entries[0][0] != at:
                if answer.snapshot_index >= at:
                    await self._adopt(links, node, answer)
                return False
            for index, term, command in answer.entries:
                if index != at:
                    break
                if index <= group_log.last_index and group_log.term_at(index) != term:
                    group_log.truncate_from(index)
                if index > group_log.last_index:
                    group_log.append(command, index, term)
                at += 1
            await self._journal.wait_durable(self._journal.appended)
        return True

    def _other_voters(self, voters: Collection[NodeId]) -> set[NodeId]:
        """Return who may have counted on this node; all nodes, if nobody knows the members."""
        return set(voters or self._nodes) - {self._node}

    def _wait(self, reason: str, answers: dict[NodeId, Response]) -> bool:
        silent = self._other_voters(self.members.voters) - answers.keys()
        last = self.log.known_term(self.log.last_index) or 0, self.log.last_index
        ends = [(last, self._node), *((answer.last, node) for node, answer in answers.items())]
        longest = max(ends, key=lambda end: (end[0], -end[1]))[1]
        self.obstacle = Obstacle(
            reason, tuple(sorted(silent)), None if longest == self._node else longest
        )
        return False
