"""The actor of one queue: its face on this node, and its heart on the node that leads it.

Every node that uses a queue has an actor for it.  All of them gather what is published here and
what is settled here into one command a batch.  What needs the queue's order (consumers, get,
purge, counts) is served by the actor on the leading node; the others pass it on over the link,
and hand what comes back to the connections of their own node (see `front`).

After a change of leader, a break of the link to it, or a crash of an actor, nothing is assumed:
connections attach their consumers again with what their channels still hold, and requests without
an answer are sent again.  Each attaching has a number of its own (its request's), which deliveries
and news of what was written carry, so that those of an earlier one count nowhere.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from leveret.actors import Actor, EndBatch, tell
from leveret.broker.publishing.run import PublishRun

from . import protocol
from .actions.action import LeadAction, NotLeading
from .actions.moving import resume
from .dead_letters import DeadLetter
from .features import PLAIN, QueueFeatures
from .front import Front
from .intake import Intake
from .leader.handover import hand_over
from .leader.lead import Lead
from .leader.stream_lead import StreamLead, Unfinished
from .messages import (
    Adjust,
    Annotate,
    Applied,
    AskAgain,
    Attach,
    Cancel,
    Count,
    Credit,
    Deleted,
    Detach,
    Farewell,
    FeaturesChanged,
    Get,
    GiveBack,
    GoOn,
    PeerDown,
    PeerMessage,
    PeerUp,
    Purge,
    QueueFailed,
    QueueGone,
    Reject,
    RoleChanged,
    Settle,
    Wake,
    Written,
)
from .replicated import machine
from .replicated.ranges import parts_of
from .seams import Desk, QueueContext, QueueLog
from .succession import Succession

log = logging.getLogger(__name__)

QueueMessage = (
    PublishRun
    | Attach
    | Cancel
    | Detach
    | Settle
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
    | Deleted
    | Farewell
)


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
        self._is_replacing = False
        """A hold in the place of an earlier leader's is on its way through the log."""
        self._own_hold = 0
        """The one that this instance put there."""
        self._letters = 0
        self._gone = False
        self._succession = Succession(log, desk, self._to_leader)

    async def start(self) -> None:
        """Take the lead if this node has it; there may be nothing yet to tell it otherwise."""
        self._front = Front(
            self.uid,
            self._context.node,
            log=self._log,
            desk=self._desk,
            ref=self.ref,
            to_leader=self._to_leader,
        )
        self._front.waits_for_sync = self._features.waits_for_sync
        self._intake = Intake(
            self.uid,
            self._features,
            log=self._log,
            context=self._context,
            desk=self._desk,
            ref=self.ref,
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
                self._front.waits_for_sync = message.features.waits_for_sync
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
                if isinstance(message, Attach) and not message.consumer.waits_for_sync:
                    self._intake.is_hasty = True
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
            case PeerUp():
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
            first = self._desk.incoming[0]
            if len(first.records) > 1 and isinstance(self._lead, Lead):
                self._lead.move_mark_with_publishes()
            elif self._intake.is_hasty and len(self._desk.incoming) == 1:
                self._hand_over(first)
            self._intake.submit_published()
        if self._desk.settling:
            self._intake.submit_settled(self._lead if isinstance(self._lead, Lead) else None)
        if self._has_news:
            self._has_news = False
            self._desk.lead = lead = self._leading()
            if lead is not None:
                lead.flush()

    def _hand_over(self, run: PublishRun) -> None:
        lead = self._leading()
        if isinstance(lead, Lead):
            said = hand_over(run, lead, self._features, self._log, self._desk.consumers)
            if said is not None:
                self._front.hand_on(said)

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
        if isinstance(self._lead, Lead):
            self._lead.buried(letter)

    def _reject(self, message: Reject) -> None:
        if self._features.dead_letter_exchange is None:
            self._desk.settling += message.sequences
            for part in parts_of(message.sequences):
                self._to_leader(protocol.Release(part))
        else:
            # Should it not arrive, or the leader die, they are delivered again.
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
            case protocol.Failed():
                if node == self._log.leader:
                    self._front.dismiss(QueueFailed(said.reason))
            case _:
                self._serve(node, said)

    def _end(self) -> None:
        """The queue is deleted: nobody waits for it any more."""
        self._gone = True
        self._lead = self._intake.lag = None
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
        former, self._lead, self._intake.lag = self._lead, None, None
        if self._log.leader != self._context.node:
            self._early = []
        self._succession.tell(former)
        if self._log.is_leader and not self._gone:
            state = self._log.state(self.uid)
            if state is not None and state.hold not in {0, self._own_hold}:
                self._replace_hold()
                return
            self._lead = self._succession.begin(self._new_lead())
            if isinstance(self._lead, Lead):
                self._intake.lag = self._lead.lag
                if self._lead.state.hold:
                    resume(self._lead)
            early, self._early = self._early, []
            for node, said in early:
                self._serve(node, said)

    def _new_lead(self) -> Lead | StreamLead:
        if self._features.stream is not None:
            return StreamLead(
                self.uid,
                self._features,
                log=self._log,
                context=self._context,
                ref=self.ref,
                hand_on=self._front.hand_on,
                answer=self._front.answered,
            )
        return Lead(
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
        elif lead is None:
            action.fail(NotLeading())
        elif isinstance(lead, StreamLead):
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

    def _forget_node(self, node: int) -> None:
        self._early = [(asker, said) for asker, said in self._early if asker != node]
        if self._lead is not None:
            self._lead.forget_node(node)
