"""The consensus engine: one member of a Raft group, as a group uses it.

It is sans-IO and synchronous. Its caller hands in messages, link changes, time and durability,
calls `advance`, and then sends what `outgoing` gives. Committed entries come out through the
`apply` callable that the engine was built with.

PySyncObj decides votes, terms and commits (`core`), behind a guard that makes it safe. Should a
seed ever break it in a way that the guard cannot mend, another one is put behind this page; the
log, the transport, the sessions and the simulator stay.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

from leveret.consensus.config import EngineConfig
from leveret.consensus.entries import (
    NO_OP,
    PAYLOAD,
    configuration_in,
    holds_configuration,
    seal,
    seal_configuration,
)
from leveret.consensus.errors import BadSnapshot, ConsensusError, MachineFailed
from leveret.consensus.membership import Configuration, Configurations, differ_by_one
from leveret.consensus.messages import ApplyEarly, AskHeld, Beat, Heard, Held, Message, TimeoutNow
from leveret.consensus.raft.core import CoreJournal, SyncObj, reading
from leveret.consensus.raft.early import Early
from leveret.consensus.raft.elections import Elections
from leveret.consensus.raft.guard import Durability, Guard
from leveret.consensus.raft.vouching import Resting, Vouching
from leveret.storage import GroupLog, NewerFormat
from leveret.transport import NodeId

SLICE_BYTES_MAX = 1024 * 1024
"""Of entries that are read at once to be applied, unless a single one is larger."""

SLICES_MAX = 16
"""Applied by one `advance`."""


class Role(Enum):
    """What a member does in its term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


_ROLES = tuple(Role)  # in the order of the core's numbers


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """The last entry that a snapshot covers, and the term of the entry before it."""

    index: int
    term: int
    previous_term: int


def check_continues(log: GroupLog, snapshot: SnapshotMark | None) -> None:
    """Make sure that the log continues the snapshot, before a core sees either (hole H2).

    A snapshot is saved only once the log is durable up to it and the log is trimmed below it, so
    a log that does not fit has lost acknowledged entries. Such a member must not vote on.

    Raises:
        BadSnapshot: the log begins after the snapshot, ends before it, or differs at its end.
    """
    if snapshot is None:
        if log.last_index and log.first_index > 1:
            raise BadSnapshot(
                f"the log begins at entry {log.first_index}, but there is no snapshot of the"
                " entries before it"
            )
        return
    index = snapshot.index
    if not log.first_index < index <= log.last_index:
        have = f"{log.first_index} to {log.last_index}"
        raise BadSnapshot(
            f"the snapshot does not match the Raft log. The snapshot ends at entry {index}, but "
            f"the log contains only the entries {have}"
        )
    if (log.term_at(index - 1), log.term_at(index)) != (snapshot.previous_term, snapshot.term):
        raise BadSnapshot(
            f"the snapshot does not match the Raft log: their terms differ near entry {index}"
        )


