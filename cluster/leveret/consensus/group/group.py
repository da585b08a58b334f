"""One Raft group on one node, as others see it: an actor, and its face to the broker.

`member` does the work. Here is who asks for it, and when it is done: in `flush`, once a batch of
messages, and as long as nobody has anything to say, not at all.

There is no restart: a group that failed has a machine or a log in an unknown state, so its error
ends the process.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from leveret.actors import Actor
from leveret.consensus.config import COMMAND_BYTES_MAX
from leveret.consensus.durability import Durability
from leveret.consensus.entries import unseal
from leveret.consensus.group.member import Member
from leveret.consensus.group.status import GroupStatus, PeerStatus
from leveret.consensus.group.steering import is_settled, is_steered
from leveret.consensus.membership import Configuration
from leveret.consensus.messages import (
    FOR_THE_LOG,
    Beat,
    EntriesPart,
    FetchEntries,
    FetchState,
    Heard,
    Leads,
    Message,
    StatePart,
)
from leveret.consensus.raft.vouching import Vouching
from leveret.consensus.snapshots.retention import STEP_BYTES
from leveret.consensus.state.sessions import Done
from leveret.transport import NodeId


class Received(NamedTuple):
    """A message of a peer."""

    sender: NodeId
    message: Message


class LinkChanged(NamedTuple):
    """The link to a peer is up or down. incarnation: of the data folder at its other end."""

    node: NodeId
    is_up: bool
    incarnation: int = 0


class Tick(NamedTuple):
    """Time has passed."""


class Wake(NamedTuple):
    """There is work: submissions, durability, or more of the last batch."""


GroupMessage = Received | LinkChanged | Tick | Wake

TICK, WAKE = Tick(), Wake()


class Group(Actor[GroupMessage]):
    """The actor of one member. Use `Replicas`, which feeds it.

    vouching: for which groups nodes beat, and which are awake; of all groups of this node.
    """

    def __init__(self, member: Member, vouching: Vouching) -> None:
        self.number = member.number
        self.member = member
        member.wake = self.wake
        self.now_ms = member.stamps.now_ms
        """Gives the time that an entry would be stamped with now."""
        self._vouching, self.is_resting = vouching, False
        """Whether nobody need look at it: nodes beat for it (see `vouching`)."""
        vouching.awake.add(self.number)
        self._was_started = self._is_awake = False

    # What the broker uses.

    @property
    def leader(self) -> NodeId | None:
        """Who leads, as far as this node knows; perhaps without having the majority any more."""
        member = self.member
        return (member.visit or member.engine).leader

    @property
    def is_leader(self) -> bool:
        """Whether this node leads and has applied everything before its own term."""
        return self.member.engine.is_ready

    @property
    def term(self) -> int:
        """The Raft term."""
        return self.member.engine.term

    @property
    def applied_index(self) -> int:
        """The last entry that the machine has seen."""
        return self.member.engine.applied_index

    @property
    def applied_steps(self) -> int:
        """How much work that was: entries, and as many more as their commands are worth."""
        member = self.member
        size_bytes = member.retention.applied_bytes + member.applied.size_bytes
        return self.applied_index + size_bytes // STEP_BYTES

    @property
    def pending_bytes(self) -> int:
        """What was submitted here and is not applied here."""
        return self.member.outbox.pending_bytes

    def submit(
        self,
        command: bytes,
        done: Done,
        durability: Durability = Durability.SYNCED,
        *,
        needs: int = 1,
    ) -> None:
        """Have the machine of every member apply `command`, once and in order of submission.

        done: called on the loop with this node's reply once this node has applied it; must not
            raise. Never called if the process ends first, which tells nothing of the command.
        durability: what the command waits for before it is applied.
        command: not empty, and no larger than `COMMAND_BYTES_MAX`.
        needs: the format that it takes, should it be later than the agreed one.
        """
        assert 0 < len(command) <= COMMAND_BYTES_MAX, "empty, or too large for a message"
        self.member.outbox.add(command, done, durability, max(needs, self.member.formats.agreed()))
        (self.rouse if durability.waits_for_batch else self.wake)()

    def barrier(self, done: Callable[[], None]) -> None:
        """Call `done` once this node has applied all that was committed before now.

        Costs a round of messages and no entry. Never called as long as no majority is in reach.
        """
        self.member.reads.add(done)
        self.wake()

    def submitted(self, done: Callable[[], None]) -> None:
        """Call `done` once all that was submitted here before now is applied here."""
        if self.member.outbox.pending_bytes:
            self.submit_nothing(done)
        else:
            done()

    def submit_nothing(self, done: Callable[[], None]) -> None:
        """Submit a command that the machine never sees; call `done` once it is applied here."""
        self.member.outbox.add(b"", lambda _: done())
        self.wake()

    async def room(self) -> None:
        """Wait while too much is pending; for edges. Returns at once if there is room."""
        member = self.member
        while member.outbox.pending_bytes > member.config.pending_bytes_high:
            await member.room.park()

    def entry(self, index: int, *, is_passing: bool = False) -> memoryview:
        """Return the content of log entry `index`, which the machine counts as live.

        is_passing: see `GroupLog.command_at`.

        Raises:
            NoSuchEntry: it is neither in the log nor live.
        """
        return unseal(self.member.log.command_at(index, is_passing=is_passing))

    def on_role(self, listener: Callable[[], None]) -> None:
        """Call `listener` after leader, term or readiness have changed."""
        self.member.role_listeners.append(listener)

    def on_applied(self, listener: Callable[[], None]) -> None:
        """Call `listener` once after a batch of entries was applied."""
        self.member.applied_listeners.append(listener)

    @property
    def snapshot_index(self) -> int:
        """The last entry that a saved snapshot covers; 0 without one."""
        return self.member.retention.index

    def transfer(self, node: NodeId) -> bool:
        """Begin to hand leadership over; False if this node does not lead or the other is down."""
        self.member.submissions.hurry(self.member.engine, self.member.up)
        is_begun = self.member.engine.transfer(node)
        self.wake()
        return is_begun

    def step_down(self) -> None:
        """Stop leading without a successor; the members then elect one."""
        self.rouse()
        self.member.engine.step_down()
        self.wake()

    def lend(self, request: FetchState | FetchEntries) -> StatePart | EntriesPart | None:
        """Return a part of the newest snapshot, or of the log; None if there is none to be had."""
        self.rouse()  # with time it gives back what it keeps for this
        return self.member.lend(request)

    def status(self) -> GroupStatus:
        """Return what there is to know, for operators."""
        engine, log = self.member.engine, self.member.log
        last, members = engine.last_index, self.configuration
        return GroupStatus(
            number=self.number,
            role=engine.role,
            term=engine.term,
            leader=self.leader,
            is_ready=engine.is_ready,
            commit_index=engine.commit_index,
            applied_index=engine.applied_index,
            first_index=log.first_index,
            last_index=last,
            durable_index=log.durable_index,
            snapshot_index=self.snapshot_index,
            pending_bytes=self.pending_bytes,
            peers={node: PeerStatus(match, last - match) for node, match in engine.match().items()},
            voters=dict(members.voters),
            learners=dict(members.learners),
            is_settled=is_settled(engine),
            is_installing=self.member.installing.is_any,
        )

    @property
    def configuration(self) -> Configuration:
        """Who belongs to the group, as far as this node knows; nobody in a fresh data folder."""
        member = self.member
        return (member.visit or member.engine).configuration

    @property
    def is_visited(self) -> bool:
        """Whether this node has no vote, and so nothing of the group or not all; never group 0."""
        return self.number > 0 and not self.member.engine.is_voter

    # What `Replicas` uses.

    def became_durable(self) -> None:
        """The journal is durable further: let go of what waited for it.

        What that allows is done at once, unless the actor is in the middle of something.
        """
        member = self.member
        if not (member.engine.waits_for_disk or member.installing.is_any):
            member.may_wait = False
        elif self._is_at_work:
            self.wake()
        elif member.engine.became_durable():
            member.work()
        else:
            member.tell_peers()

    def wake(self) -> None:
        """Let the actor look for work; cheap if it will anyway."""
        if self._was_started and not self._is_awake:
            self._is_awake = True
            self.ref.tell(WAKE)

    def beat(self, desired: Configuration) -> bool:
        """Do all that a tick would do, if that is a leader's beats at most; else return False.

        Most groups have nothing to do most of the time, and there are many: so their actors are
        not woken for it. desired: what `desired` gives, asked once for all groups.
        """
        member, engine = self.member, self.member.engine
        if (
            self._is_at_work
            or not engine.is_idle
            or not member.outbox.is_empty
            or not member.reads.is_idle
            or member.lender.is_lending
            or member.visitors.is_due
            or not is_steered(engine, desired)
        ):
            return False
        engine.tick()
        member.tell_peers()
        if engine.is_idle and engine.rest():
            self.is_resting = True
            self._vouching.awake.discard(self.number)
        return engine.is_idle

    def rouse(self) -> None:
        """Have it looked at each tick again; before anything changes by which it rests."""
        if self.is_resting:
            self.is_resting = False
            self._vouching.awake.add(self.number)
            self.member.engine.rouse()

    def hear(self, sender: NodeId, message: Beat | Heard) -> None:
        """Take a beat or its answer at once, if nothing waits that came before it."""
        if self._is_at_work:
            self.ref.tell(Received(sender, message))
            return
        self.member.engine.step(sender, message)
        self.member.tell_peers()
        if self.member.reads.are_asked_for:
            self.wake()

    @property
    def _is_at_work(self) -> bool:
        """Whether the actor has messages, or waits for something in the middle of its work."""
        is_waiting = self.member.installing.is_any or self.member.is_leaving
        return not self._was_started or self.ref.queued > 0 or is_waiting

    # The actor.

    async def start(self) -> None:
        self._was_started = True
        self.wake()

    def receive(self, message: GroupMessage) -> None:
        member = self.member
        if type(message) is Received and type(message.message) in FOR_THE_LOG:
            if not member.is_leaving:
                member.engine.step(message.sender, message.message)
            return
        member.must_look = True
        match message:
            case Wake():
                pass
            case Tick():
                member.tick()
            case LinkChanged(node, is_up, incarnation):
                if is_up:
                    member.connected(node, incarnation)
                else:
                    member.disconnected(node)
            case Received(sender, received) if not member.is_leaving or type(received) is Leads:
                member.receive(sender, received)

    def flush(self) -> Coroutine[Any, Any, None] | None:
        self._is_awake = False
        if self.is_resting:
            self.rouse()
        member = self.member
        if member.installing.is_any:
            return member.install_and_work()
        if member.is_leaving:
            return member.leave_and_work()
        is_new = member.must_look or member.engine.is_role_new or member.log.is_taken_back
        if is_new or not member.engine.is_idle:
            member.work()
        else:
            member.tell_peers()
            if member.retention.index > member.log.first_index + 1:
                member.trim()
        return None
