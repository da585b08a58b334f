"""The actor of one queue: its face on this node, and its heart on the node that leads it.

Every node that uses a queue has an actor for it.  All of them gather what is published here and
what is settled here into one command a batch.  What needs the queue's order (consumers, get,
purge, counts) is served by the actor on the leading node; the others pass it on over the link,
and hand what comes back to the connections of their own node (see `front`).

After a change of leader, a break of the link to it, or a crash of an actor, nothing is assumed:
connections attach their consumers again with what their channels still hold, and requests without
an answer are sent again.  Each attaching has a number of its own (its request's), which deliveries
and news of what was written carry, so that those of an earlier one count nowhere. A new leader
waits for all this before it delivers; see `recovery`.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from leveret.actors import Actor, EndBatch, tell
from leveret.broker.publishing.run import PublishRun
from leveret.storage import DamagedEntry

from . import protocol
from .actions.action import LeadAction, NotLeading
from .actions.moving import resume
from .dead_letters import DeadLetter
from .features import PLAIN, QueueFeatures
from .front import Front
from .intake import Intake
from .leader.lead import Lead
from .leader.stream_lead import StreamLead, Unfinished
from .messages import (
    Adjust,
    Annotate,
    Applied,
    AskAgain,
    Attach,
    Cancel,
    ConfirmedSettle,
    Count,
    Credit,
    Deleted,
    Detach,
    Farewell,
    FeaturesChanged,
    Get,
    GiveBack,
    GoOn,
    LeadAgain,
    PeerDown,
    PeerMessage,
    PeerUp,
    Purge,
    QueueFailed,
    QueueGone,
    RecoveryTick,
    Reject,
    ReportOverdue,
    RoleChanged,
    Settle,
    Wake,
    Written,
)
from .recovery import Recovery, Reporter, in_serving_order
from .replicated import machine
from .replicated.ranges import parts_of
from .seams import Desk, QueueContext, QueueLog
from .succession import Succession

if TYPE_CHECKING:
    from .replicated.state import QueueState

log = logging.getLogger(__name__)

QueueMessage = (
    PublishRun
    | Attach
    | Cancel
    | Detach
    | Settle
    | ConfirmedSettle
    | Credit
    | Reject
    | Annotate
    | GiveBack
    | Written
    | Adjust
    | Get
    | Count
    | Purge
    | LeadAction[Any]
    | RoleChanged
    | Applied
    | PeerMessage
    | PeerUp
    | PeerDown
    | FeaturesChanged
    | Wake
    | GoOn
    | AskAgain
    | LeadAgain
    | DamagedEntry
    | RecoveryTick
    | ReportOverdue
    | Deleted
    | Farewell
)


REPAIR_WAIT_S: Final = (0.05, 1.0)
"""The first and the longest time for which a queue waits for the repair of an entry."""
LETTERS_MAX: Final = 50
"""Dead letters that come home before others have a turn: each sends another one, in 100 µs."""


class QueueActor(Actor[QueueMessage]):
    """See the module."""

    def __init__(
        self,
        uid: int,
        *,
        features: QueueFeatures = PLAIN,
        log: QueueLog,
        context: QueueContext,
        desk: Desk,
    ) -> None:
        """Serve queue `uid`; `desk` is the one of the instance before, if that crashed."""
        self.uid = uid
        self._features = features
        self._log = log
        self._context = context
        self._desk = desk
        self._lead: Lead | StreamLead | None = None
        self._has_news = True
        """The lead may have something to do: not for what is not in the log yet."""
        self._early: list[tuple[int, protocol.ToLeader]] = []
        """What was asked of this leader before it was ready."""
        self._recovery: Recovery | None = None
        self._actions: list[LeadAction[Any]] = []
        """Operators' requests that arrived during the recovery."""
        self._has_announced = False
        """The linked nodes know that this auto-delete queue has had a consumer."""
        self._is_replacing = False
        """A hold in the place of an earlier leader's is on its way through the log."""
        self._own_hold = 0
        """The one that this instance put there."""
        self._letters = 0
        self._stalls = 0
        """How often the lead has met a damaged entry."""
        self._gone = False
        self._succession = Succession(log, desk, self._to_leader)

    async def start(self) -> None:
        """Take the lead if this node has it; there may be nothing yet to tell it otherwise."""
        self._front = Front(
            self.uid,
            log=self._log,
            context=self._context,
            desk=self._desk,
            ref=self.ref,
            to_leader=self._to_leader,
        )
        self._front.durability = self._features.durability
        self._intake = Intake(
            self.uid,
            self._features,
            log=self._log,
            context=self._context,
            desk=self._desk,
            ref=self.ref,
        )
        self._reporter = Reporter(
            self.uid, log=self._log, context=self._context, desk=self._desk, ref=self.ref
        )
        self._take_role()
        if self._desk.was_open:
            self._recover()
        self._desk.was_open = True

    def receive(self, message: QueueMessage) -> None:
        """Handle one message; effects are performed by `flush`."""
        kind = type(message)
        if kind is not PublishRun and kind is not Settle:
            self._has_news = True
        match message:
            case DeadLetter() if message.is_home_at(self.uid):
                self._buried(message)
                self._letters += 1
                if self._letters % LETTERS_MAX == 0:
                    raise EndBatch
            case PublishRun():
                if self._gone:
                    message.gone()
                else:
                    self._desk.incoming.append(message)
            case Settle():
                self._desk.settling += message.sequences
                # The log will say so too, but later than a detach of the consumer may come.
                lead = self._leading()
                if isinstance(lead, Lead):
                    lead.release(self._context.node, message.sequences)
                    # Else no message waits for the room that this makes.
                    self._has_news |= message.is_urgent
                else:
                    for part in parts_of(message.sequences):
                        self._to_leader(protocol.Release(part), is_urgent=message.is_urgent)
                for number in self._front.kept:
                    self._front.show_next(number, message.sequences)
            case ConfirmedSettle():
                self._settle_confirmed(message)
            case RecoveryTick():
                if self._recovery is not None and self._recovery.number == message.number:
                    self._recovery.tick()
            case ReportOverdue():
                self._front.claim_for_overdue()
            case Credit():
                for part in parts_of(message.sequences):
                    self._to_leader(protocol.Credit(message.consumer.number, part))
            case Reject():
                self._reject(message)
                self._front.show_next(message.consumer.number, message.sequences)
            case Applied():
                if self._lead is not None:
                    self._lead.applied(message.effects)
            case FeaturesChanged():
                self._features = self._intake.features = message.features
                self._front.durability = message.features.durability
                if self._lead is not None:
                    self._lead.change(message.features)
            case Wake():
                if self._lead is not None:
                    self._lead.woken()
            case AskAgain():
                if self._lead is not None:
                    self._lead.ask_again()
            case Written():
                self._to_leader(
                    protocol.Written(
                        message.consumer.number,
                        message.attachment,
                        message.count,
                        message.size_bytes,
                    )
                )
            case GiveBack():
                for part in parts_of(message.sequences):
                    self._to_leader(protocol.Back(message.consumer.number, part, message.delivered))
                self._front.show_next(message.consumer.number, message.sequences)
            case Annotate():
                number, headers = message.consumer.number, message.headers
                for part in parts_of(message.sequences):
                    self._to_leader(protocol.Annotate(number, part, headers, message.count_offset))
            case Adjust():
                number = message.consumer.number
                self._front.return_kept(number)
                self._front.kept.pop(number, None)
                self._to_leader(protocol.Adjust(number, message.consumer.prefetch, message.paused))
            case Attach() | Get() | Cancel() | Count() | Purge():
                if isinstance(message, Attach) and not message.consumer.durability.waits_for_sync:
                    self._intake.has_written_consumer = True
                if self._gone:
                    message.fail(QueueGone())
                else:
                    self._front.request(message)
            case LeadAction():
                self._act(message)
            case Detach():
                self._front.return_kept(message.consumer.number)
                self._front.forget(message.consumer.number)
                for part in () if message.held is None else parts_of(message.held):
                    self._to_leader(protocol.Seen(message.consumer.number, part))
                self._to_leader(protocol.Detach(message.consumer.number))
            case PeerMessage():
                self._peer_says(message.node, message.said)
            case RoleChanged():
                self._take_role()
                self._front.attach_again()
            case DamagedEntry():
                self.handle_error(message)
            case LeadAgain():
                self._lead_again()
            case PeerUp():
                self._has_announced = False
                if self._recovery is not None:
                    self._recovery.ask(message.node)
                if message.node == self._log.leader:
                    self._front.attach_again()
            case PeerDown():
                self._forget_node(message.node)
            case Deleted():
                self._end()
            case Farewell():
                # Without cycles, its 20 KB needn't wait for the garbage collector's rare full run.
                self._lead = self._desk.lead = None
                del self._front, self._succession

    def flush(self) -> None:
        """Submit what the batch brought, and hand out what is ready."""
        if self._desk.incoming:
            if len(self._desk.incoming[0].records) > 1 and isinstance(self._lead, Lead):
                self._lead.move_mark_with_publishes()
            self._intake.submit_published()
        if self._desk.settling:
            self._intake.submit_settled(self._lead if isinstance(self._lead, Lead) else None)
        if self._has_news:
            self._has_news = False
            if self._reporter.questions:
                self._reporter.report(self._front, self._to_leader)
            if self._recovery is not None and self._recovery.is_complete():
                self._end_recovery(self._recovery)
            self._desk.lead = lead = self._leading()
            if lead is not None:
                lead.flush()
                if self._features.auto_delete and not self._has_announced:
                    self._announce_consumer(lead)

    def _settle_confirmed(self, settle: ConfirmedSettle) -> None:
        if self._gone:
            settle.done(settle.sequences)
            return
        self._to_leader(protocol.Release(settle.sequences))
        for number in self._front.kept:
            self._front.show_next(number, settle.sequences)
        self._intake.submit_confirmed(settle, self._lead if isinstance(self._lead, Lead) else None)

    def _announce_consumer(self, lead: Lead | StreamLead) -> None:
        """Let the next leader delete the queue if the last consumer is lost with this node."""
        if isinstance(lead, Lead) and self._log.is_durable:
            self._desk.had_consumer |= lead.dispatcher.active > 0
            self._has_announced = self._desk.had_consumer
            for node in self._context.peers() if self._has_announced else ():
                self._context.send(node, self.uid, protocol.Consumed())

    def handle_error(self, error: Exception) -> bool:
        """Give up a lead that can't read a message, and take a new one after the repair.

        Publishers go on meanwhile, and requests wait as they do for a new leader.
        """
        if not isinstance(error, DamagedEntry) or self._lead is None:
            return False
        self._lead.reign = -1
        self._set_recovery(None)
        if error.is_lost:
            reason = (
                f"queue '{self._features.name}' in vhost '{self._features.vhost}' has damaged "
                "messages; run `leveret ctl repair`"
            )
            self._front.dismiss(QueueFailed(reason))
            for node in self._context.peers():
                self._context.send(node, self.uid, protocol.Failed(reason))
        self._stalls += 1
        first_s, longest_s = REPAIR_WAIT_S
        self._context.after(min(first_s * self._stalls, longest_s), self.ref, LeadAgain())
        tell(self.ref, GoOn())  # for the flush that the error has ended
        return True

    def _lead_again(self) -> None:
        if self._lead is not None and not self._lead.is_current:
            self._early = []  # everybody asks again
            self._take_role()
            self._ask_all_again()

    def _buried(self, letter: DeadLetter) -> None:
        if letter.cycles and self._desk.has_cycles(letter.cycles, self._context.now_ms()):
            log.warning(
                "dropped dead letters that were caught in a cycle: they would have passed through "
                "the same queues forever",
                extra={
                    "queue": self._features.name,
                    "vhost": self._features.vhost,
                    "exchange": letter.exchange,
                    "dropped": self._desk.cycles,
                },
            )
        if letter.is_unroutable:
            if self._context.park(self._features.vhost, letter):
                return
            self._context.recorder.unroutable(self._features.vhost, letter)
        if letter.sequence is None:
            return
        if not letter.refused:
            self._desk.settling.append(letter.sequence)
            self._context.deaths[letter.reason] += 1
        if not (isinstance(self._lead, Lead) and letter.buried_by is self._lead.burying):
            self._desk.letters = max(self._desk.letters - 1, 0)
        if isinstance(self._lead, Lead):
            self._lead.burying.came_home(letter)

    def _reject(self, message: Reject) -> None:
        if self._features.dead_letter_exchange is None:
            self._desk.settling += message.sequences
            for part in parts_of(message.sequences):
                self._to_leader(protocol.Release(part))
        else:
            if self._log.is_durable:
                self._desk.note_rejected(message.sequences)
            for part in parts_of(message.sequences):
                self._to_leader(protocol.Reject(message.consumer.number, part))

    def _to_leader(self, said: protocol.ToLeader, *, is_urgent: bool = True) -> None:
        """Tell the leader; without one, what matters is said again when there is."""
        leader = self._log.leader
        if leader == self._context.node:
            self._serve(leader, said)
        elif leader is not None:
            self._context.send(leader, self.uid, said, is_urgent=is_urgent)

    def _recover(self) -> None:
        """Go on after a crash: whoever is owed something is answered, or asked again."""
        incoming, self._desk.incoming = self._desk.incoming, []
        for run in incoming:
            # Whether it is in the log is not known, so it is not confirmed.
            run.answer(taken=0)
        self._ask_all_again()

    def _ask_all_again(self) -> None:
        tell(self.ref, GoOn())  # for what the lead has to do by itself
        if self._lead is not None:
            for node in self._context.peers():
                self._context.send(node, self.uid, protocol.Again())
        self._front.attach_again()

    def _peer_says(self, node: int, said: protocol.ToLeader | protocol.ToFollower) -> None:
        match said:
            case protocol.Deliver():
                self._front.hand_on(said)
            case protocol.Reply():
                self._front.answered(said.request, said.answer)
            case protocol.Again():
                if node == self._log.leader:
                    self._front.attach_again()
            case protocol.Recover():
                self._take_role()  # the news of it may still be in the mailbox
                self._reporter.ask(node, said.number)
                if node == self._log.leader:
                    self._front.attach_again()
            case protocol.Consumed():
                self._desk.had_consumer = True
            case protocol.Failed():
                if node == self._log.leader:
                    self._front.dismiss(QueueFailed(said.reason))
            case _:
                self._serve(node, said)

    def _end(self) -> None:
        """The queue is deleted: nobody waits for it any more."""
        self._gone = True
        self._lead = self._intake.lag = None
        self._set_recovery(None)
        self._reporter.questions.clear()
        self._front.dismiss(None)
        incoming, self._desk.incoming = self._desk.incoming, []
        for run in incoming:
            run.gone()

    # The lead

    def _leading(self) -> Lead | StreamLead | None:
        """Return the lead if this node has it, by the log's latest word.

        The state may be ahead of the mailbox: with a mark that was applied under the next leader,
        who does not know of it yet, an earlier one would deliver what that one does, too.
        """
        lead = self._lead  # not by `is_current`: this is asked three times a message
        return lead if lead is not None and lead.reign == self._log.reign else None

    def _take_role(self) -> None:
        if self._lead is not None and self._lead.is_current:
            # The news is older than what the log said when this lead was taken: consumers of
            # other nodes that attached since must not be forgotten.
            return
        if self._recovery is not None and self._recovery.reign == self._log.reign:
            return
        former, self._lead, self._intake.lag = self._lead, None, None
        self._set_recovery(None)
        if self._log.leader != self._context.node:
            self._early = []
        self._succession.tell(former)
        if self._log.is_leader and not self._gone:
            state = self._log.state(self.uid)
            if state is not None and state.hold not in {0, self._own_hold}:
                self._replace_hold()
            elif nodes := self._nodes_to_ask(state):
                self._start_recovery(nodes)
            else:
                self._start_lead()

    def _nodes_to_ask(self, state: QueueState | None) -> list[int]:
        """Return the nodes that may have consumers which a new leader must know first."""
        if not self._log.is_durable or self._features.stream is not None:
            return []
        has_delivered = state is not None and state.first < min(state.mark, state.next)
        if not (has_delivered or self._desk.had_consumer):
            return []
        return [*self._context.peers(), *([self._context.node] if self._desk.was_used else [])]

    def _start_recovery(self, nodes: list[int]) -> None:
        self._desk.recoveries = number = self._desk.recoveries + 1
        recovery = Recovery(
            self.uid, number, nodes, log=self._log, context=self._context, ref=self.ref
        )
        self._set_recovery(recovery)
        for node, said in self._early:
            recovery.receive(node, said)
        if self._context.node in nodes:
            self._reporter.ask(self._context.node, number)
            self._front.attach_again()

    def _end_recovery(self, recovery: Recovery) -> None:
        if recovery.reign == self._log.reign:
            self._start_lead()
        self._set_recovery(None)

    def _set_recovery(self, recovery: Recovery | None) -> None:
        self._recovery, self._desk.is_recovering = recovery, recovery is not None
        actions, self._actions = self._actions, []
        for action in actions:
            self._act(action)

    def _start_lead(self) -> None:
        lead = self._lead = self._succession.begin(self._new_lead())
        self._has_announced = False
        if isinstance(lead, Lead):
            self._intake.lag = lead.lag
            if lead.state.hold:
                resume(lead)
            if self._desk.had_consumer:
                lead.lifetime.start_grace()
        early, self._early = self._early, []
        with lead.lifetime.in_doubt() if isinstance(lead, Lead) else nullcontext():
            for node, said in in_serving_order(early):
                self._serve(node, said)

    def _new_lead(self) -> Lead | StreamLead:
        return (Lead if self._features.stream is None else StreamLead)(
            self.uid,
            self._features,
            log=self._log,
            context=self._context,
            ref=self.ref,
            hand_on=self._front.hand_on,
            answer=self._front.answered,
        )

    def _replace_hold(self) -> None:
        """Take the place of an earlier leader, or instance, that was doing something; then lead.

        What it has under way comes to the log behind this, and is void: so nothing is delivered
        here that it takes away.
        """

        def held(reply: object) -> None:
            self._is_replacing = False
            match reply:
                case ("held", int(number), _):
                    self._own_hold = number
            tell(self.ref, RoleChanged())

        if not self._is_replacing:
            self._is_replacing = True
            self._log.submit(machine.hold(self.uid, None), held)

    def _act(self, action: LeadAction[Any]) -> None:
        lead = self._leading()
        if self._gone:
            action.fail(QueueGone())
        elif self._recovery is not None:
            self._actions.append(action)
        elif lead is None:
            action.fail(NotLeading())
        else:
            try:
                self._carry_out(action, lead)
            except DamagedEntry as error:
                action.fail(NotLeading())
                self.handle_error(error)

    def _carry_out(self, action: LeadAction[Any], lead: Lead | StreamLead) -> None:
        if isinstance(lead, StreamLead):
            try:
                action.carry_out_on_stream(lead)
            except Unfinished as unfinished:
                lead.retry(action, unfinished.cursor)
        else:
            action.carry_out(lead)

    def _serve(self, node: int, said: protocol.ToLeader) -> None:
        """Do what the actor on `node` asks of the leader.

        If this node does not lead (any more), the other one learns so from the log, and asks
        the new leader.  If it leads but has not applied yet what came before, that waits.
        """
        lead = self._leading()
        if lead is not None:
            lead.serve(node, said)
        elif self._log.leader == self._context.node and not self._gone:
            self._early.append((node, said))
            if self._recovery is not None:
                self._recovery.receive(node, said)

    def _forget_node(self, node: int) -> None:
        self._early = [(asker, said) for asker, said in self._early if asker != node]
        self._reporter.questions.pop(node, None)
        if self._recovery is not None:
            self._recovery.awaited.discard(node)
        if self._lead is not None:
            self._lead.forget_node(node)
