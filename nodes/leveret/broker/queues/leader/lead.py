"""The leader of a queue, which exists as long as this node leads the queue.

It handles the requests of all nodes, follows the log, and runs the timers. Its parts do the rest:

tracker     knows which messages are ready, held, delayed or settling
dispatch    chooses the consumer for each ready message
deliverer   reads the messages and sends them
settler     drops, dead-letters and purges messages
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from leveret.actors import tell
from leveret.broker.publishing.lag import BACKLOG, Lag
from leveret.broker.queues import protocol
from leveret.broker.queues.messages import GoOn
from leveret.broker.queues.replicated import machine
from leveret.broker.queues.replicated.ranges import parts_of, to_ranges
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.queues.seams import read_record

from .chores import PART_MAX, AlarmClock, Chores, Returns
from .consumer import Consumer, ConsumerKey
from .consumer_timeouts import ConsumerTimeouts
from .deliverer import Deliverer
from .dispatch import Dispatcher
from .lifetime import Lifetime
from .limits import Measuring
from .outlet import Outlet
from .read_ahead import ReadAhead
from .settler import Settler
from .single_active import RECALL_MS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from leveret.actors import Ref
    from leveret.broker.queues.features import QueueFeatures
    from leveret.broker.queues.messages import ForLead
    from leveret.broker.queues.replicated.state import Location
    from leveret.broker.queues.seams import Destination, QueueContext, QueueLog
    from leveret.storage import DamagedEntry

    from .outlet import Answer, HandOn


class Lead:
    """Serves one queue that isn't a stream."""

    def __init__(
        self,
        uid: int,
        features: QueueFeatures,
        *,
        log: QueueLog,
        context: QueueContext,
        ref: Ref[ForLead],
        hand_on: HandOn,
        answer: Answer,
    ) -> None:
        """Lead queue `uid`, by what its log has now.

        ref: the queue's actor.
        """
        self.uid = uid
        self._features = features
        self._log = log
        self._context = context
        self._ref = ref
        self._outlet = Outlet(uid, context=context, ref=ref, hand_on=hand_on, answer=answer)
        self.reign, self.term = log.reign, log.term
        self.follows: int | None = None
        """The term whose leader's word counts; see `succession`."""
        state = log.state(uid)
        self._state_known = state is not None
        self._state = QueueState(uid) if state is None else state
        self.dispatcher = Dispatcher(self._state, features=features)
        self.messages = self.dispatcher.messages
        self.messages.look(log.now_ms())
        self.lag = Lag()
        self._read_ahead = ReadAhead(self.dispatcher, self._outlet)
        self._may_read_ahead = False
        """A consumer of another node wanted to: only then is there anything to ask of it."""
        self.settler = Settler(self.messages, log, context, ref)
        self.burying, self._annotations = self.settler.burying, self.settler.annotations
        self._deliverer = Deliverer(
            self.dispatcher, self.settler, self._outlet, self._read_ahead, log=log, ref=ref
        )
        if features.single_active and self._state.mark > 1:  # somebody may have been active
            self.dispatcher.single.recall_until_ms = log.now_ms() + RECALL_MS
        self._timeouts = ConsumerTimeouts(features.consumer_timeout_ms)
        self.lifetime = Lifetime(uid, features, self.dispatcher, log=log, context=context)
        self._measuring = Measuring(uid, log)
        if features.max_length_bytes is not None:
            self._measuring.begin(self._state)
        self._alarm = AlarmClock(context, ref)
        self.chores = Chores()
        self._returns = Returns()
        self._claims: dict[ConsumerKey, list[int]] = {}
        """What consumers hold that are about to attach."""
        self.is_acting = False
        """It does something on an operator's behalf, under a hold; one thing at a time."""

    @property
    def state(self) -> QueueState:
        """What the log says of the queue."""
        return self._state

    @property
    def is_current(self) -> bool:
        """Whether the log still says what it said when this lead was taken."""
        return self.reign == self._log.reign

    @property
    def is_idle(self) -> bool:
        """Whether it has no consumers, and will do nothing by itself."""
        has_work = self.is_acting or self.is_busy or self.messages.has_lives
        return not (has_work or self.dispatcher.consumers or self._features.ends_alone)

    @property
    def unacked(self) -> int:
        """Messages that consumers hold."""
        ahead = self._read_ahead.count if self._may_read_ahead else 0
        return self.messages.unacked - ahead

    def applied(self, effects: Iterable[machine.Effect]) -> None:
        """Follow what the log applied."""
        if not self._state_known:
            state = self._log.state(self.uid)
            if state is not None:
                self._state = state
                self.messages.adopt(state)
                self.burying.adopt(state)
                self._state_known = True
        for effect in effects:
            if isinstance(effect, machine.Settled):
                self.messages.settled(effect.ranges)
                if self._annotations.recent:
                    self._annotations.settled(effect.ranges)
            elif isinstance(effect, machine.Marked):
                self._deliverer.on_marked(is_leader=self.is_current)
        if self._features.drops_head and self.is_current:
            # The limit counts for what came before anybody sees it who asks later in this batch.
            self.flush()

    def flush(self) -> None:
        """Hand out what is ready, and end what is at its end."""
        features, dispatcher, messages = self._features, self.dispatcher, self.messages
        has_lives = messages.has_lives
        now_ms = messages.now_ms = self._log.now_ms()
        self.chores.go_on()
        if has_lives:
            # What came just now is delivered if it can be, however short it lives.
            self.settler.end(messages.alarms(now_ms), "expired")
            messages.look(now_ms)
        if self._timeouts.next_look_ms is not None:
            self._time_out(now_ms)
        if self._may_read_ahead:
            self._read_ahead.look(now_ms, is_allowed=not has_lives and features.limit is None)
        if not self.is_busy:
            gets, self._deliverer.gets = self._deliverer.gets, []
            for get in gets:
                get()
            self._deliverer.dispatch()
            if has_lives:
                self.settler.end(messages.alarms(now_ms), "expired")
        # The cursor doesn't show the consumers' pace if messages are dropped or skipped.
        is_cut = has_lives or features.drops_head or messages.selections
        if not is_cut and self._state.next - messages.cursor > BACKLOG and dispatcher.active:
            self.lag.look(self._state.next, messages.cursor)
        elif self.lag.is_behind:
            self.lag.end()
        if features.max_length_bytes is not None:
            self._measuring.go_on(self._state)
        excess = messages.withdraw_excess() if features.drops_head else ()
        if excess:
            self.settler.end(excess, "maxlen")
        if features.publish_limit is not None and self._state_known:
            self.settler.spare()
        if (
            has_lives
            or features.expires_ms is not None
            or self.lifetime.grace_ends_ms is not None
            or self.burying.wants_look
            or dispatcher.single.recall_until_ms > now_ms
            or self._timeouts.next_look_ms is not None
            or (self._may_read_ahead and self._read_ahead.next_look_ms is not None)
        ):
            self._look_at_the_clock()
        if self.chores.waiting or messages.is_behind or len(excess) == PART_MAX:
            self.wake()

    @property
    def is_busy(self) -> bool:
        """Whether something is to be done with messages before any is handed out."""
        return (
            bool(self.chores.waiting or self._claims)
            or self.messages.is_behind
            or (self._may_read_ahead and self._read_ahead.is_recalling)
        )

    def note_lives(self) -> None:
        """See that the tracker knows which messages are delayed, also those of just now."""
        if self.messages.has_lives:
            self.messages.look(self._log.now_ms())

    def change(self, features: QueueFeatures) -> None:
        """Go by other features from now on; `flush` follows.

        Messages keep the time that they were given to live when they came; the time in which
        nobody uses the queue begins anew.
        """
        if features.max_length_bytes is not None and self._features.max_length_bytes is None:
            self._measuring.begin(self._state)
        self._features = self.lifetime.features = features
        self.messages.change(features)
        self.lifetime.used_ms = now_ms = self._log.now_ms()
        consumers = self.dispatcher.consumers.values()
        self._timeouts.change(features.consumer_timeout_ms, consumers, now_ms)
        self.burying.change(features)

    def woken(self) -> None:
        """Note that the time came which this lead wanted to be woken at; `flush` follows."""
        self._alarm.rang()

    def ask_again(self) -> None:
        """Note that a node that was congested may take deliveries now; `flush` follows."""
        self._outlet.ask_again()

    # Returns and timers

    def _give_back(
        self, consumer: Consumer, sequences: Iterable[int], *, delivered: bool, failed: bool = False
    ) -> None:
        """Take messages from a consumer that returns them, or failed."""
        retry = self._features.delayed_retry
        if retry is not None and not retry.is_for(failed=failed):
            retry = None
        if delivered and (self._features.counts_returns or retry is not None):
            taken = self.messages.take_back(consumer, sequences, returns=True)
            if taken:
                self._returns.submitted()
                self._log.submit(
                    machine.returned(self.uid, to_ranges(taken), retry),
                    partial(self._return_applied, taken),
                )
        else:
            self.messages.give_back(consumer, sequences, delivered=delivered)

    def _return_applied(self, sequences: Sequence[int], _: object) -> None:
        """Go on where the log has counted a return.

        Not by the effect: that comes later than the reply, perhaps when the messages are in other
        hands again.
        """
        if self.is_current:
            self.chores.do(self.settler.returned, sequences, self._returns.applied)
            self.wake()

    def _look_at_the_clock(self) -> None:
        """Do what it is time for, and have this lead woken when there is more."""
        now_ms = self._log.now_ms()
        times = [
            self.messages.next_alarm_ms,
            self._timeouts.next_look_ms,
            self._read_ahead.next_look_ms,
            self.burying.look(now_ms),
            self.lifetime.check(now_ms),
        ]
        if self.dispatcher.single.recall_until_ms > now_ms:
            times.append(self.dispatcher.single.recall_until_ms)
        next_ms = min((time for time in times if time is not None), default=None)
        if next_ms is not None:
            self._alarm.set(next_ms, now_ms)

    def _time_out(self, now_ms: int) -> None:
        """Take from consumers what they hold for too long, and serve them no more."""
        consumers = self.dispatcher.consumers.values()
        for consumer, sequences in self._timeouts.expired(consumers, now_ms):
            was_active = self.dispatcher.active
            self.dispatcher.stop(consumer)
            for part in parts_of(sequences):
                self._outlet.reply(consumer.key[0], consumer.attachment, protocol.TimedOut(part))
            back = partial(self._give_back, consumer, delivered=True, failed=True)
            self.chores.do(back, sequences)
            self.lifetime.consumer_left(was_active)

    # Deliveries

    def _dispatch_first(self) -> None:
        """Serve the consumers that wait for messages before anybody else looks at these."""
        if self.dispatcher.active and not self.is_busy:
            self._deliverer.dispatch()

    def move_mark_with_publishes(self) -> None:
        """Move the mark a bit sooner if it can share their log entry, which saves a sync."""
        if self.is_current and self.dispatcher.active and self.messages.wants_mark(soon=True):
            self._deliverer.move_mark()

    # For the actions of operators

    def submit(self, command: bytes, done: Callable[[object], None]) -> None:
        """Have the log apply a command about this queue."""
        self._log.submit(command, done)

    def destination(self, uid: int) -> Destination | None:
        """Return a queue to which messages may go; None if there is none (any more)."""
        return self._context.destination(self.uid, uid)

    def wake(self) -> None:
        """Have this lead look at what is ready now."""
        tell(self._ref, GoOn())

    def fail(self, error: DamagedEntry) -> None:
        """Have the queue's actor handle an error that happened outside of it."""
        tell(self._ref, error)

    def record(self, location: Location) -> memoryview:
        """Return a stored message."""
        return read_record(self._log, location)

    # What actors ask

    def release(self, node: int, sequences: Sequence[int]) -> None:
        """Note that consumers of `node` settled these messages; the log says so later."""
        if self._may_read_ahead:
            self._read_ahead.settled(node, len(sequences))
        self.chores.do(self.messages.release, sequences)

    def serve(self, node: int, said: protocol.ToLeader) -> None:
        """Do what the queue's actor on `node` asks."""
        match said:
            case protocol.Written():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                if consumer is not None and consumer.attachment == said.attachment:
                    self.dispatcher.written(consumer, said.count, said.size_bytes)
            case protocol.Release():
                self.release(node, said.sequences)
            case protocol.Back():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                if consumer is not None:
                    back = partial(self._give_back, consumer, delivered=said.delivered)
                    self.chores.do(back, said.sequences)
            case protocol.Seen():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                if consumer is not None:
                    consumer.seen = {*said.sequences, *(consumer.seen or ())}
            case protocol.Reject():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                if consumer is not None:
                    self.chores.do(partial(self.settler.reject, consumer), said.sequences)
            case protocol.Rejected():
                self.chores.do(self.settler.reject_ready, said.sequences)
            case protocol.Annotate():
                self.chores.do(partial(self._annotate, node, said), said.sequences)
            case protocol.Claim():
                self._claims.setdefault((node, said.consumer), []).extend(said.sequences)
            case protocol.Adjust():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                if consumer is not None:
                    consumer.prefetch, consumer.paused = said.prefetch, said.paused
                    consumer.reads_ahead = False  # its channel shares out what it gets
            case protocol.Ahead():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                if consumer is not None:
                    consumer.reads_ahead = node != self._context.node
                    self._may_read_ahead |= consumer.reads_ahead
            case protocol.Detach():
                self._claims.pop((node, said.consumer), None)
                self._remove(self.dispatcher.consumers.get((node, said.consumer)))
            case protocol.Cancel():
                consumer = self.dispatcher.consumers.get((node, said.consumer))
                was_active = self.dispatcher.active
                if consumer is not None:
                    self.dispatcher.stop(consumer)
                # A client that cancelled the last consumer must not find the queue any more, and
                # another one must find the messages.
                done = partial(self._outlet.reply, node, said.request, protocol.Done())
                self._deliverer.once_back(
                    partial(self.lifetime.consumer_left, was_active, lambda _: done())
                )
            case protocol.Attach():
                self.lifetime.used_ms = self.messages.now_ms = self._log.now_ms()
                self._attach(node, said)
            case protocol.Get():
                self._freshen()
                holder = self._holder((node, said.consumer), no_ack=said.no_ack)
                take = partial(self._take, holder, said.request)
                self._returns.then(partial(self._deliverer.once_back, take))
            case protocol.Known():
                known = set(said.consumers)
                for key in [k for k in self._claims if k[0] == node and k[1] not in known]:
                    del self._claims[key]
                for consumer in [c for c in self.dispatcher.consumers.values() if c.key[0] == node]:
                    if consumer.key[1] not in known:
                        self._remove(consumer)
            case protocol.Unseen() if said.term == self.follows:
                self.messages.believe(said.unseen_from)
            case protocol.Count():
                self._freshen()
                self._dispatch_first()
                self._returns.then(partial(self._count, node, said))
            case protocol.Purge():
                self._freshen()
                self._dispatch_first()
                purge = partial(self._purge, node, said.request)
                self._returns.then(partial(self._deliverer.once_back, purge))

    def _freshen(self) -> None:
        """Note that the queue is used, and let nothing be seen that has expired."""
        now_ms = self.lifetime.used_ms = self.messages.now_ms = self._log.now_ms()
        if self.messages.has_lives and not self.messages.is_behind:
            self.messages.look(now_ms)
            self.settler.end(self.messages.alarms(now_ms), "expired")

    def _attach(self, node: int, said: protocol.Attach) -> None:
        key = node, said.consumer
        known = self.dispatcher.consumers.get(key)
        if known is not None:
            self.dispatcher.remove(known)
        claims = [*self._claims.pop(key, ()), *said.held]
        refuses_exclusive = self.dispatcher.active or self._features.single_active
        if said.takes_turns and (
            self.dispatcher.has_exclusive() or (said.exclusive and refuses_exclusive)
        ):
            if known is not None:
                self.chores.do(partial(self.messages.give_back, known), list(known.held))
            self._outlet.reply(node, said.request, protocol.InUse())
            return
        consumer = Consumer(
            key,
            prefetch=said.prefetch,
            no_ack=said.no_ack,
            exclusive=said.exclusive,
            priority=said.priority,
            attachment=said.request,
            activated=said.activated,
            timeout_ms=said.timeout_ms,
            default_timeout_ms=said.default_timeout_ms,
        )
        if isinstance(said, protocol.Select) and said.takes_turns:
            wants, selections = self._context.selector(said.selector), self.messages.selections
            consumer.selection = selections.join(said.selector, wants, self._log.read)
        self._timeouts.came(consumer, self.messages.now_ms)
        self.dispatcher.add(consumer, takes_turns=said.takes_turns)
        self.chores.do(partial(self.messages.claim, consumer), claims)
        if known is not None:  # what its channel does not have any more
            self.chores.do(partial(self.messages.give_back, known), list(known.held))
        done = partial(self._outlet.reply, node, said.request, protocol.Done())
        if self.messages.ready and self.messages.wants_mark():
            # A client may expect what is there to follow consume-ok at once.
            self._deliverer.move_mark(done)
        else:
            done()

    def _count(self, node: int, said: protocol.Count) -> None:
        ready = self.messages.ready + self._read_ahead.count
        if isinstance(said, protocol.CountMatches):
            consumer = self.dispatcher.consumers.get((node, said.consumer))
            if consumer is not None and consumer.selection is not None:
                if not self._state.is_paused and (
                    consumer.selection.is_searching or self._deliverer.marking
                ):
                    self._deliverer.gets.append(partial(self._count, node, said))
                    return
                ready = sum(map(self.messages.is_ready, consumer.selection.matches))
        counts = protocol.QueueCounts(ready, self.unacked, self.dispatcher.active)
        self._outlet.reply(node, said.request, counts)

    def _holder(self, key: ConsumerKey, *, no_ack: bool) -> Consumer:
        """Return who holds what a channel takes by basic.get."""
        holder = self.dispatcher.consumers.get(key)
        if holder is None:
            holder = Consumer(key, prefetch=0, no_ack=no_ack, exclusive=False)
            self.dispatcher.add(holder, takes_turns=False)
        return holder

    def _take(self, holder: Consumer, request: int) -> None:
        key, no_ack = holder.key, holder.no_ack
        if self.dispatcher.consumers.get(key) is not holder:
            return  # its channel has gone, or asks anew, while this waited
        if self.is_busy:
            self._deliverer.gets.append(partial(self._take, holder, request))
            return
        self._dispatch_first()
        delivery = None if self._state.is_paused else self.messages.take(holder)
        if delivery is not None:
            self.dispatcher.written(holder, 1, delivery.location.size)
            (record,) = self._deliverer.records((delivery,))
            if no_ack:  # behind the reading: a log may forget at once what is settled
                self.settler.drop((delivery.sequence,))
            ready = self.messages.ready
            got = protocol.Got(delivery.sequence, delivery.redelivered, record, ready)
            self._outlet.reply(key[0], request, got)
        elif self.messages.ready and not self._state.is_paused:
            self._deliverer.move_mark(partial(self._take, holder, request))
        else:
            self._outlet.reply(key[0], request, protocol.Empty())

    def _purge(self, node: int, request: int) -> None:
        reply = partial(self._outlet.reply, node, request)
        self.settler.purge(self.chores, lambda count: reply(protocol.Purged(count)))

    def _annotate(self, node: int, said: protocol.Annotate, sequences: Iterable[int]) -> None:
        consumer = self.dispatcher.consumers.get((node, said.consumer))
        offset = said.count_offset if self._features.counts_returns else None
        if consumer is not None:
            held = [sequence for sequence in sequences if sequence in consumer.held]
            self._annotations.add(self._state, held, said.headers, offset)

    def _remove(self, consumer: Consumer | None) -> None:
        if consumer is not None:
            was_active = self.dispatcher.active
            self.dispatcher.remove(consumer)
            back = partial(self._give_back, consumer, delivered=True, failed=True)
            held, seen = list(consumer.held), consumer.seen
            if seen is None:
                # Any of them may have been seen, but not all: the last ones count as no return.
                count = len(held) - consumer.beyond
                self.chores.do(back, held[:count])
                self.chores.do(partial(self.messages.give_back, consumer), held[count:])
            else:
                unseen = partial(self.messages.give_back, consumer, delivered=False)
                self.chores.do(unseen, [s for s in held if s not in seen])
                self.chores.do(back, [s for s in held if s in seen])
            self.lifetime.consumer_left(was_active)

    def forget_node(self, node: int) -> None:
        """Take out the consumers of a node that is not there any more."""
        for key in [key for key in self._claims if key[0] == node]:
            del self._claims[key]
        with self.lifetime.in_doubt():
            for consumer in [c for c in self.dispatcher.consumers.values() if c.key[0] == node]:
                self._remove(consumer)
        self.messages.lose_node(node)
