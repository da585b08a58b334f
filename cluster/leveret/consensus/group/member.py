"""One member of one Raft group: what it does with what it is told, and all that it keeps.

Owns the engine, the machine's life (restore, apply, snapshot), the submissions of this node and,
while it leads, those of all nodes. It knows the network as a `send` function and the disk as a
log that becomes durable by itself. `group` says when it works.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from random import Random

import trio

from leveret.consensus.config import GroupConfig
from leveret.consensus.entries import Batch, seal_configuration
from leveret.consensus.formats import Formats
from leveret.consensus.group.reads import Reads
from leveret.consensus.group.steering import Steering, is_abreast
from leveret.consensus.group.submissions import Stamps, Submissions
from leveret.consensus.group.visitors import Visit, forget
from leveret.consensus.membership import Configuration
from leveret.consensus.messages import (
    INDEX_MAX,
    ApplyEarly,
    AskHeld,
    EntriesPart,
    FetchEntries,
    FetchState,
    Held,
    Leads,
    Message,
    Offer,
    PreVoteRequest,
    ReadGrant,
    ReadRequest,
    Replies,
    Resume,
    Seek,
    Stale,
    StatePart,
    Submit,
    TransferRequest,
)
from leveret.consensus.raft.engine import Engine, SnapshotMark, check_continues
from leveret.consensus.raft.guard import Durability, Guard
from leveret.consensus.raft.vouching import Resting, Vouching
from leveret.consensus.snapshots.installs import (
    Installing,
    Lender,
    SnapshotStore,
    begin_log_anew,
    check_whole,
    finish_install,
)
from leveret.consensus.snapshots.retention import Retention
from leveret.consensus.state.applying import Applied, Machine, PutAside
from leveret.consensus.state.manifest import Manifest
from leveret.storage import GroupLog
from leveret.transport import NodeId

log = logging.getLogger(__name__)


class Member:
    """See the module. What has no underscore is for its `Group`.

    incarnation: of this node's data folder (see `membership`).
    desired: who is to be a member; whoever leads works towards it. Nobody if unknown.
    boot: greater than at every earlier start of this node.
    machine: fresh; restored and brought up to what is known to be committed before this returns.
    snapshots: where the machine's state comes from at first, and a fetched one goes.
    send: hands a message to the link of a node; False when there is none.
    is_congested: whether so much is on its way to a node that what is large should wait.
    vouching: for which groups nodes beat; of all groups of this node.
    guard: another class only to show what a guard is for.

    Raises:
        BadSnapshot: log and snapshot do not fit, or the snapshot is not ours.
        DamagedEntry: an entry is damaged that it needs to start.
        MachineFailed: the machine raised while the log was replayed.
    """

    def __init__(
        self,
        number: int,
        *,
        node: NodeId,
        incarnation: int,
        desired: Callable[[], Configuration],
        boot: int,
        log: GroupLog,
        durability: Durability,
        snapshots: SnapshotStore,
        machine: Machine,
        send: Callable[[NodeId, int, Message], bool],
        is_congested: Callable[[NodeId], bool],
        vouching: Vouching,
        now_s: Callable[[], float],
        wall_clock_ms: Callable[[], int],
        rng: Random,
        config: GroupConfig | None = None,
        formats: Formats | None = None,
        put_aside: Callable[[PutAside], None] = lambda _: None,
        guard: type[Guard] = Guard,
    ) -> None:
        self.number = number
        self.wake: Callable[[], None] = lambda: None
        """Has it work soon. Its `Group` sets this."""
        self._node = node
        self._incarnation = incarnation
        self._boot = boot
        self.log = log
        self._snapshots = snapshots
        self._send = send
        self._is_congested = is_congested
        self._vouching = vouching
        self._now_s = now_s
        self.config = config or GroupConfig()
        self.formats = formats or Formats()
        self._waits_at_gate = False
        self.must_look = True
        """Something has come that does not say what there is to do."""
        self.may_wait = True
        """For the disk; False saves all groups but one a look a sync."""
        self.up: dict[NodeId, int] = {}
        """Linked nodes, and their incarnations."""
        self.visit: Visit | None = None
        """Where this node is no member, who is and who leads."""
        self.is_leaving = False
        self.room = trio.lowlevel.ParkingLot()
        """Who waits until less is pending."""
        self.role_listeners: list[Callable[[], None]] = []
        self.applied_listeners: list[Callable[[], None]] = []
        self._role_seen: tuple[int, NodeId | None, bool] = (0, None, False)
        self._applied_seen = 0

        def tell(to: NodeId, message: Message) -> bool:
            return send(to, number, message)

        self.stamps = Stamps(wall_clock_ms)
        self.applied = Applied(
            number,
            machine,
            node=node,
            boot=boot,
            log=log,
            newest=snapshots.newest,
            formats=self.formats,
            put_aside=put_aside,
        )
        self.submissions = submissions = Submissions(
            number,
            node,
            boot,
            applied=self.applied,
            stamps=self.stamps,
            send=tell,
            is_congested=is_congested,
            now_s=now_s,
            config=self.config,
            formats=self.formats,
        )
        self.outbox, self.visitors = submissions.outbox, submissions.visitors
        self.reads = Reads(node, boot, tell)
        self.retention = Retention(self.config)
        self.lender = Lender(log, snapshots.newest)
        self.installing = Installing(log, durability, snapshots, tell)
        self._steering = Steering(number, node, desired)
        self._make_engine = partial(
            Engine,
            node=node,
            incarnation=incarnation,
            log=log,
            durability=durability,
            apply=self._apply,
            now_s=now_s,
            rng=rng,
            is_congested=is_congested,
            config=self.config.engine,
            guard=guard,
            resting=Resting(number, vouching),
        )

        self._load()
        # Only now, as storage demands: the machine's state is that of the log.
        log.live = machine.live_entries
        # A gap in the journal leaves no trace of the old entries in it, but the state knows them.
        missing = set(log.live()).difference(log.table.indexes, log.fetched)
        log.mark_damaged(dict.fromkeys(sorted(missing)))

    def _load(self) -> None:
        """Compute the state from the newest snapshot, and from what is committed after it."""
        snapshot = self._snapshots.newest()
        check_whole(self.log, snapshot)
        if snapshot is None:
            self._renew_engine(None, Configuration())
        else:
            finish_install(self.log, snapshot)
            manifest = Manifest.decode(snapshot.state)
            mark = SnapshotMark(snapshot.index, snapshot.term, snapshot.prev_term)
            check_continues(self.log, mark)  # before the machine's state is touched
            self._restore(mark, manifest, len(snapshot.state))
            self._renew_engine(mark, manifest.configuration)

    # Who leads.

    @property
    def _leader(self) -> NodeId | None:
        """Who leads, as far as this node knows."""
        return (self.visit or self.engine).leader

    def seek_leadership(self) -> bool:
        """Ask the leader to hand over to this node; False if that would not succeed now."""
        engine, leader = self.engine, self.engine.leader
        if leader is None or leader == self._node or self._node not in engine.configuration.voters:
            return False
        is_able = engine.applied_index >= engine.commit_index
        return is_able and self._send(leader, self.number, TransferRequest(engine.term))

    # What it is told.

    def connected(self, node: NodeId, incarnation: int) -> None:
        """A link is up."""
        self.up[node] = incarnation
        self.engine.connected(node, incarnation)
        self.visitors.is_due = True
        if node == self._leader:
            self.outbox.rewind()
            self.reads.rewind()

    def disconnected(self, node: NodeId) -> None:
        """A link is down."""
        self.up.pop(node, None)
        self.engine.disconnected(node)
        self.visitors.forget(node)
        if self.visit is not None and self.visit.leader == node:
            self.visit = self.visit._replace(leader=None)

    def tick(self) -> None:
        """Time has passed."""
        self.engine.tick()
        self.visitors.is_due |= self._leader is None and not self.outbox.is_empty
        if self.visitors.is_due:  # before the next step, behind which nobody is told for a while
            self.submissions.greet(self.engine, self.up)
        members = self.engine.configuration
        self._steering.tick(self.engine)
        self.visitors.is_due |= self.engine.configuration is not members
        now_s, stall_s = self._now_s(), self.config.stall_s
        self.outbox.tick(now_s, stall_s)
        if not self.log.is_taken_back:
            self.outbox.committed(self.log.commit_index)
        self.reads.tick(self.engine, now_s, stall_s)
        self.lender.forget(now_s)

    def receive(self, sender: NodeId, message: Message) -> None:
        """Take a message of a peer that is not for the log alone."""
        match message:
            case Submit():
                if self.engine.is_ready:
                    self.submissions.offer(Batch(sender, *message))
            case AskHeld() | Held() | ApplyEarly():
                self.engine.step_early(sender, message)
            case Resume(term, boot, sequence):
                if term >= self.engine.term and sender == self._leader:
                    self.outbox.rewind(sequence if boot == self._boot else 0)
            case Replies(boot, sequence, replies):
                self.submissions.answered(boot, sequence, replies)
            case Leads(term):
                if term < self.engine.term:
                    self._send(sender, self.number, Stale(self.engine.term))
                elif self.visit is None or term >= self.visit.term:
                    self.visit, self.is_leaving = Visit.of(sender, message), True
                    self.installing.give_up()
            case Seek():
                # Who visits itself would ask in turn, and so they all would for ever.
                self.visitors.is_due |= self.engine.is_ready
            case ReadRequest(number):
                if self.engine.is_ready:
                    self.reads.asked(sender, number)
            case ReadGrant(number, index):
                self.reads.granted(number, index)
            case TransferRequest(term):
                if term == self.engine.term and is_abreast(self.engine, sender):
                    self.engine.transfer(sender)
            case Offer(term, first_index):
                self.engine.step(sender, message)
                if term == self.engine.term and sender == self.engine.leader:
                    self.installing.offered(self.engine, sender, first_index)
            case FetchState() | FetchEntries():
                answer = self.lend(message, is_congested=self._is_congested(sender))
                if answer is not None:
                    self._send(sender, self.number, answer)
            case StatePart() | EntriesPart():
                self.installing.take(message)
            case _:
                if isinstance(message, PreVoteRequest) and self.engine.is_ready:
                    # Of one that has not heard that it left.
                    known = self.visit or self.engine
                    self.visitors.is_due |= sender not in known.configuration.voters
                self.engine.step(sender, message)

    # What it does.

    def work(self) -> None:
        """Do all that can be done now; come back if entries are left to apply."""
        self.must_look = False
        if self.log.is_taken_back:
            self._take_back()
        engine, submissions = self.engine, self.submissions
        is_more = engine.advance()
        # Most of the time most of this has nothing to do, which costs no call to find out.
        if engine.is_role_new or self.visit is not None or self.applied.is_computed_again:
            self._note_role()
        if self.outbox.has_unsent:
            if engine.is_alone and self.log.gate.is_closed and self.outbox.waits_for_idle_disk:
                self._wait_at_gate()
            else:
                self.outbox.waits_for_idle_disk = True
                self.must_look = not submissions.hand_in(engine, self._reached_leader())
        if submissions.intake.size_bytes and submissions.propose(engine, self.up):
            is_more = engine.advance()
        if self.reads.are_any:
            leader, now_s = self._reached_leader(), self._now_s()
            if self.reads.work(engine, leader, now_s):
                is_more = engine.advance()
        if submissions.resume:
            submissions.send_resumes(engine)
        self.tell_peers()
        if self.retention.index > self.log.first_index + 1:
            self.trim()
        self._tell()
        if is_more:
            self.wake()

    def _take_back(self) -> None:
        """Undo the early entries that the log has lost, and submit this node's part again."""
        log.warning(
            "several nodes failed at once. Queues that do not wait for the disk (x-durability: "
            "written) may have lost their newest messages",
            extra={"group": self.number},
        )
        self.log.begin_again()
        self.installing.give_up()
        self.applied.forget()
        self._load()
        self.applied.is_computed_again = True
        self._applied_seen = 0
        self.outbox.take_back()
        # Of the batches that the snapshot contains, nobody here knows the replies.
        boot, sequence = self.applied.sessions.position(self._node)
        self.submissions.answered(boot, sequence - len(self.applied.completed), ())

    def _wait_at_gate(self) -> None:
        """Have what comes while the disk is busy go together: no sooner would it be durable."""
        if not self._waits_at_gate:
            self._waits_at_gate = True
            self.log.gate.between(self._pass_gate)

    def _pass_gate(self) -> None:
        self._waits_at_gate = self.outbox.waits_for_idle_disk = False
        self.must_look = True
        self.wake()

    def _reached_leader(self) -> NodeId | None:
        """Return who takes submissions and requests now, if this node can reach it."""
        if self.engine.is_ready:
            return self._node
        leader = self._leader
        return leader if leader != self._node and leader in self.up else None

    def tell_peers(self) -> None:
        """Send what may leave now."""
        self.may_wait = True
        if self.up or not self.engine.is_alone:
            for node, message in self.engine.outgoing():
                self._send(node, self.number, message)

    def _note_role(self) -> None:
        """See what has changed, and begin anew with a new leader."""
        engine = self.engine
        engine.is_role_new = False
        term, leader, is_ready = engine.term, engine.leader, engine.is_ready
        self._vouching.take_back(self.number, None if leader is None else term)
        if leader is not None:
            self.visit = None  # a member from now on
        elif self.visit is not None:
            term, leader = self.visit.term, self.visit.leader
        role = term, leader, is_ready
        if role == self._role_seen:
            if self.applied.is_computed_again:
                self._tell_role()
            return
        self._role_seen = role
        self.submissions.begin_anew(engine, self.up)
        self.reads.begin_anew()
        self._steering.begin_anew()
        about = {"group": self.number, "term": term, "leader": leader, "ready": is_ready}
        level = logging.DEBUG if engine.is_alone else logging.INFO  # alone, it always leads
        log.log(level, "the leadership of a Raft group changed", extra=about)
        self._tell_role()

    def _tell_role(self) -> None:
        self.applied.is_computed_again = False
        for listener in self.role_listeners:
            listener()

    # Applying. Called by the engine, in the constructor too.

    def _apply(self, index: int, payload: memoryview) -> None:
        self.applied.apply(index, payload)
        self.stamps.follow(self.applied.stamp_ms)
        # While a ready leader has entries in flight, all that is applied is its own.
        self.submissions.in_flight = max(self.submissions.in_flight - 1, 0)

    def _tell(self) -> None:
        """Give replies, and tell that something was applied."""
        applied_index = self.engine.applied_index
        is_applied = self._applied_seen != applied_index
        if is_applied:
            if self.applied.completed:
                early_index = applied_index if applied_index > self.log.commit_index else 0
                for sequence, replies in self.applied.take_completed():
                    self.submissions.applied(sequence, replies, early_index)
            if self.visitors.nodes:
                self.visitors.answer()
            self._applied_seen = applied_index
            for listener in self.applied_listeners:
                listener()
        if self.reads.are_any:
            is_visited = self.number > 0 and not self.engine.is_voter
            self.reads.tell(INDEX_MAX if is_visited else applied_index)
        if self.room and self.outbox.pending_bytes <= self.config.pending_bytes_high // 2:
            self.room.unpark_all()
        if is_applied and (self.outbox.may_send or self.submissions.intake.size_bytes):
            # What gathered behind a full window may go now.
            self.wake()

    # Snapshots, and the log before them.

    def is_snapshot_due(self) -> bool:
        """Whether enough was applied since the last snapshot, and one can be taken now."""
        is_due = self.retention.is_due(self.applied.entries, self.applied.size_bytes)
        return is_due and self._may_take_snapshot

    @property
    def _may_take_snapshot(self) -> bool:
        """A snapshot must not run ahead of the durable log; for early entries, its saving waits."""
        return self.engine.applied_index <= max(self.log.durable_index, self.log.early_index)

    def take_snapshot(self) -> tuple[SnapshotMark, bytes] | None:
        """Return the state and where it was taken; None if that isn't possible now.

        Save it only if `GroupLog.wait_committed`, called right after this, returns True.
        """
        index = self.engine.applied_index
        if index <= self.log.first_index or not self._may_take_snapshot:
            return None
        mark = SnapshotMark(index, self.log.term_at(index), self.log.term_at(index - 1))
        size_bytes = self.applied.size_bytes
        state = self.applied.manifest(self.engine.configuration_at(index)).encode()
        self.retention.taken(len(state), size_bytes)
        return mark, state

    def lend(
        self, request: FetchState | FetchEntries, *, is_congested: bool = False
    ) -> StatePart | EntriesPart | None:
        """Return a part of the newest snapshot, or of the log; None if there is none to be had."""
        # While an install is under way here, there is nothing.
        applied = None if self.installing.is_any else self.engine.applied_index
        return self.lender.answer(request, applied, self._now_s(), is_congested=is_congested)

    def snapshot_saved(self, mark: SnapshotMark) -> None:
        """The snapshot is durable: the log may be trimmed behind it."""
        if mark.index <= self.engine.applied_index and self.retention.saved(mark.index):
            self.wake()

    def shorten_log(self) -> None:
        """Keep less of the log for members that lag behind: the disk is low."""
        self.retention.shorten()
        self.wake()

    def trim(self) -> None:
        """Drop the log's beginning that a snapshot covers, in time.

        As long as a member lacks it, the log goes back further, so that short absences need no
        snapshot. Who was away for longer gets one, and while it does the log goes back to that one.
        """
        held = min(self.retention.index - 1, self.engine.safe_index)
        target = self.lender.spare(max(held, self.retention.kept_from - 1))
        if target > self.log.first_index:
            self.log.trim(target)

    # To begin anew: from a snapshot, or with nothing.

    def found(self) -> None:
        """Begin the group's history, with this node as its only member.

        Only where no node of the cluster has a history of it, which nobody here can know.
        """
        alone = Configuration({self._node: self._incarnation})
        assert self.log.last_index == 1, "the group has a history"
        self.log.append(seal_configuration(alone), 2, self.log.term_at(1))
        self._renew_engine(None, Configuration())

    def _restore(self, mark: SnapshotMark, manifest: Manifest, size_bytes: int) -> None:
        """Become the state of a snapshot."""
        self.applied.restore(manifest)
        self.stamps.follow(manifest.stamp_ms)
        # The log may not know it, and would give up what is not committed when it is begun anew.
        self.log.save_commit(mark.index)
        self.retention.restored(mark.index, self.log.first_index, size_bytes)

    def _renew_engine(self, mark: SnapshotMark | None, configuration: Configuration) -> None:
        """Begin anew on a log that was replaced, as after a start."""
        left_at = self._snapshots.left_at
        self.engine = self._make_engine(
            snapshot=mark, configuration=configuration, votes_from=left_at
        )
        for node, incarnation in self.up.items():
            self.engine.connected(node, incarnation)
        self.wake()

    async def install_and_work(self) -> None:
        """Go on with a snapshot that is fetched."""
        fetched = await self.installing.go_on(self.engine, self._now_s())
        if fetched is not None:
            mark, manifest, size_bytes = fetched
            begin_log_anew(self.log, mark)
            self._restore(mark, manifest, size_bytes)
            self._renew_engine(mark, manifest.configuration)
            self.installing.installed(self.engine.term, mark.index)
            assert not self.applied.completed, "replies that nobody was told"
            # It says of this node's commands that they were applied, and no more.
            self.submissions.answered(*self.applied.sessions.position(self._node), ())
        self.work()

    async def leave_and_work(self) -> None:
        """Forget all that a member holds, and go on as one that is none."""
        assert self.visit is not None, "nobody said who leads"
        visit = self.visit
        if self.log.last_index > 1 or self.engine.leader is not None:
            if not await forget(visit, self.log, self.applied, self._snapshots):
                self.wake()
                return
            log.info(
                "this node is no longer a member of a Raft group, so it deleted its copy of the "
                "group's data",
                extra={"group": self.number, "leader": visit.leader},
            )
            self.retention = Retention(self.config)
            self._renew_engine(None, Configuration())
            await self._snapshots.remove()
        self.is_leaving = False
        self.outbox.rewind()
        self.reads.rewind()
        self.work()