class Engine:
    """See the module.

    apply: called with index and payload of each committed or early entry, in order, once;
        configurations are the engine's own and left out.
    now_s: a monotonic clock.
    is_congested: whether so much is on its way to a node that it gets no entries now.
    incarnation: of this node's data folder (see `membership`).
    votes_from: no configuration of an earlier entry gives this node a vote (see `visitors`).
    configuration: what the snapshot says; without one, what holds before the log says anything.
    snapshot: what the machine was restored from, if anything.
    guard: another class only to show what a guard is for.
    resting: how this member knows of the beats of nodes.

    term, leader, commit_index: as the core knows them; a leader is of this term.
    applied_index: the last entry that was given to `apply`.
    is_ready: it leads, and has applied everything of the terms before its own.
    is_role_new: whether `term`, `leader` or `is_ready` may have changed; for the caller to take
        back.
    is_alone: whether nobody else decides with this member.
    transferring_to: who is to lead next, while a transfer is under way; proposals are refused then.

    Raises:
        BadSnapshot: log and snapshot do not fit.
    """

    def __init__(
        self,
        *,
        node: NodeId,
        incarnation: int,
        configuration: Configuration,
        log: GroupLog,
        durability: Durability,
        apply: Callable[[int, memoryview], None],
        now_s: Callable[[], float],
        rng: random.Random,
        is_congested: Callable[[NodeId], bool] = lambda _: False,
        config: EngineConfig | None = None,
        snapshot: SnapshotMark | None = None,
        votes_from: int = 0,
        guard: type[Guard] = Guard,
        resting: Resting | None = None,
    ) -> None:
        check_continues(log, snapshot)
        self._node = node
        self._incarnation, self._votes_from = incarnation, votes_from
        self._log = log
        self._config = config or EngineConfig()
        self._now_s = now_s
        self._apply_to = apply
        self._failed: Exception | None = None
        self._is_due = True
        """Something has come since the last `advance` that the others or the core must know."""
        self._may_commit = False
        self.is_ready = False
        self.is_role_new = True
        self.is_alone = True
        self.transferring_to: NodeId | None = None
        self._transfer_until_s = 0.0
        self._is_transfer_sent = False
        self._resting = resting or Resting(0, Vouching(self._config))
        self._elections = Elections(
            node,
            rng=rng,
            timeout_s=self._config.election_timeout_s,
            vouched_s=self._resting.leader_heard_s,
        )
        self._guard = self._resting.guard = guard(
            node=node,
            incarnation=incarnation,
            log=log,
            durability=durability,
            elections=self._elections,
            config=self._config,
            is_congested=is_congested,
        )
        self.outgoing = self._guard.take
        """Take the messages that may be sent now, in order."""
        self._links, self._replication = self._guard.links, self._guard.replication
        if not log.last_index:
            log.append(NO_OP, 1, 0)  # the same in every log
        self.applied_index = snapshot.index if snapshot else 1
        log.save_commit(self.applied_index)
        self._configurations = Configurations(snapshot.index if snapshot else 0, configuration)
        for index in range(log.commit_index + 1, log.last_index + 1):
            command = log.command_at(index)
            if holds_configuration(command):
                self._configurations.add(index, configuration_in(command))
        self._journal = CoreJournal(log, self._configurations)
        self._core = SyncObj(node, log, self._journal, self._guard, self._note_role)
        self._guard.attach(self._core)
        self._early = Early(node, log, self._guard)
        self._set_clock()
        # First all is applied that is known to be committed, so that no vote is asked for or given
        # by an old configuration.
        while self._apply_committed():
            pass
        self._mind_configuration()
        is_alone = self.is_alone and self._links.has_vote
        self._elections.start(self._core.now_s, is_alone=is_alone)

    def _set_clock(self) -> None:
        """Let all parts see the time; before anything is asked of them."""
        self._core.now_s = self._now_s()

    # State.

    term: int = reading("_core.term")
    commit_index: int = reading("_core.commit_index")
    last_index: int = reading("_log.last_index")

    @property
    def role(self) -> Role:
        return _ROLES[self._core.role]

    @property
    def leader(self) -> NodeId | None:
        leader = self._core.leader
        return None if leader is None else NodeId(int(leader))

    @property
    def safe_index(self) -> int:
        """Every member holds the log up to here durably, as the leader told; 0 if unknown."""
        return self._replication.safe_index

    @property
    def configuration(self) -> Configuration:
        """Who belongs to the group: the newest in the log, committed or not."""
        return self._links.configuration

    @property
    def is_voter(self) -> bool:
        """Whether this member has a vote by it."""
        return self._links.has_vote

    @property
    def configuration_index(self) -> int:
        """Where it stands in the log; 0 if nowhere."""
        return self._configurations.latest_index

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration behind entry `index`, for a snapshot of it."""
        return self._configurations.at(index)

    def is_linked(self, node: NodeId) -> bool:
        """Whether a member is reached, in the incarnation that counts."""
        return node == self._node or node in self._links.members

    def match(self) -> dict[NodeId, int]:
        """Return how far each other member is known to hold the leader's log, if we lead."""
        followers = self._replication.followers if self._core.is_leader else {}
        return {peer: follower.match_index for peer, follower in followers.items()}

    # Input.

    def propose(self, *payload: bytes | memoryview, is_early: bool = False) -> bool:
        """Append an entry if this member is a ready leader, else return False.

        The entry may still be lost with the leadership; only `apply` tells that it is not.

        is_early: members may apply it as soon as a majority has it in memory (see `early`).
        """
        is_taken = self._propose(seal(*payload))
        if is_early and is_taken and not self.is_alone:
            self._early.proposed(sum(map(len, payload)))
        return is_taken

    def propose_configuration(self, configuration: Configuration) -> bool:
        """Append a configuration if this member is a ready leader and the last one is committed.

        It is to differ from the present one by at most one voter, and to keep this member.
        """
        if self.configuration_index > self.commit_index:
            return False
        assert self._node in configuration.voters, "a leader hands over before it goes"
        assert differ_by_one(self.configuration, configuration), "two voters change at once"
        is_taken = self._propose(seal_configuration(configuration))
        self._mind_configuration()  # in force at once
        for node in configuration.nodes:
            self.awaits(node, self.last_index)
        return is_taken

    def _propose(self, command: bytes) -> bool:
        if not self.is_ready or self.transferring_to is not None:
            return False
        self._journal.add(command, self._log.last_index + 1, self._core.term)
        self._is_due = True
        return True

    def step(self, sender: NodeId, message: Message) -> None:
        """Take one message of a peer.

        Raises:
            SafetyViolation: the message contradicts what is committed here.
        """
        core = self._core
        core.now_s = self._now_s()
        role = core.leader, core.term
        self._guard.receive(sender, message)
        kind = type(message)
        if kind is Beat or kind is Heard:
            return
        if core.is_leader:
            self._is_due |= self.transferring_to is not None or self._replication.has_news()
        if role != (core.leader, core.term):
            self.is_role_new = True
        if self._configurations.latest is not self._links.configuration:
            self._mind_configuration()

    def step_early(self, sender: NodeId, message: AskHeld | Held | ApplyEarly) -> None:
        """Take a message of a peer about early entries."""
        self._early.receive(sender, message)
        self._is_due |= not isinstance(message, AskHeld)

    def connected(self, node: NodeId, incarnation: int) -> None:
        """A link is up; nothing of an older link arrives any more."""
        self._is_due = True
        self._set_clock()
        self._guard.connected(node, incarnation)

    def disconnected(self, node: NodeId) -> None:
        self._is_due = True
        self._set_clock()
        self._guard.disconnected(node)

    def awaits(self, node: NodeId, index: int) -> None:
        """As the leader, have `node` hear at once when `index` is committed."""
        follower = self._replication.followers.get(node)
        if follower is not None and follower.awaits(index):
            self._is_due = True

    def cut_from(self, index: int) -> None:
        """Drop the log from `index` on, where a snapshot shows another entry to be committed."""
        self._log.truncate_from(index)
        self._configurations.cut_from(index)
        self._mind_configuration()

    def tick(self) -> None:
        """Time has passed: elections, heartbeats, a leader without a majority."""
        self._set_clock()
        self._resting.hear()
        self._guard.tick()
        if self._core.is_leader:
            if not self._replication.hears_majority():
                self._core.step_down()
            else:
                if self.transferring_to is not None:
                    self._mind_transfer()
                self._replication.feed(self.applied_index)

    @property
    def is_idle(self) -> bool:
        """Whether `advance` would do nothing, so that only `outgoing` need be looked at."""
        return not self._is_due and self.applied_index >= self._core.commit_index

    def rest(self) -> bool:
        """While idle, see whether nodes beat for this member; it needs no `tick` then.

        True until `rouse` is called, which must be before anything else is asked or told here.
        """
        if self._core.is_leader:
            # The last answer may have moved what is safe, and followers trim their logs by it.
            self._replication.find_safe_index(self.applied_index)
            if not self._replication.have_all():
                return False
        return not self.waits_for_disk and self._resting.can_begin()

    def rouse(self) -> None:
        """Go on as if it had been told each beat."""
        self._set_clock()
        self._resting.hear()
        self._elections.catch_up()

    def begin_read(self) -> tuple[int, int] | None:
        """As a ready leader, begin to make sure that it leads; else return None.

        Returns a number, and the index of the last entry that anybody may have applied. Once
        `confirmed_read` has reached the number, in the same term, that is certain.
        """
        if not self.is_ready:
            return None
        self._set_clock()
        return self._replication.begin_round(), max(self._core.commit_index, self.applied_index)

    @property
    def confirmed_read(self) -> int:
        """The last number of `begin_read` that a majority has confirmed in this term."""
        return self._replication.confirmed_round() if self._core.is_leader else 0

    def transfer(self, node: NodeId) -> bool:
        """Begin to hand leadership to a connected voter that keeps up; False if impossible."""
        is_able = node in self.configuration.voters and node in self._links.members
        if not self.is_ready or self.transferring_to is not None or not is_able:
            return False
        self.transferring_to, self._is_transfer_sent = node, False
        self._transfer_until_s = self._now_s() + self._config.election_timeout_s[1]
        self._is_due = True
        return True

    def step_down(self) -> None:
        """Stop leading, if this member leads."""
        if self._core.is_leader:
            self._core.step_down()

    # Work and output.

    @property
    def waits_for_disk(self) -> bool:
        """Whether `advance` has something to do once more of the journal is durable."""
        if self._guard.held:
            return True
        core, commit = self._core, self._core.commit_index
        is_committing = core.is_leader and commit < self._log.last_index
        return is_committing and (self.is_alone or self._replication.is_beyond(commit))

    def became_durable(self) -> bool:
        """More of the journal is durable: whether `advance` has something to do.

        Otherwise only `outgoing` need be looked at.
        """
        core, commit = self._core, self._core.commit_index
        self._may_commit = (
            core.is_leader
            and commit < self._log.durable_index
            and (self.is_alone or self._replication.is_beyond(commit))
        )
        last = max(commit, self._log.early_index)
        return self._may_commit or self._is_due or self.applied_index < last

    def advance(self) -> bool:
        """Append, commit, apply and answer as far as possible now.

        Call it after anything else here, and whenever the journal's `durable` has grown.
        Returns True if there is more to apply: yield to others and call again.

        Raises:
            MachineFailed: `apply` raised; the engine is unusable.
        """
        if self._failed is not None:
            raise MachineFailed(
                "this Raft group stopped after an earlier error, so it cannot accept commands "
                "any more"
            ) from self._failed
        if not self.became_durable():
            return False
        core = self._core
        if self._may_commit:
            self._is_due = True
            core.tick()
        if self._early.sizes:
            self._early.decide()
        is_more = self._apply_committed()
        if core.is_leader and not self.is_ready:
            # The first entry of a leader's own term is its no-op.
            self.is_ready = self._log.term_at(self.applied_index) == core.term
            self.is_role_new |= self.is_ready
        if core.is_leader and self._is_due:
            core.now_s = self._now_s()
            if self.transferring_to is not None:
                self._mind_transfer()
            if self._replication.followers:
                self._replication.feed(self.applied_index)
                if self._early.sizes:
                    self._early.tell()
            else:
                self._replication.find_safe_index(self.applied_index)
        self._is_due = False
        return is_more

    def _apply_committed(self) -> bool:
        """Apply what is committed or may be applied early; return whether there is more."""
        log = self._log
        last = max(self._core.commit_index, log.early_index)
        for _ in range(SLICES_MAX):
            if self.applied_index >= last:
                return False
            start, stop = self.applied_index + 1, last + 1
            entries = log.entries(start, stop, bytes_max=SLICE_BYTES_MAX)
            if not entries:
                return False  # until the next one is repaired
            for command, index, _ in entries:
                if holds_configuration(command):
                    # Noted when it was appended, unless that was before this process.
                    self._configurations.add(index, configuration_in(command))
                elif command != NO_OP:
                    self._apply(index, memoryview(command)[PAYLOAD])
                self.applied_index = index
        return self.applied_index < last

    def _apply(self, index: int, payload: memoryview) -> None:
        try:
            self._apply_to(index, payload)
        except (ConsensusError, NewerFormat) as error:
            self._failed = error
            raise
        except Exception as error:
            # Anything else is the machine's, whose state is unknown now.
            self._failed = error
            raise MachineFailed(
                f"this Raft group has stopped, because a command in log entry {index} raised an "
                "exception"
            ) from error

    def _note_role(self) -> None:
        """The core leads, or does no longer."""
        self.is_ready = False
        self.is_role_new = self._is_due = True
        self.transferring_to = None
        self._early.sizes.clear()
        if self._core.is_leader:
            self._replication.begin()

    def _mind_configuration(self) -> None:
        """Put the log's latest configuration in force, if it is not."""
        latest = self._configurations.latest
        if latest is not self._links.configuration:
            may_vote = self._configurations.latest_index >= self._votes_from
            self._links.incarnation = self._incarnation if may_vote else -1
            self._guard.reconfigure(latest)
            self.is_alone = latest.voters.keys() <= {self._node}
            self._is_due = True

    def _mind_transfer(self) -> None:
        """Hand over once the target has the whole log; give up when it takes too long."""
        target = self.transferring_to
        assert target is not None, "nobody is to lead next"
        if self._core.now_s >= self._transfer_until_s:
            self.transferring_to = None
        elif not self._is_transfer_sent and self.match().get(target) == self._log.last_index:
            self._guard.tell(target, TimeoutNow(self._core.term))
            self._is_transfer_sent = True
