"""A channel's consumers, and what is written to the client of their messages."""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakMethod

from leveret.amqp.delivery import Record, header_with_long
from leveret.broker.queues.messages import Adjust, Attach, Credit, GiveBack, LocalConsumer, unseen
from leveret.broker.stream_arguments import OFFSET

from .entries import ConsumerEntry
from .telling import tell_of_consumer, tell_queue, trace
from .unacked import NOWHERE, Unacked

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.clients.counters import ChannelCounts
    from leveret.broker.queues.messages import ConsumerTimedOut, Deliver, StreamPosition
    from leveret.broker.queues.protocol import Got
    from leveret.broker.replies import Replies, ReplyConsumer

    from .seams import Connection, Encoder
    from .settling import Settling


class Consuming:
    """See the module."""

    def __init__(
        self,
        connection: Connection,
        channel: int,
        consumers: dict[str, ConsumerEntry],
        settling: Settling,
        *,
        counts: ChannelCounts,
    ) -> None:
        """consumers: the channel's, by tag."""
        self._connection = connection
        self._channel = channel
        self._consumers = consumers
        self._settling = settling
        self._counters = connection.services.counters
        self._counts = counts
        self._recorder = connection.services.directory.recorder
        self.holders: dict[tuple[int, bool], ConsumerEntry] = {}
        """Of what basic.get took, by queue and whether it is not acknowledged."""
        self.replies: ReplyConsumer | None = None
        """The consumer of direct reply-to."""
        self._reply_encoder: Encoder | None = None
        self._tag = 0

    # Consumers

    def ready(self, tag: str, *, via_mailbox: bool = False) -> None:
        """Let deliveries flow: the client knows of the consumer.

        via_mailbox: the calling actor receives the early deliveries again, so it can pace them.
        """
        entry = self._consumers.get(tag)
        if entry is None:  # its queue was deleted while consume-ok was on the way
            self._connection.on_cancel(self._channel, tag)
            return
        entry.is_ready = True
        tell_of_consumer(self._connection, self._channel, "consumer.created", entry)
        early, entry.early = entry.early, []
        if via_mailbox:
            for message in reversed(early):
                self._connection.ref.put_back(message)
        else:
            for message in early:
                self.deliver(message)
        self.take_turns()

    def leader_changed(self, uid: int, consumer: LocalConsumer) -> None:
        """Attach a consumer at its queue's new leader, with what it holds here."""
        settling = self._settling
        # Otherwise the leader would take these messages for ones that nobody has.
        self.take_turns()
        settling.settle_now()
        if self._entry(uid, consumer) is None and consumer not in settling.leaving:
            return  # its `Detach` is on the way
        tell_queue(self._connection, uid, Attach(consumer, self.held_by(consumer), again=True))
        if settling.sharing is not None and settling.sharing.is_closed(consumer):
            tell_queue(self._connection, uid, Adjust(consumer, paused=True))

    def held_by(self, consumer: LocalConsumer) -> list[int]:
        """Return the messages that the client has of a consumer, or is about to get."""
        held = [
            unacked.sequence
            for unacked in self._settling.unsettled()
            if unacked.consumer is consumer and unacked.uid != NOWHERE
        ]
        entry = self._consumers.get(consumer.tag or "")
        if entry is not None and entry.consumer is consumer:
            held += [sequence for message in entry.early for sequence in message.sequences]
        return held if consumer.got is None else [*held, consumer.got]

    def forget(self, tag: str) -> None:
        """Take a consumer out; what the client holds of it can still be settled."""
        entry = self._consumers.pop(tag, None)
        if entry is not None:
            if entry.is_ready:
                tell_of_consumer(self._connection, self._channel, "consumer.deleted", entry)
            for message in entry.early:
                self._refuse(message)
            self._settling.leave(entry.consumer, entry.uid)

    def consume_replies(self, consumer: ReplyConsumer) -> None:
        """Make `consumer` the channel's consumer of direct reply-to."""
        self.replies = consumer
        self._reply_encoder = self._connection.encoder_of(self._channel, consumer.tag)

    def forget_replies(self) -> None:
        """Take the consumer of direct reply-to out, if there is one."""
        if self.replies is not None:
            self._connection.services.directory.replies.forget(self.replies)
            self.replies = None

    def cancelled(self, uid: int, consumer: LocalConsumer) -> bool:
        """Take out a consumer that its queue does not serve any more.

        Return whether the client knows of it, and is to hear that.
        """
        entry = self._entry(uid, consumer)
        if entry is None:
            return False
        if consumer.tag is None:
            del self.holders[uid, consumer.no_ack]
            return False
        self.forget(consumer.tag)
        return entry.is_ready

    def timed_out(self, message: ConsumerTimedOut) -> None:
        """Take from a consumer the messages that it held for too long.

        The client may settle them as if they were its own; that means nothing any more.
        """
        self._recorder.settled(message.uid, self._settling.client, "timed_out", message.sequences)
        lost = set(message.sequences)
        for unacked in self._settling.unsettled():
            if unacked.consumer is message.consumer and unacked.sequence in lost:
                unacked.uid = NOWHERE

    def has(self, uid: int, consumer: LocalConsumer) -> bool:
        """Say whether a consumer, or a holder of what basic.get took, is still the channel's."""
        return self._entry(uid, consumer) is not None

    def _entry(self, uid: int, consumer: LocalConsumer) -> ConsumerEntry | None:
        """Return the channel's entry of `consumer`, if it still has one."""
        if consumer.tag is None:
            entry = self.holders.get((uid, consumer.no_ack))
        else:
            entry = self._consumers.get(consumer.tag)
        return entry if entry is not None and entry.consumer is consumer else None

    def close(self, *, has_crashed: bool) -> None:
        """Take all consumers out, and return what the client holds."""
        self.forget_replies()
        entries = (*self._consumers.values(), *self.holders.values())
        self._settling.return_all(
            {entry.consumer: entry.uid for entry in entries}, is_known=not has_crashed
        )
        for entry in self._consumers.values():
            if entry.is_ready:
                tell_of_consumer(self._connection, self._channel, "consumer.deleted", entry)
        self._consumers.clear()
        self.holders.clear()

    # Deliveries

    def deliver(self, message: Deliver) -> bool:
        """Write deliveries, or keep them for their consumer's turn if the channel has a limit.

        Return whether they are kept until `take_turns`.
        """
        consumer = message.consumer
        entry = self._consumers.get(consumer.tag or "")
        if entry is None or entry.consumer is not consumer:
            self._refuse(message)
        elif not entry.is_ready:
            entry.early.append(message)
        elif consumer.stream is not None:
            self._deliver_of_stream(entry, consumer.stream, message)
        elif (sharing := self._settling.sharing) and not consumer.no_ack and sharing.keeps(message):
            return True
        else:
            self._write(message, 0, len(message.sequences))
        return False

    def take_turns(self) -> None:
        """Write what was kept, in turns, as far as the channel's limit allows."""
        if self._settling.sharing is not None:
            taken, refused = self._settling.sharing.take()
            for message, start, stop in taken:
                self._write(message, start, stop)
            for message, start, _ in refused:
                self._refuse(message, start)

    def _write(self, message: Deliver, start: int, stop: int) -> None:
        """Write the messages of `message` from position `start` up to `stop`."""
        connection, consumer = self._connection, message.consumer
        entry = self._consumers[consumer.tag or ""]
        sequences, records = message.sequences[start:stop], message.records[start:stop]
        redelivered = message.redelivered[start:stop]
        out, frame_max, tag = connection.out, connection.frame_max, self._tag
        encoder, is_held, unacked = entry.encoder, not entry.auto_ack, self._settling.unacked
        assert encoder is not None
        size_bytes = 0
        for sequence, record, again in zip(sequences, records, redelivered, strict=True):
            tag += 1
            encoder.append(out, tag, again, record, frame_max)
            size_bytes += len(record)
            if is_held:
                unacked[tag] = Unacked(message.uid, sequence, consumer)
        if entry.auto_ack and not consumer.no_ack:
            self._settling.settled(message.uid, sequences)
        self._tag = tag
        self._counters.deliver(
            self._counts, message.uid, len(sequences), sum(redelivered), is_held=is_held
        )
        connection.written(message, len(sequences), size_bytes)
        if connection.services.directory.firehose.traced or message.uid not in self._recorder.quiet:
            self._trace(entry, sequences, records, redelivered)

    def _trace(
        self,
        entry: ConsumerEntry,
        sequences: Sequence[int],
        records: Sequence[bytes | memoryview],
        redelivered: Sequence[bool],
    ) -> None:
        """Report deliveries to the firehose and to the recorder."""
        uid, consumer = entry.uid, entry.consumer
        if self._connection.services.directory.firehose.traced:
            trace(self._connection, self._channel, uid, records, redelivered)
        if uid not in self._recorder.quiet:
            to, tag = self._settling.client, consumer.tag or ""
            self._recorder.delivered(
                uid, to, tag, sequences, records, redelivered, no_ack=consumer.no_ack
            )

    def _refuse(self, message: Deliver, start: int = 0) -> None:
        """Give deliveries from position `start` on back unseen."""
        for was_delivered, sequences in unseen(message, start):
            back = GiveBack(message.consumer, sequences, delivered=was_delivered)
            tell_queue(self._connection, message.uid, back)
        records = message.records[start:]
        self._connection.written(message, len(records), sum(map(len, records)))

    def _deliver_of_stream(
        self, entry: ConsumerEntry, position: StreamPosition, message: Deliver
    ) -> None:
        """Write deliveries with their offsets, but for what came before.

        The channel's own limit does not count: it would have to give some back, and others would
        overtake them.
        """
        consumer, records = message.consumer, message.records
        repeated = position.take(message)
        if repeated:
            size_bytes = sum(map(len, records[: len(repeated)]))
            self._connection.written(message, len(repeated), size_bytes)
            held = {u.sequence for u in self._settling.unsettled() if u.consumer is consumer}
            # The leader believes that it holds them; it may have acknowledged them since.
            settled = [sequence for sequence in repeated if sequence not in held]
            tell_queue(self._connection, message.uid, Credit(consumer, settled))
        self._write_of_stream(entry, message)

    def _write_of_stream(self, entry: ConsumerEntry, message: Deliver) -> None:
        connection = self._connection
        out, frame_max = connection.out, connection.frame_max
        encoder, unacked = entry.encoder, self._settling.unacked
        assert encoder is not None
        size_bytes = 0
        for sequence, octets in zip(message.sequences, message.records, strict=True):
            self._tag += 1
            record = Record(octets)
            header = header_with_long(record, OFFSET, sequence - 1)
            encoder.append_changed(out, self._tag, record, header, frame_max)
            size_bytes += len(octets)
            unacked[self._tag] = Unacked(message.uid, sequence, message.consumer)
        self._counters.deliver(self._counts, message.uid, len(message.sequences))
        connection.written(message, len(message.sequences), size_bytes)
        self._trace(entry, message.sequences, message.records, message.redelivered)

    def deliver_replies(self, message: Replies) -> None:
        """Write replies, unless their consumer is cancelled meanwhile."""
        if message.consumer is not self.replies:
            return
        encoder, frame_max = self._reply_encoder, self._connection.frame_max
        assert encoder is not None
        for record in message.records:
            self._tag += 1
            encoder.append(self._connection.out, self._tag, False, record, frame_max)
        self._counters.delivered += len(message.records)
        self._counts.delivered += len(message.records)

    # What basic.get takes

    def holder(self, uid: int, *, no_ack: bool) -> ConsumerEntry:
        """Return what holds the messages that basic.get takes from a queue."""
        entry = self.holders.get((uid, no_ack))
        if entry is None:
            consumer = LocalConsumer(
                number=self._connection.services.directory.next_consumer_number(),
                connection=self._connection.ref,
                channel=self._channel,
                tag=None,
                no_ack=no_ack,
                exclusive=False,
                prefetch=0,
                priority=0,
            )
            consumer.holding = WeakMethod(self.held_by)
            entry = self.holders[uid, no_ack] = ConsumerEntry(uid, consumer, None, 0)
        return entry

    def register_get(self, entry: ConsumerEntry, got: Got) -> int:
        """Record that the client receives a single message, and return its delivery tag."""
        self._tag += 1
        no_ack, entry.consumer.got = entry.consumer.no_ack, None
        self._counters.get(self._counts, entry.uid, redelivered=got.redelivered, no_ack=no_ack)
        if not no_ack:
            self._settling.unacked[self._tag] = Unacked(entry.uid, got.sequence, entry.consumer)
        self._trace(entry, [got.sequence], [got.record], [got.redelivered])
        return self._tag
