"""What a channel's client holds, what it says of that, and when the queues hear of it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby, takewhile
from operator import attrgetter
from typing import Final

from leveret.amqp import errors
from leveret.broker.clients.counters import ChannelCounts
from leveret.broker.publishing.run import Origin
from leveret.broker.queues.messages import Credit, Detach, GiveBack, LocalConsumer, Reject, Settle
from leveret.broker.stream_arguments import not_supported
from leveret.broker.tracing.archive import Kind

from .entries import ConsumerEntry
from .seams import Connection
from .sharing import Sharing
from .telling import tell_queue
from .transaction import End, Settlement, Transaction
from .unacked import Unacked, UnackedMessages

UNLIMITED: Final = 4_000
"""What a prefetch without a limit counts as, where leaders are told of settlements."""

_source_of, _sequence_of = attrgetter("uid", "consumer"), attrgetter("sequence")


class Settling:
    """See the module."""

    def __init__(
        self,
        connection: Connection,
        channel: int,
        consumers: Mapping[str, ConsumerEntry],
        transaction: Transaction,
        *,
        counts: ChannelCounts,
    ) -> None:
        """consumers: the channel's, by tag."""
        self._connection = connection
        self._channel = channel
        self._consumers = consumers
        self._transaction = transaction
        self._counters = connection.services.counters
        self._counts = counts
        self._recorder = connection.services.directory.recorder
        session = connection.session
        self.client = Origin(session.vhost, session.name, channel, session.user)
        """Who gets and settles messages, for traces."""
        self.unacked = UnackedMessages()
        self.sharing: Sharing | None = None
        """How consumers share the limit of unacknowledged messages; None: there is none."""
        self.leaving: dict[LocalConsumer, int] = {}
        """Consumers that are cancelled, but hold messages; with their queues."""
        self._to_settle: dict[int, list[int]] = {}
        self._read: dict[LocalConsumer, tuple[int, list[int]]] = {}
        """What is acknowledged of streams, which are not told yet, with its queue."""
        self._settled_late = 0
        """Messages of which the consumer's leader may not have heard yet that they are settled."""

    def unsettled(self) -> Iterator[Unacked]:
        """Yield what the queues have not been told of yet, settled in a transaction or not."""
        yield from self.unacked.values()
        for _, unacked in self._transaction.settled():
            yield unacked

    # What the client says

    def take(self, tag: int, end: End, *, multiple: bool) -> None:
        """Take what the client says of deliveries, or keep it until the commit.

        Raises:
            AmqpError: 406, there are no such deliveries; 540, streams do not do that.
        """
        if not self._transaction.is_selected:
            taken = self.unacked.take(tag, multiple=multiple)
            if end != "ack":
                self._check_end(end, taken)
            self._bring_to(end, taken)
            return
        tags = [tag]
        if multiple:
            tags = list(takewhile(lambda one: not tag or one <= tag, self.unacked))
        taken = self.unacked.take(tag, multiple=multiple)
        self._check_end(end, taken)
        self._transaction.settlements.append(Settlement(end, dict(zip(tags, taken, strict=True))))

    def take_confirmed(self, tags: Collection[int]) -> list[Unacked]:
        """Acknowledge deliveries; the caller tells the queues, except for streams.

        Raises:
            AmqpError: 406, there is no such delivery.
        """
        self.settle_now()
        if unknown := [tag for tag in tags if tag not in self.unacked]:
            raise errors.precondition_failed(f"unknown delivery tag {unknown[0]}")
        taken = [self.unacked.pop(tag) for tag in tags]
        self._bring_to("ack", taken)
        settled, self._to_settle = self._to_settle, {}
        for uid, sequences in settled.items():
            self._counters.settled += len(sequences)
            if uid not in self._recorder.quiet:
                self._recorder.settled(uid, self.client, "acknowledged", sequences)
        return taken

    def recover(self) -> None:
        """Give all back that the client holds.

        Raises:
            AmqpError: 540, it holds something of a stream.
        """
        self._refuse_streams("basic.recover", self.unacked.values())
        self._bring_to("requeue", self.unacked.take_all())

    def commit(self) -> None:
        """Settle what the transaction settles.

        Raises:
            AmqpError: nothing is settled. 406, a queue refused a publish of the transaction.
        """
        self._transaction.check()
        if self._transaction.is_partial:
            raise errors.precondition_failed("partial tx completion")
        settlements, self._transaction.settlements = self._transaction.settlements, []
        for end, messages in settlements:
            self._bring_to(end, messages.values())

    def roll_back(self) -> None:
        """Take what the transaction settles as not settled."""
        if self._transaction.settlements:
            # Settling up to a tag goes by the order of tags.
            self.unacked = UnackedMessages(
                sorted([*self.unacked.items(), *self._transaction.settled()])
            )

    def limit(self, count: int) -> None:
        """Let the client hold so many messages; 0: as many as its consumers' prefetches allow."""
        if count:
            self.sharing = Sharing(
                self._connection, self._channel, self._consumers, count, self.unsettled()
            )
        elif self.sharing is not None:
            self.sharing.lift()
            self.sharing = None

    def _check_end(self, end: End, taken: Iterable[Unacked]) -> None:
        """Refuse what streams do not do: they take nothing back, and bury nothing.

        Raises:
            AmqpError: 540.
        """
        if end != "ack":
            self._refuse_streams("basic.nack and basic.reject", taken)

    def _refuse_streams(self, what: str, taken: Iterable[Unacked]) -> None:
        for unacked in taken:
            if unacked.consumer.stream is not None:
                queue = self._connection.services.catalog.model.queue_by_uid(unacked.uid)
                if queue is not None:
                    raise not_supported(what, queue)

    def _bring_to(self, end: End, taken: Collection[Unacked]) -> None:
        if self.sharing is not None:
            for unacked in taken:
                self.sharing.settled(unacked)
        if end == "ack":
            self._counters.acknowledged += len(taken)
            self._counts.acknowledged += len(taken)
            queues = self._counters.queues
            for (uid, consumer), alike in groupby(taken, _source_of):
                sequences = list(map(_sequence_of, alike))
                queues[uid].acknowledged += len(sequences)
                if consumer.stream is None:
                    self._to_settle.setdefault(uid, []).extend(sequences)
                else:
                    self._read.setdefault(consumer, (uid, []))[1].extend(sequences)
            return
        by_consumer: dict[LocalConsumer, tuple[int, list[int]]] = {}
        for unacked in taken:
            by_consumer.setdefault(unacked.consumer, (unacked.uid, []))[1].append(unacked.sequence)
        for consumer, (uid, sequences) in by_consumer.items():
            if uid not in self._recorder.quiet:
                kind: Kind = "requeued" if end == "requeue" else "rejected"
                self._recorder.settled(uid, self.client, kind, sequences)
            if end == "requeue":
                tell_queue(self._connection, uid, GiveBack(consumer, sequences, delivered=True))
            else:
                self._counters.settled += len(sequences)
                tell_queue(self._connection, uid, Reject(consumer, sequences))

    # What the queues hear

    def settled(self, uid: int, sequences: Iterable[int]) -> None:
        """Settle what is written to a consumer that acknowledges nothing."""
        self._to_settle.setdefault(uid, []).extend(sequences)

    def settle_now(self) -> None:
        """Tell the queues what was settled since the last time."""
        if self.sharing is not None:
            # First, or their leaders give the next messages to whoever had the last ones.
            self.sharing.tell_changes()
        to_settle, self._to_settle = self._to_settle, {}
        for uid, sequences in to_settle.items():
            self._counters.settled += len(sequences)
            if uid not in self._recorder.quiet:
                self._recorder.settled(uid, self.client, "acknowledged", sequences)
            is_urgent = self._is_short(uid, len(sequences))
            tell_queue(self._connection, uid, Settle(sequences, is_urgent=is_urgent))
        if self._read:
            read, self._read = self._read, {}
            for consumer, (uid, sequences) in read.items():
                self._counters.settled += len(sequences)
                tell_queue(self._connection, uid, Credit(consumer, sequences))
        if self.leaving:
            self._detach_leaving()

    def _is_short(self, uid: int, settled: int) -> bool:
        """Whether a queue's leader must hear at once that so many were settled, to send others.

        Not while there is room for three quarters of the prefetch: that spares them a wake-up for
        each message where messages come one by one.
        """
        if len(self._consumers) == 1:
            (entry,) = self._consumers.values()
            if entry.uid != uid:  # of basic.get: its leader may be another
                return True
            spare = (entry.consumer.prefetch or UNLIMITED) // 4
            late = self._settled_late + settled
            if late + len(self.unacked) <= spare:
                self._settled_late = late
                return False
        self._settled_late = 0
        return True

    def leave(self, consumer: LocalConsumer, uid: int) -> None:
        """Detach a consumer of queue `uid` as soon as the client holds nothing of it."""
        if self.sharing is not None:
            self.sharing.leave(consumer)
        self.leaving[consumer] = uid
        self._detach_leaving()

    def _detach_leaving(self) -> None:
        """Let go of cancelled consumers that hold nothing any more."""
        holding = {unacked.consumer for unacked in self.unsettled()}
        for consumer in [c for c in self.leaving if c not in holding]:
            tell_queue(self._connection, self.leaving.pop(consumer), Detach(consumer))

    def return_all(self, consumers: Mapping[LocalConsumer, int], *, is_known: bool) -> None:
        """Detach all consumers with what the client holds; `consumers` are with their queues.

        is_known: what it holds is what is known here; a crash may have left less.
        """
        held: dict[LocalConsumer, list[int]] = {}
        for unacked in self.unsettled():
            held.setdefault(unacked.consumer, []).append(unacked.sequence)
        for consumer, uid in {**self.leaving, **consumers}.items():
            if consumer in held and uid not in self._recorder.quiet:
                self._recorder.settled(uid, self.client, "returned", held[consumer])
            seen = held.get(consumer, ()) if is_known else None
            tell_queue(self._connection, uid, Detach(consumer, seen))
        self.leaving.clear()
        self.unacked.clear()
