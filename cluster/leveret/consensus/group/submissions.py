"""Commands on their way: from this node to the leader, there into the log, and the replies back.

Each node keeps its own until their outcome is known (`sessions.Outbox`). While this node leads, it
takes in those of all nodes, makes entries of them, and tells visitors the replies.

Entries are stamped with the time of the group. It is the node's clock, but never behind an entry.
Who leads after one whose clock was ahead goes on from there, and comes back to its own clock by
going slower: what was to last a second lasts hardly longer, on whatever leader it ends.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from leveret.consensus.config import GroupConfig
from leveret.consensus.entries import Batch, encode_entry, is_whole
from leveret.consensus.formats import Formats
from leveret.consensus.group.steering import is_settled
from leveret.consensus.group.visitors import FORMAT, Visitors
from leveret.consensus.messages import Message, Resume, Seek, Submit
from leveret.consensus.raft.engine import Engine
from leveret.consensus.state.applying import Applied
from leveret.consensus.state.sessions import Admission, Intake, Outbox, Unknown
from leveret.transport import NodeId

log = logging.getLogger(__name__)

_node_of, _is_early = attrgetter("node"), attrgetter("is_early")

SLOWER: Final = 20
"""One part of so many of the time that passes is left out while a group's time is ahead."""


class Submissions:
    """Of one group on one node.

    in_flight: own entries, proposed in this term and not applied.
    resume: nodes that are to be told where to go on.
    """

    def __init__(
        self,
        group: int,
        node: NodeId,
        boot: int,
        *,
        applied: Applied,
        stamps: Stamps,
        send: Callable[[NodeId, Message], object],
        is_congested: Callable[[NodeId], bool],
        now_s: Callable[[], float],
        config: GroupConfig,
        formats: Formats,
    ) -> None:
        self._group = group
        self._node = node
        self._applied = applied
        self._stamps = stamps
        self._send = send
        self._is_congested = is_congested
        self._now_s = now_s
        self._config = config
        self._formats = formats
        self.outbox = Outbox(node, boot)
        self.intake = Intake()
        self.in_flight = 0
        self.resume: dict[NodeId, None] = {}
        self.visitors = Visitors(applied.answers, send)

    def begin_anew(self, engine: Engine, linked: Iterable[NodeId]) -> None:
        """Leader, term or readiness have changed."""
        self.intake.clear()
        self.in_flight = 0
        self.outbox.rewind()
        self.visitors.clear()
        if engine.is_ready:
            self.resume = dict.fromkeys(linked)
            self.greet(engine, linked)

    def greet(self, engine: Engine, linked: Iterable[NodeId]) -> None:
        """As the leader, tell those that are no members, once it is settled who is one.

        Who is none asks. The catalog's group has no visitors: a node that is no member of that is
        not in the cluster yet.
        """
        if not self._group or self._formats.agreed() < FORMAT:
            self.visitors.is_due = False
        elif not engine.is_ready:
            self.visitors.is_due = False
            if engine.configuration.incarnation(self._node) is None:
                for node in linked:
                    self._send(node, Seek())
        elif is_settled(engine):
            self.visitors.greet(engine, linked)

    def hand_in(self, engine: Engine, leader: NodeId | None) -> bool:
        """Send this node's batches to the leader, be it this node; None if it is not in reach.

        Returns whether it takes any now; else the next message or tick is to try again.
        """
        if leader is None or (leader != self._node and self._is_congested(leader)):
            return False
        self.outbox.is_alone = engine.is_alone and leader == self._node
        for batch in self.outbox.to_send(self._now_s()):
            if leader == self._node:
                self._take_in(batch)
            else:
                self._send(leader, Submit._make(batch[1:]))
        return True

    def offer(self, batch: Batch) -> None:
        """As the leader, take in a batch."""
        if not is_whole(batch):
            log.warning(
                "another node sent malformed commands for a Raft group, so this node ignored "
                "them; please report this",
                extra={"group": self._group, "node": batch.node},
            )
            return
        self._take_in(batch)

    def _take_in(self, batch: Batch) -> None:
        admission = self.intake.offer(batch, self._applied.sessions)
        if admission is Admission.GAP:
            self.resume[batch.node] = None
        elif admission is Admission.REPEAT and self.visitors.nodes:
            self.visitors.answer_again(batch, self._applied.sessions)

    def send_resumes(self, engine: Engine) -> None:
        """Tell those whose batches were not taken where to go on."""
        resume, self.resume = self.resume, {}
        if engine.is_ready:
            for node in resume:
                boot, sequence = self.intake.next(node, self._applied.sessions)
                self._send(node, Resume(engine.term, boot, sequence))

    def hurry(self, engine: Engine, linked: Iterable[NodeId]) -> None:
        """As the leader, have all in the log that waits for company: another one is to lead.

        It would deliver again what was acknowledged a moment ago.
        """
        if engine.is_ready and engine.transferring_to is None:
            self.outbox.seal()
            self.hand_in(engine, self._node)
            self.propose(engine, linked, is_last=True)

    def propose(self, engine: Engine, linked: Iterable[NodeId], *, is_last: bool = False) -> bool:
        """Make entries of what was taken in; True if any.

        is_last: also of what could wait for more.
        """
        intake = self.intake
        is_any = False
        while intake.size_bytes and engine.is_ready and engine.transferring_to is None:
            if self.in_flight >= self._config.entries_in_flight_max:
                break
            if not is_last and not intake.is_worth_an_entry(self.in_flight):
                break
            batches = intake.take()
            # A node without a vote couldn't send its batch again, if the entry were lost.
            is_early = all(map(_is_early, batches)) and all(
                batch.node in engine.configuration.voters for batch in batches
            )
            payload = encode_entry(self._stamps.now_ms(), batches)
            is_taken = engine.propose(*payload, is_early=is_early)
            assert is_taken, "a ready leader without a transfer refused an entry"
            self.in_flight += 1
            # What the catalog's group decides counts on all nodes, at once.
            waiting = linked if self._group == 0 else set(map(_node_of, batches))
            for node in waiting:
                if node != self._node:
                    engine.awaits(node, engine.last_index)
            is_any = True
        return is_any

    def answered(self, boot: int, sequence: int, replies: tuple[object, ...]) -> None:
        """Take what the leader says of this node's batch, which it has applied."""
        now_s = self._now_s()
        for then in self.outbox.skipped(boot, sequence - bool(replies), now_s):
            then(Unknown.REPLY)
        if replies and boot == self.outbox.boot:
            self.applied(sequence, replies)

    def applied(self, sequence: int, replies: Iterable[object], early_index: int = 0) -> None:
        """Tell the outcome of this node's batch, unless the leader has done so before."""
        waiting = self.outbox.applied(sequence, self._now_s(), early_index)
        for then, reply in zip(waiting, replies, strict=False):
            then(reply)


class Stamps:
    """The time of one group, in milliseconds; see the module."""

    __slots__ = ("_ahead_ms", "_clock_ms", "_now_ms", "_since_ms")

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        """Go by the node's clock."""
        self._clock_ms = clock_ms
        self._ahead_ms = self._since_ms = 0
        """How far this was ahead of the clock, and when, by the clock."""
        self._now_ms = 0

    def now_ms(self) -> int:
        """Return the time, which never goes back."""
        clock_ms = self._clock_ms()
        ahead_ms = self._ahead_ms - max(clock_ms - self._since_ms, 0) // SLOWER
        self._now_ms = max(self._now_ms, clock_ms + max(ahead_ms, 0))
        return self._now_ms

    def follow(self, stamp_ms: int) -> None:
        """Take note of the stamp of an entry that was applied: what comes is not before it."""
        if stamp_ms > self._now_ms and stamp_ms > self.now_ms():
            clock_ms = self._clock_ms()
            self._ahead_ms, self._since_ms = stamp_ms - clock_ms, clock_ms
