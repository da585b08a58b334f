"""Consumers over all incarnations of their channel: what they asked for, and what has come."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Final

from leveret.amqp import Delivery, spec
from leveret.amqp.fields import Table, Value
from leveret.client.errors import ClientError, ConsumerCancelled, is_passing

from .asked import Call
from .message import OFFSET, BaseMessage
from .outcome import Outcome
from .settlements import Life, Settlements

PREFETCH: Final = 100
"""Messages that a consumer is given ahead of its acknowledgements, by default."""
UNACKED_AHEAD_MAX: Final = 2_000
"""Messages without acknowledgement that may wait for the program before nothing more is read."""

_COMES_BACK: Final = "x-leveret-comes-back"
"""Tells Leveret that an exclusive consumer had the queue: it need not know at once whether it has
it again, and the channel does not wait for that. RabbitMQ passes over it."""
_FORMER_MAX: Final = 32


class ConsumerCore:
    """One basic.consume. `ready` holds the messages that the program has not taken yet.

    One that reads a stream goes on, after a loss of its transport, behind what the program took.

    notify: called when there is something to look at: a message, or the end.
    """

    def __init__(
        self,
        tag: str,
        queue: str,
        *,
        no_ack: bool,
        exclusive: bool,
        prefetch: int,
        arguments: Table,
    ) -> None:
        self.tag = tag
        self.key = tag.encode()
        self.queue = queue
        self.no_ack = no_ack
        self.exclusive = exclusive
        self.prefetch = prefetch
        self.arguments = arguments
        self.started: Outcome[None] = Outcome()
        self.error: ClientError | None = None
        """Why nothing more comes."""
        self.is_over = False
        self.ready: deque[BaseMessage] = deque()
        self.take: Callable[[BaseMessage], None] = self.ready.append
        """Where the deliveries go."""
        if self.reads_stream:
            self.take = self._take_of_stream
        self._next_offset: int | None = None
        """Behind the last message that came of a stream."""
        self.notify: Callable[[], None] | None = None
        self.cancelling: Call | None = None
        """Its cancel, once that has been asked for."""

    @property
    def has_begun(self) -> bool:
        """Whether the broker has ever taken it."""
        return self.started.is_done and self.started.error is None

    @property
    def wire_arguments(self) -> Table:
        """What to ask for it with."""
        if self.exclusive and self.has_begun:
            return {**self.arguments, _COMES_BACK: True}
        return self.arguments

    @property
    def reads_stream(self) -> bool:
        """Whether its queue is a stream, which takes nothing back."""
        return OFFSET in self.arguments

    def _take_of_stream(self, message: BaseMessage) -> None:
        offset = message.offset
        self._next_offset = None if offset is None else offset + 1
        self.ready.append(message)

    @property
    def is_full(self) -> bool:
        """Whether more has come than the program should be given ahead."""
        return self.no_ack and len(self.ready) > UNACKED_AHEAD_MAX

    def tell(self) -> None:
        """Wake whoever waits for a message."""
        notify = self.notify
        if notify is not None:
            self.notify = None
            notify()

    def end(self, error: ClientError | None) -> None:
        """Nothing more comes; what is `ready` may still be taken."""
        if not self.is_over:
            self.is_over = True
            self.error = error
            if error is not None:
                self.started.fail(error)
            self.tell()

    def drop(self) -> None:
        """Forget what the program has not taken: the transport has gone, it comes again."""
        if self.reads_stream:
            offset = self.ready[0].offset if self.ready else self._next_offset
            if offset is not None:
                self.arguments = {**self.arguments, OFFSET: offset}
        self.ready.clear()


class Consumers:
    """The consumers of one channel, over all its lives; `ask` asks the broker in its order.

    present: those that have not ended, by the octets of their tags.
    """

    def __init__(self, settlements: Settlements, ask: Callable[[Call], None]) -> None:
        self.present: dict[bytes, ConsumerCore] = {}
        self.qos: spec.BasicQos | None = None
        """The limit of all together."""
        self._former: dict[bytes, ConsumerCore] = {}
        """Those that were cancelled lately: something may still come for them."""
        self._deferred: list[ConsumerCore] = []
        """Those whose tag is taken until the broker has answered another consumer's cancel."""
        self._settlements = settlements
        self._ask = ask

    def add(self, consumer: ConsumerCore) -> None:
        """Begin to consume, now or when the channel is opened."""
        previous = self.present.get(consumer.key)
        if previous is not None and previous.cancelling is not None:
            self._deferred.append(consumer)
            return
        self.present[consumer.key] = consumer
        if self._settlements.is_live:
            self._begin(consumer)

    def begin(self) -> None:
        """The channel is opened anew: consume again."""
        self._former.clear()
        if self.qos is not None:
            self._ask(Call(self.qos, spec.BasicQosOk, is_own=True))
        for consumer in self.present.values():
            self._begin(consumer)

    def drop(self) -> None:
        """The transport has gone."""
        for consumer in self.present.values():
            consumer.drop()

    def end(self, error: ClientError) -> None:
        """Nothing more comes to any of them."""
        self.drop()
        for consumer in self.present.values():
            consumer.end(error)
        self.present.clear()

    def _begin(self, consumer: ConsumerCore) -> None:
        if not consumer.no_ack:
            # It holds for the consumers that come after it, so for this one.
            qos = spec.BasicQos(prefetch_count=consumer.prefetch)
            self._ask(Call(qos, spec.BasicQosOk, is_own=True))
            if self.qos is not None and self.qos.prefetch_count:
                # The one above has lifted the limit of all together.
                self._ask(Call(self.qos, spec.BasicQosOk, is_own=True))
        method = spec.BasicConsume(
            queue=consumer.queue,
            consumer_tag=consumer.tag,
            no_ack=consumer.no_ack,
            exclusive=consumer.exclusive,
            arguments=consumer.wire_arguments,
        )

        def done(call: Call) -> None:
            if call.error is None:
                consumer.started.succeed(None)
            elif isinstance(call.error, ClientError):
                is_wanted = self.present.pop(consumer.key, None) is consumer
                if is_wanted and consumer.has_begun and is_passing(call.error):
                    # `begin` asks again, for this one last: the broker may let us wait for it.
                    self.present[consumer.key] = consumer
                else:
                    consumer.end(call.error)

        self._ask(Call(method, spec.BasicConsumeOk, is_own=True, done=done))

    def cancel(self, consumer: ConsumerCore) -> Outcome[object]:
        """End a consumer; what it holds and nobody took returns to the queue."""
        if consumer.cancelling is not None:
            return consumer.cancelling
        call = consumer.cancelling = Call(
            spec.BasicCancel(consumer_tag=consumer.tag), spec.BasicCancelOk, is_repeatable=False
        )
        if not self._settlements.is_live or self.present.get(consumer.key) is not consumer:
            self._remove(consumer)
            consumer.drop()
            consumer.end(None)
            call.succeed(None)
            return call

        def done(_: Call) -> None:
            self._remove(consumer)
            self._former[consumer.key] = consumer
            if len(self._former) > _FORMER_MAX:
                del self._former[next(iter(self._former))]
            if self._settlements.is_live and not consumer.no_ack:
                self._return_messages(consumer)
            consumer.drop()
            consumer.end(None)
            deferred, self._deferred = self._deferred, []
            for waiting in deferred:
                if not waiting.is_over:
                    self.add(waiting)

        call.done = done
        self._ask(call)
        return call

    def _remove(self, consumer: ConsumerCore) -> None:
        if self.present.get(consumer.key) is consumer:  # a later one may have its tag by now
            del self.present[consumer.key]

    def _return_messages(self, consumer: ConsumerCore) -> None:
        """Give what the program has not taken back to its queue, at its old place."""
        for message in consumer.ready:
            if not message.is_settled and not message.is_stale:
                message._settle(refuse=not consumer.reads_stream)

    def return_stray(self, delivery: Delivery) -> None:
        """Give back what RabbitMQ still sends to a consumer after it has answered its cancel."""
        former = self._former.get(delivery.consumer_tag)
        if former is not None and not former.no_ack and self._settlements.is_live:
            refuse = not former.reads_stream
            tag = delivery.delivery_tag
            self._settlements.settle(tag, multiple=False, refuse=refuse, requeue=True)

    def lose(self, consumer: ConsumerCore, reason: str = "") -> None:
        """Tell the program that a consumer is over."""
        self._remove(consumer)
        consumer.end(
            ConsumerCancelled(
                f"the broker ended the consumer of queue {consumer.queue!r}, which was deleted or "
                f"is not available. Declare the queue and consume again.{reason}"
            )
        )

    def resume(self, consumer: ConsumerCore, life: Life) -> None:
        """Consume again in the same incarnation `life`, if it still is."""
        is_same = self._settlements.life is life and not life.is_over
        if is_same and consumer.key in self.present:
            self._begin(consumer)


def consume_arguments(
    arguments: Mapping[str, Value] | None,
    priority: int | None,
    offset: str | int | datetime | None,
) -> Table:
    """The arguments of a basic.consume: those that have names of their own here, and the others."""
    table = dict(arguments or {})
    if priority is not None:
        table["x-priority"] = priority
    if offset is not None:
        table[OFFSET] = offset
    return table
