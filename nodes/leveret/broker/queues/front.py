"""How the connections of one node use a queue: what they ask of its leader, and what comes of it.

A consumer's attachment is the request that registered it last.  What belongs to an earlier one is
void: the leader learns from the next one what the consumer holds, and hands the rest out again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from leveret.actors import Ref, tell
from leveret.consensus import Durability

from . import protocol
from .leader.read_ahead import Kept
from .messages import (
    Attach,
    Cancel,
    ConsumerCancelled,
    ConsumerFailed,
    ConsumerTimedOut,
    Count,
    Deliver,
    Detach,
    ExclusiveUse,
    Get,
    LeaderChanged,
    LocalConsumer,
    Purge,
    QueueFailed,
    QueueGone,
)
from .replicated.ranges import parts_of
from .seams import Desk, QueueContext, QueueLog

LeaderRequest = Attach | Cancel | Get | Count | Purge


class Front:
    """See the module; it is a part of the queue's actor."""

    def __init__(
        self,
        uid: int,
        *,
        log: QueueLog,
        context: QueueContext,
        desk: Desk,
        ref: Ref[Detach],
        to_leader: Callable[[protocol.ToLeader], None],
    ) -> None:
        """Serve the connections of this node; `ref` is the queue's actor."""
        self._uid = uid
        self._node = context.node
        self._context = context
        self._log = log
        self._desk = desk
        self._ref = ref
        self._to_leader = to_leader
        self.durability = Durability.SYNCED
        """As the queue's features say."""
        self._consumers = desk.consumers
        self._attachments: dict[int, int] = {}
        """Consumers that are attached, or about to be: by which request."""
        self._pending: dict[int, LeaderRequest] = {}
        """Requests that the leader has not answered, by their number."""
        self._asked: dict[int, int] = {}
        """Those among them that somebody waits for and that are about a consumer, by consumer.
        A channel asks one thing at a time, so there is one."""
        self.kept: dict[int, Kept] = {}
        """What waits here for consumers that read ahead."""
        self._reattaching = Counter[int]()
        """How often each consumer's channel was asked to attach it again, and hasn't answered."""
        self._claimed: set[int] = set()
        """Those among them whose messages the leader knows all the same."""

    @property
    def is_reattaching(self) -> bool:
        """Whether the leader has yet to hear what some consumer holds."""
        return not self._reattaching.keys() <= self._claimed

    def request(self, request: LeaderRequest) -> None:
        """Ask the leader; also again, should there be another one before it answers."""
        if isinstance(request, Count | Purge):
            self._send_request(request)
            return
        number = request.consumer.number
        if isinstance(request, Attach) and request.again:
            if self._reattaching[number] > 1:
                # The next answer wouldn't mention what is delivered to this attachment.
                self._reattaching[number] -= 1
                return
            self._reattaching.pop(number, None)
            asked = self._pending.pop(self._asked.get(number, 0), None)
            if isinstance(asked, Attach):
                asked.goes_on_as(request)
                request, asked = asked, None
            self._send_request(request)
            if asked is not None:  # behind it, under a new number: an old answer is void
                self._send_request(asked)
            return
        self._send_request(request)

    def _send_request(self, request: LeaderRequest) -> None:
        self._desk.requests = number = self._desk.requests + 1
        self._pending[number] = request
        if not isinstance(request, Count | Purge):
            consumer = request.consumer
            if isinstance(request, Attach):
                self._attachments[consumer.number] = number
                if consumer.reads_ahead and self._log.leader != self._node:
                    self.kept[consumer.number] = Kept(consumer.prefetch, request.held)
            if not (isinstance(request, Attach) and request.again):
                self._asked[consumer.number] = number
            self._consumers[consumer.number] = consumer
        if isinstance(request, Cancel):
            request.consumer.takes_turns = False
        for said in _told_of(request, number):
            self._to_leader(said)

    def attach_again(self) -> None:
        """Tell a new leader (or one that lost sight of us) all that it must know.

        What is about a consumer follows when its channel has attached it again.
        """
        self._attachments.clear()
        self._claimed.clear()
        self._settle_consumed()
        for number in self.kept:
            self.return_kept(number)
        self.kept.clear()
        waiting, self._pending = self._pending, {}
        for number, request in waiting.items():
            if isinstance(request, Count | Purge):
                if not request.is_withdrawn:
                    self._pending[number] = request
            elif self._asked.get(request.consumer.number) == number:
                self._pending[number] = request
        if self._log.leader is None:
            return
        # Whom it still knows of those that are gone since, it must not wait for.
        self._to_leader(protocol.Known(list(self._consumers)))
        for consumer in self._consumers.values():
            if tell(consumer.connection, LeaderChanged(self._uid, consumer)):
                self._reattaching[consumer.number] += 1
        for number, request in list(self._pending.items()):
            if isinstance(request, Count | Purge):
                del self._pending[number]
                self._send_request(request)

    def _settle_consumed(self) -> None:
        """Settle what was delivered without acknowledgements, in case its leader has failed."""
        consumed, self._desk.consumed = self._desk.consumed, None
        if consumed:
            state = self._log.state(self._uid)
            self._desk.settling += (
                one for one in consumed if state is None or one >= state.next or state.lives(one)
            )

    def claim_for_overdue(self) -> None:
        """Tell the leader what consumers hold whose connections are stuck.

        They get no new messages until their channels attach them.
        """
        for number in sorted(self._reattaching.keys() - self._claimed):
            self._claimed.add(number)
            consumer = self._consumers[number]
            held = consumer.held()
            for message in consumer.connection.waiting():
                if isinstance(message, Deliver) and message.consumer is consumer:
                    held += message.sequences
            if held and consumer.stream is None and not consumer.no_ack:
                *first, last = parts_of(held)
                for part in first:
                    self._to_leader(protocol.Claim(number, part))
                timeouts = consumer.timeout_ms, consumer.default_timeout_ms
                holder = protocol.Attach(0, number, False, 0, False, False, 0, 0, *timeouts, last)
                self._to_leader(holder)

    def forget(self, number: int) -> None:
        """Forget a consumer with what was asked for it."""
        self._consumers.pop(number, None)
        self._attachments.pop(number, None)
        self._reattaching.pop(number, None)
        self.kept.pop(number, None)
        asked = self._pending.pop(self._asked.pop(number, 0), None)
        if asked is not None:
            asked.fail(QueueGone())

    def dismiss(self, failure: QueueFailed | None) -> None:
        """Let go of all who have to do with the queue: its leader failed, or it is deleted."""
        for request in self._pending.values():
            if isinstance(request, Cancel):
                request.reply(None)
            else:
                request.fail(failure or QueueGone())
        self._pending.clear()
        self._asked.clear()
        self._attachments.clear()
        self._reattaching.clear()
        self.kept.clear()
        for consumer in self._consumers.values():
            news = (
                ConsumerCancelled(self._uid, consumer)
                if failure is None
                else ConsumerFailed(self._uid, consumer, failure)
            )
            tell(consumer.connection, news)
        self._consumers.clear()

    def answered(self, number: int, answer: protocol.Answer | protocol.ToConsumer) -> None:
        """Take the leader's answer to request `number`, or its news for an attachment."""
        if isinstance(answer, protocol.ToConsumer):
            consumer = self._attached(number)
            if consumer is not None:
                self._hears(consumer, answer)
            return
        request = self._pending.get(number)
        if request is None:
            return  # answered by an earlier leader already, or not wanted any more
        if isinstance(request, Get) and isinstance(answer, protocol.Got):
            holder = request.consumer
            if holder.no_ack:
                self._note_consumed((answer.sequence,))
            elif holder.number in self._reattaching:
                return  # the next leader wouldn't hear of this message, so it is asked instead
            else:
                holder.got = answer.sequence
        del self._pending[number]
        if (
            not isinstance(request, Count | Purge)
            and self._asked.get(request.consumer.number) == number
        ):
            del self._asked[request.consumer.number]
        match request, answer:
            case ((Attach() | Cancel()), protocol.Done()):
                request.reply(None)
            case Attach(), protocol.Following():
                stream = request.consumer.stream
                assert stream is not None
                stream.began(answer.position)
                request.reply(None)
            case Attach(), protocol.InUse():
                self.forget(request.consumer.number)
                request.fail(ExclusiveUse())
                if request.again:
                    # Another one was quicker with the new leader.
                    tell(
                        request.consumer.connection,
                        ConsumerCancelled(self._uid, request.consumer),
                    )
            case Get(), protocol.Empty():
                request.reply(None)
            case Get(), protocol.Got():
                request.reply(answer)
            case Count(), protocol.QueueCounts():
                request.reply(answer)
            case Purge(), protocol.Purged():
                request.reply(answer.count)

    def _hears(self, consumer: LocalConsumer, news: protocol.ToConsumer) -> None:
        """Do what the leader wants of a consumer by itself."""
        match news:
            case protocol.Active():
                consumer.activated = news.activated
            case protocol.TimedOut():
                consumer.takes_turns = False
                late = ConsumerTimedOut(self._uid, consumer, news.sequences)
                tell(consumer.connection, late)
            case protocol.Recall():
                self.return_kept(consumer.number)

    def _attached(self, attachment: int) -> LocalConsumer | None:
        """Return the consumer with this attachment, if that is its last one."""
        for number, attached in self._attachments.items():
            if attached == attachment:
                return self._consumers[number]
        return None

    def hand_on(self, said: protocol.Deliver) -> None:
        """Give a consumer what the leader handed to it, as far as its client has room."""
        # By an earlier attachment it is void: the leader learns from the next one what this
        # consumer holds, and hands the rest out again. But what needs no acknowledgement is
        # settled already.
        number, attachment = said.consumer, said.attachment
        consumer = self._consumers.get(number)
        if consumer is not None and (
            consumer.no_ack or self._attachments.get(number) == attachment
        ):
            if consumer.no_ack:
                self._note_consumed(said.sequences)
            message = Deliver(
                self._uid,
                consumer,
                attachment,
                said.sequences,
                said.redelivered,
                said.records,
                # Either the queue or the consumer can opt out of the wait for the disk.
                consumer.durability if self.durability.waits_for_sync else self.durability,
            )
            kept = self.kept.get(number)
            if kept is None:
                self._show(message)
            else:
                kept.add(message)
                self.show_next(number)

    def _note_consumed(self, sequences: Sequence[int]) -> None:
        if self._log.is_durable and not self._log.is_leader:
            self._desk.note_consumed(sequences)

    def _show(self, message: Deliver) -> None:
        consumer = message.consumer
        if self._context.is_draining and not consumer.no_ack:
            return  # it returns to the queue unseen, when the connection closes
        if not tell(consumer.connection, message):
            # It has ended in a crash, without a word. By the mailbox: the lead may be in the
            # middle of handing out.
            self._attachments.pop(consumer.number, None)
            tell(self._ref, Detach(consumer))

    def show_next(self, number: int, settled: Sequence[int] = ()) -> None:
        """Let a consumer that reads ahead have what there is room for, if there is one."""
        kept = self.kept.get(number)
        if kept is not None:
            kept.settled(settled)
            for message in kept.to_show():
                self._show(message)

    def return_kept(self, number: int) -> None:
        """Give the leader back what a consumer was sent ahead and did not see."""
        kept = self.kept.get(number)
        for message in () if kept is None else kept.take_back():
            self._to_leader(protocol.Back(number, message.sequences, False))
            size_bytes = sum(map(len, message.records))
            count = len(message.sequences)
            self._to_leader(protocol.Written(number, message.attachment, count, size_bytes))


