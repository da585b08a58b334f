"""Lets an operation declare, bind, publish and consume on behalf of a user.

A `DirectChannel` calls the broker's functions directly: it has no socket, protocol or login, and
doesn't count as a connection. The broker applies the user's permissions, and refuses with the same
texts as for a client. RabbitMQ's HTTP API also passes these texts on.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Literal

import trio

from leveret.actors import Actor, ActorStopped, supervise, tell
from leveret.amqp import Properties, errors, frames
from leveret.amqp.delivery import Record, encode_route
from leveret.amqp.fields import SHORTSTR_MAX, decode_table, encode_shortstr, encode_table
from leveret.broker.access import AccessError
from leveret.broker.channels.channel import Channel
from leveret.broker.channels.confirms import Confirm, Confirms
from leveret.broker.channels.operations import asking, bindings, consumers, exchanges, queues
from leveret.broker.channels.seams import Encoder
from leveret.broker.channels.transaction import End
from leveret.broker.clients.exclusive_queues import ExclusiveQueues
from leveret.broker.clients.flow import Flow
from leveret.broker.clients.rights import Rights
from leveret.broker.clients.session import Session
from leveret.broker.publishing.run import PublishRun, Returned
from leveret.broker.queues.messages import (
    ConsumerCancelled,
    ConsumerFailed,
    Deliver,
    LeaderChanged,
    QueueFailed,
    Written,
)
from leveret.broker.queues.protocol import Got
from leveret.catalog.catalog import ChangeRefused

from .controls import REQUEST_WITHIN_S, ControlError, ErrorKind, current_asker
from .http_call import EMPTY
from .parts import NodeParts

PublishOutcome = Literal["routed", "unroutable", "refused"]

NOT_FOUND: Final = 404
_ERROR_KINDS: Final[dict[int, ErrorKind]] = {403: "forbidden", NOT_FOUND: "not_found"}
_CLEANUP_S: Final = 0.1
"""A channel times out this long before its operation, so that it can report the cause."""
_ALARM_POLL_INTERVAL_S: Final = 0.1
_METHOD_BYTES: Final = 7
"""The size of a declaration or binding in AMQP 0-9-1, without its names and arguments."""


def check_vhost(parts: NodeParts, user: str, vhost: str) -> None:
    """Raise a ControlError unless the user has permissions in the virtual host."""
    if len(vhost.encode()) > SHORTSTR_MAX:
        raise ControlError("not_found", "Not Found")
    try:
        parts.access.check_vhost(user, vhost)
    except AccessError as error:
        raise ControlError("forbidden", str(error)) from None


def refusal_for(exchange: str, routing_key: str) -> ControlError:
    """Return the error for a message that a queue has refused."""
    target = f"exchange {exchange!r} with routing key" if exchange else "queue"
    return ControlError(
        "refused",
        f"the broker refused the message for {target} {routing_key!r} (basic.nack): a queue is "
        "full or not available. Publish the message again later.",
    )


@asynccontextmanager
async def direct_channel(
    parts: NodeParts, vhost: str, user: str | None = None, *, within_s: float = REQUEST_WITHIN_S
) -> AsyncIterator[DirectChannel]:
    """Open a channel for `user`, by default the user who has requested the current operation.

    At the end of the block, unsettled messages are requeued, and exclusive queues are deleted.

    Raises:
        ControlError: the broker has refused a request, or the block took longer than `within_s`.
    """
    user = current_asker.get().user if user is None else user
    check_vhost(parts, user, vhost)
    channel = DirectChannel(parts, user, vhost)
    deadline = min(trio.current_time() + within_s, trio.current_effective_deadline()) - _CLEANUP_S
    failure: Exception | None = None
    async with supervise() as supervisor:
        channel.ref = supervisor.spawn(lambda: channel, f"direct channel of {user}")
        try:
            with trio.fail_at(deadline):
                yield channel
        except Exception as error:  # noqa: BLE001 - the supervisor would wrap it in a group
            failure = error
        finally:
            channel.close()
    if isinstance(failure, ChangeRefused | QueueFailed):
        failure = asking.error_of(failure)
    match failure:
        case trio.TooSlowError():
            raise ControlError("timeout", f"the broker did not answer within {within_s:g} s")
        case errors.AmqpError():
            kind = _ERROR_KINDS.get(failure.reply_code, "refused")
            raise ControlError(kind, failure.reply_text.partition(" - ")[2] or failure.reply_text)
        case TypeError() | ValueError():  # a name or a value that AMQP cannot represent
            raise ControlError("refused", str(failure))
        case Exception():
            raise failure


class DirectChannel(Actor[object]):
    """A channel whose user awaits one request at a time, and has at most one consumer.

    This object also takes the place of the channel's connection (`seams.Connection`).
    """

    def __init__(self, parts: NodeParts, user: str, vhost: str) -> None:
        self.services = parts.services
        self.session = Session(
            number=parts.listener.next_number(),
            name="HTTP API",
            user=user,
            vhost=vhost,
            heartbeat_s=0,
            protocol="HTTP",
        )
        self.rights = Rights(self.services, self.session)
        self.flow = Flow(budget=parts.listener.budget)
        self.exclusive_queues = ExclusiveQueues(parts.catalog)
        self.out: list[bytes | memoryview] = []
        self.frame_max = parts.config.amqp.frame_max
        self._parts = parts
        self._channel = Channel(1, 1, self)
        self._channel.publishing.confirms = Confirms()
        self._outcome: PublishOutcome = "routed"
        self._tag = ""
        self._records: deque[Record] = deque()
        self._deliver, self._deliveries = trio.open_memory_channel[Deliver | None](math.inf)

    async def declare_queue(
        self, name: str, arguments: Mapping[str, Any] = EMPTY, **flags: bool
    ) -> None:
        """Create a queue, or check that the existing one has the same properties."""
        table = self._table(arguments, name)
        self.services.counters.queues_declared += 1
        await queues.declare_queue(self._channel, name, arguments=table, **flags)

    async def declare_exchange(
        self, name: str, kind: str, arguments: Mapping[str, Any] = EMPTY, **flags: bool
    ) -> None:
        """Create an exchange, or check that the existing one has the same properties."""
        table = self._table(arguments, name, kind)
        await exchanges.declare_exchange(self._channel, name, type=kind, arguments=table, **flags)

    async def delete_exchange(self, name: str, *, if_unused: bool) -> None:
        """Delete an exchange, if it exists."""
        await exchanges.delete_exchange(self._channel, name, if_unused=if_unused)

    async def bind(
        self,
        source: str,
        kind: str,
        destination: str,
        routing_key: str,
        arguments: Mapping[str, Any] = EMPTY,
        *,
        unbind: bool = False,
    ) -> None:
        """Add or remove a binding. `kind` says whether `destination` is a queue or an exchange."""
        table = self._table(arguments, destination, source, routing_key)
        change = bindings.bind_queue if kind == "queue" else bindings.bind_exchange
        await change(self._channel, destination, source, routing_key, table, unbind=unbind)

    def _table(self, arguments: Mapping[str, Any], *names: str) -> Mapping[str, Any]:
        """Return the arguments with their AMQP types. Refuse what AMQP clients couldn't send."""
        names_bytes = sum(len(encode_shortstr(name)) for name in names)
        table = encode_table(arguments)
        self._check_frame(1, _METHOD_BYTES + names_bytes + len(table))
        return decode_table(table, 0)[0]

    def _check_frame(self, frame_type: int, size_bytes: int) -> None:
        if size_bytes > self.frame_max - frames.OVERHEAD:
            raise frames.frame_too_large(frame_type, size_bytes, self.frame_max)

    async def publish(
        self, exchange: str, routing_key: str, header: bytes, body: bytes, *, mandatory: bool
    ) -> PublishOutcome:
        """Publish a message, and wait for its confirm. `header` contains the encoded properties."""
        await self._wait_while_blocked()
        try:
            route = encode_route(exchange, routing_key)
        except ValueError:
            raise ValueError(
                f"cannot publish to the exchange {exchange!r} with the routing key "
                f"{routing_key!r}. Both must be strings of at most {SHORTSTR_MAX} bytes"
            ) from None
        self._check_frame(2, len(header))  # consumers receive the header in a single frame
        size_max = self._parts.config.amqp.max_message_size_bytes
        if len(body) > size_max:
            raise ValueError(
                f"message size {len(body)} is larger than configured max size {size_max}"
            )
        publishing = self._channel.publishing
        while not publishing.publish(route, header, body, mandatory=mandatory):
            await exchanges.find_exchange(self._channel, exchange)
        publishing.send_run()
        await publishing.all_taken()
        return self._outcome

    async def send(
        self, exchange: str, routing_key: str, properties: Properties, body: bytes
    ) -> None:
        """Publish a message that may be unroutable. Raise a ControlError if a queue refuses it."""
        header = properties.encode(len(body))
        if await self.publish(exchange, routing_key, header, body, mandatory=False) == "refused":
            raise refusal_for(exchange, routing_key)

    async def _wait_while_blocked(self) -> None:
        """As on a connection, an alarm blocks the requests that follow the first publish."""
        while self.flow.publishes and self._parts.alarms.reason is not None:  # noqa: ASYNC110 - alarms notify only the listener
            await trio.sleep(_ALARM_POLL_INTERVAL_S)

    async def get(self, queue: str, *, no_ack: bool = False) -> Got | None:
        """Take one message from a queue, or return None if the queue is empty."""
        await self._wait_while_blocked()
        encode_shortstr(queue)  # refuses a name that is too long
        taken = await consumers.get(self._channel, queue, no_ack=no_ack)
        return None if taken is None else taken[1]

    def settle_all(self, end: End) -> None:
        """Acknowledge, reject or requeue all messages that `get` has returned."""
        self._channel.settling.take(0, end, multiple=True)

    async def consume(self, queue: str) -> None:
        """Start to consume without acknowledgements. Read the messages with `next_message`."""
        self._records.clear()
        self._tag = await consumers.consume(self._channel, queue, "", no_ack=True)
        self._channel.consuming.ready(self._tag)

    async def next_message(self) -> Record:
        """Wait for the consumer's next message."""
        while not self._records:
            batch = await self._deliveries.receive()
            if batch is None:
                raise ControlError("not_found", "the broker has cancelled the consumer")
            if batch.consumer.tag == self._tag:
                self._records.extend(map(Record, batch.records))
                # The queue sends more only after this report, which limits the waiting batches.
                size_bytes = sum(map(len, batch.records))
                report = Written(batch.consumer, batch.attachment, len(batch.records), size_bytes)
                if (queue := self.services.directory.queue(batch.uid)) is not None:
                    tell(queue, report)
        return self._records.popleft()

    async def cancel(self) -> None:
        """Stop the consumer."""
        tag, self._tag = self._tag, ""
        await consumers.cancel(self._channel, tag)

    def close(self) -> None:
        """Requeue the unsettled messages, and delete the exclusive queues."""
        self._channel.close(has_crashed=False)
        self.exclusive_queues.end()
        with suppress(ActorStopped):  # the node is stopping; the cluster deletes its queues anyway
            self.exclusive_queues.release()
        self.flow.close()

    # What the broker needs from a channel's connection

    def receive(self, message: object) -> None:
        """Pass a message from a queue or an exchange to the channel."""
        channel = self._channel
        match message:
            case PublishRun():
                self.flow.came_home(message)
                channel.publishing.run_home(message)
                channel.publishing.write_confirms()
            case Returned():
                channel.publishing.returned(message.run)
            case Deliver():
                channel.consuming.deliver(message)
            case LeaderChanged():
                channel.consuming.leader_changed(message.uid, message.consumer)
            case ConsumerCancelled() | ConsumerFailed():
                channel.cancelled(message.uid, message.consumer)

    def on_confirm(self, channel: int, confirm: Confirm) -> None:
        """Record the outcome of the current publish."""
        self._outcome = (
            "refused" if confirm.refused else "unroutable" if confirm.returned else "routed"
        )

    def on_cancel(self, channel: int, tag: str) -> None:
        """Make `next_message` fail, unless the consumer is being stopped anyway."""
        if tag == self._tag:
            self._deliver.send_nowait(None)

    def written(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Keep a batch of deliveries for `next_message`."""
        self._deliver.send_nowait(message)

    def encoder_of(self, channel: int, tag: str) -> Encoder:
        """Return an encoder that writes nothing, because `written` passes the records on."""
        return _NoEncoder()

    def on_return(self, channel: int, record: bytes) -> None:
        """Never called, because this channel uses confirms."""

    def on_channel_error(self, channel: int, error: errors.AmqpError) -> None:
        """Never called, because each request raises its own error."""

    def beside(self, task: Awaitable[None]) -> None:
        """Never called, because each request runs in its caller's task."""


class _NoEncoder:
    def append(self, *_: object, **__: object) -> None:
        pass

    append_changed = append
