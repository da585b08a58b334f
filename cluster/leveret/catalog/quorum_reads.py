"""Proves that this node's catalog is current, with answers from a majority and without a clock.

A committed entry is in the logs of a majority. So if a majority of the voters has nothing beyond
this node's applied index, this node had every committed change when it asked. A change of the
voters can't hide an entry, because the majorities of consecutive configurations overlap.

Unlike a read index, this needs no particular node. So the question and its answer can travel in the
packets that replicate a message. If some log is longer, Raft's read index decides.

Spec: docs/decisions/0010-a-node-that-is-cut-off-waits-and-says-so.md.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from leveret.actors import current_turn
from leveret.transport import Format

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.consensus import Group
    from leveret.transport import NodeId, Peers

CHANNEL: Final = "quorum"


class QuorumReads:
    """Asks in numbered rounds. A confirmed round covers all that arrived before it began."""

    def __init__(self) -> None:
        self.is_needed = False
        """Whether there are other nodes, which could change the catalog."""
        self.confirmed_round = 0
        self.on_confirmed: Callable[[], None] = lambda: None
        self._round = self._urgent_round = self._round_at_tick = self._doubted_round = 0
        self._asked: dict[int | None, bool] = {}
        """The nodes and leaders that this turn of the actors has covered, and whether urgently."""
        self._answered_rounds: dict[NodeId, int] = {}
        self._is_barrier_in_flight = False

    def watch(self, group: Group, links: Peers) -> None:
        """Start to ask and to answer for the catalog's group."""
        self._group, self._links, self._turn = group, links, current_turn()
        self._read_membership()
        group.on_applied(self._read_membership)
        links.on_message(CHANNEL, self._on_message)
        links.on_down(self._on_link_down)
        links.on_tick(self._on_tick)

    def _read_membership(self) -> None:
        members = self._group.member.engine.configuration
        self._voters = members.voters
        self.is_needed = len(members.nodes) != 1
        self._is_supported = self._group.member.formats.agreed() >= Format.QUORUM_READS
        # In other clusters, the replication of a message may not reach a majority of the catalog.
        self._can_piggyback = not members.learners and members.is_majority(2)

    def ask(self, leader: int | None = None) -> int:
        """Return a round that begins now. It is never confirmed within this call.

        leader: the node that is about to replicate a message of this one. The round then causes no
            packets of its own.
        """
        asked, engine = self._asked, self._group.member.engine
        if leader in asked:
            return self._round
        is_urgent = leader is None or not self._can_piggyback
        if not asked:
            self._round += 1
        if is_urgent:
            self._urgent_round = self._round
        is_behind = engine.applied_index < engine.last_index
        if is_behind or engine.is_only_voter or not self._is_supported:
            self._use_read_index(self._round)
            asked.clear()
            return self._round
        nodes = self._links.up_nodes
        needs_all = is_urgent or leader not in nodes
        for node in nodes:
            is_wanted = node == leader or (needs_all and node in self._voters)
            if is_wanted and (node not in asked or is_urgent > asked[node]):
                asked[node] = is_urgent
                question = self._round, engine.applied_index, is_urgent
                self._links.send(node, CHANNEL, question, is_urgent=is_urgent)
        asked[leader] = is_urgent
        # The links write at the end of the turn, so until then the questions serve later callers.
        if not self._turn.call_at_end(asked.clear):
            asked.clear()
        return self._round

    def hurry(self) -> None:
        """Stop waiting for other packets, because a client waits only for the answers."""
        if self._urgent_round < self._round:
            self.ask()

    def _on_message(self, node: NodeId, payload: object) -> None:
        engine = self._group.member.engine
        match payload:
            case (int(number), int(applied_index), bool(is_urgent)):
                is_current = engine.last_index <= applied_index and engine.is_voter
                self._links.send(node, CHANNEL, (number, is_current), is_urgent=is_urgent)
            case (int(number), is_current) if self.confirmed_round < number <= self._round:
                voters, answers = engine.configuration.voters, self._answered_rounds
                if not is_current or engine.applied_index < engine.last_index:
                    self._use_read_index(number)
                elif voters.get(node) == self._links.incarnation(node):
                    answers[node] = number
                    rounds = sorted(map(answers.__getitem__, answers.keys() & voters))
                    if 0 < (needed := len(voters) // 2 + 1 - engine.is_voter) <= len(rounds):
                        self._confirm(rounds[-needed])

    def _use_read_index(self, number: int) -> None:
        self._doubted_round = max(self._doubted_round, number)
        if not self._is_barrier_in_flight and self._doubted_round > self.confirmed_round:
            self._is_barrier_in_flight = True
            self._asked.clear()  # Later callers need a new round.
            self._group.barrier(partial(self._on_barrier, self._round))

    def _on_barrier(self, number: int) -> None:
        self._is_barrier_in_flight = False
        self._confirm(number)
        self._use_read_index(self._doubted_round)

    def _confirm(self, number: int) -> None:
        if number > self.confirmed_round:
            self.confirmed_round = number
            self.on_confirmed()

    def _on_link_down(self, node: NodeId) -> None:
        self._answered_rounds.pop(node, None)

    def _on_tick(self) -> None:
        """Leave an old round to the read index, which survives lost messages."""
        self._use_read_index(self._round_at_tick)
        self._round_at_tick = self._round