def _told_of(request: LeaderRequest, number: int) -> Iterator[protocol.ToLeader]:
    """Yield what the leader is told for `request`, under this number, in order."""
    match request:
        case Attach() if request.consumer.stream is not None:
            consumer = request.consumer
            wanted = request.consumer.stream.filter
            if wanted is not None:
                # A message of its own: a node of before filters passes over it, and its
                # consumers get what they would filter out themselves.
                yield protocol.Filter(consumer.number, *wanted)
            yield protocol.Follow(
                number,
                consumer.number,
                consumer.takes_turns,
                consumer.prefetch,
                request.start,
                request.held,
            )
        case Attach():
            consumer = request.consumer
            fields = (
                number,
                consumer.number,
                consumer.takes_turns,
                consumer.prefetch,
                consumer.no_ack,
                consumer.exclusive,
                consumer.priority,
                consumer.activated,
                consumer.timeout_ms,
                consumer.default_timeout_ms,
            )
            if consumer.selector is not None:
                # No `Claim`: a leader that ignores `Select` would wait for the consumer forever.
                yield protocol.Select(*fields, request.held, consumer.selector)
                return
            *first, last = parts_of(request.held)
            for part in first:
                yield protocol.Claim(consumer.number, part)
            yield protocol.Attach(*fields, last)
            if consumer.reads_ahead:
                # As with filters: a node of before this sends no more than the prefetch.
                yield protocol.Ahead(consumer.number)
        case Cancel():
            yield protocol.Cancel(number, request.consumer.number)
        case Get():
            yield protocol.Get(number, request.consumer.number, request.consumer.no_ack)
        case Count() if request.matching is not None and request.matching.selector is not None:
            yield protocol.CountMatches(number, request.matching.number)
        case Count():
            yield protocol.Count(number)
        case Purge():
            yield protocol.Purge(number)
