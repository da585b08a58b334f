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
from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.amqp.fields import SHORTSTR_MAX, decode_table, encode_shortstr, encode_table
from leveret.broker.access import AccessError
from leveret.broker.channels.channel import Channel
from leveret.broker.channels.confirms import Confirm, ConfirmTracker
from leveret.broker.channels.interfaces import DeliveryEncoder
from leveret.broker.channels.operations import bindings, consumers, exchanges, queues, requests
from leveret.broker.channels.transaction import AckOutcome
from leveret.broker.clients.exclusive_queues import ExclusiveQueues
from leveret.broker.clients.flow_control import FlowControl
from leveret.broker.clients.permissions import ClientPermissions, PermissionPending
from leveret.broker.clients.session import Session
from leveret.broker.outside_users import Subject, name_of, settle
from leveret.broker.publishing.batch import BatchReturned, PublishBatch
from leveret.broker.queues.messages import (
    ConsumerCancelled,
    ConsumerFailed,
    Deliver,
    DeliveriesWritten,
    LeaderChanged,
    QueueFailed,
)
from leveret.broker.queues.protocol import GetOk
from leveret.catalog.catalog import ChangeRefused

from .context import NodeContext
from .http_call import EMPTY_TABLE
from .table import REQUEST_TIMEOUT_S, ErrorKind, OperationError, current_principal

PublishOutcome = Literal["routed", "unroutable", "refused"]

NOT_FOUND: Final = 404
STREAM_PREFETCH: Final = 100
"""Limits how many messages a stream's reader handles before other work gets a turn."""
_ERROR_KINDS: Final[dict[int, ErrorKind]] = {403: "forbidden", NOT_FOUND: "not_found"}
_TIMEOUT_MARGIN_S: Final = 0.1
"""A direct channel times out this much earlier than the operation that uses it, so that the channel
can still report the cause."""
_ALARM_POLL_INTERVAL_S: Final = 0.1
_METHOD_OVERHEAD_BYTES: Final = 7
"""The size of a declaration or binding in AMQP 0-9-1, without its names and arguments."""


async def check_vhost_access(context: NodeContext, user: Subject, vhost: str) -> None:
    """Raise `OperationError` unless the user has permissions in the virtual host."""
    if len(vhost.encode()) > SHORTSTR_MAX:
        raise OperationError("not_found", "Not Found")
    try:
        await settle(user, lambda: context.access.check_vhost(user, vhost))
    except AccessError as error:
        raise OperationError("forbidden", str(error)) from None


def publish_refused_error(exchange: str, routing_key: str) -> OperationError:
    """Return the error for a message that a queue has refused."""
    target = f"exchange {exchange!r} with routing key" if exchange else "queue"
    return OperationError(
        "refused",
        f"the broker refused the message for {target} {routing_key!r} (basic.nack): a queue is "
        "full or not available. Publish the message again later.",
    )


@asynccontextmanager
async def direct_channel(
    context: NodeContext,
    vhost: str,
    user: Subject | None = None,
    *,
    within_s: float = REQUEST_TIMEOUT_S,
) -> AsyncIterator[DirectChannel]:
    """Open a channel for `user`, by default the user who has requested the current operation.

    At the end of the block, unsettled messages are requeued, and exclusive queues are deleted.

    Raises:
        OperationError: the broker has refused a request, or the block took longer than `within_s`.
    """
    user = current_principal.get().subject if user is None else user
    await check_vhost_access(context, user, vhost)
    channel = DirectChannel(context, user, vhost)
    deadline = (
        min(trio.current_time() + within_s, trio.current_effective_deadline()) - _TIMEOUT_MARGIN_S
    )
    failure: Exception | None = None
    async with supervise() as supervisor:
        channel.ref = supervisor.spawn(lambda: channel, f"direct channel of {name_of(user)}")
        try:
            with trio.fail_at(deadline):
                yield channel
        except Exception as error:  # noqa: BLE001 - the supervisor would wrap it in a group
            failure = error
        finally:
            channel.close()
    if isinstance(failure, ChangeRefused | QueueFailed):
        failure = requests.to_amqp_error(failure)
    match failure:
        case trio.TooSlowError():
            raise OperationError("timeout", f"the broker did not answer within {within_s:g} s")
        case errors.AmqpError():
            kind = _ERROR_KINDS.get(failure.reply_code, "refused")
            raise OperationError(kind, failure.reply_text.partition(" - ")[2] or failure.reply_text)
        case TypeError() | ValueError():  # a name or a value that AMQP cannot represent
            raise OperationError("refused", str(failure))
        case Exception():
            raise failure


class DirectChannel(Actor[object]):
    """An in-process channel that operations use to call the broker as a given user.

    It handles one request at a time, and has at most one consumer. It also acts as the channel's
    connection object.
    """

    def __init__(self, context: NodeContext, user: Subject, vhost: str) -> None:
        self.services = context.services
        self.session = Session(
            number=context.listener.next_connection_number(),
            name="HTTP API",
            user=name_of(user),
            vhost=vhost,
            heartbeat_s=0,
            protocol="HTTP",
        )
        self.session.outside_user = None if isinstance(user, str) else user
        self.permissions = ClientPermissions(self.services, self.session)
        self.flow = FlowControl(budget=context.listener.budget)
        self.exclusive_queues = ExclusiveQueues(context.catalog)
        self.out: list[bytes | memoryview] = []
        self.frame_max = context.config.amqp.frame_max
        self._context = context
        self._channel = Channel(1, 1, self)
        self._channel.publish_handler.confirms = ConfirmTracker()
        self._publish_outcome: PublishOutcome = "routed"
        self._consumer_tag = ""
        self._received_records: deque[Record] = deque()
        self._delivery_sender, self._delivery_receiver = trio.open_memory_channel[Deliver | None](
            math.inf
        )

    async def declare_queue(
        self, name: str, arguments: Mapping[str, Any] = EMPTY_TABLE, **flags: bool
    ) -> None:
        """Create a queue, or check that the existing one has the same properties."""
        table = self._to_amqp_table(arguments, name)
        self.services.counters.queues_declared += 1
        await queues.declare_queue(self._channel, name, arguments=table, **flags)

    async def declare_exchange(
        self, name: str, kind: str, arguments: Mapping[str, Any] = EMPTY_TABLE, **flags: bool
    ) -> None:
        """Create an exchange, or check that the existing one has the same properties."""
        table = self._to_amqp_table(arguments, name, kind)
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
        arguments: Mapping[str, Any] = EMPTY_TABLE,
        *,
        unbind: bool = False,
    ) -> None:
        """Add or remove a binding. `kind` says whether `destination` is a queue or an exchange."""
        table = self._to_amqp_table(arguments, destination, source, routing_key)
        change = bindings.bind_queue if kind == "queue" else bindings.bind_exchange
        await change(self._channel, destination, source, routing_key, table, unbind=unbind)

    def _to_amqp_table(self, arguments: Mapping[str, Any], *names: str) -> Mapping[str, Any]:
        """Return the arguments with their AMQP types. Refuse what AMQP clients couldn't send."""
        names_bytes = sum(len(encode_shortstr(name)) for name in names)
        table = encode_table(arguments)
        self._check_frame_size(1, _METHOD_OVERHEAD_BYTES + names_bytes + len(table))
        return decode_table(table, 0)[0]

    def _check_frame_size(self, frame_type: int, size_bytes: int) -> None:
        if size_bytes > self.frame_max - frames.FRAME_OVERHEAD:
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
        self._check_frame_size(2, len(header))  # consumers receive the header in a single frame
        size_max = self._context.config.amqp.max_message_size_bytes
        if len(body) > size_max:
            raise ValueError(
                f"message size {len(body)} is larger than configured max size {size_max}"
            )
        publishing = self._channel.publish_handler
        records = [encode_record(route, header, body)]
        while True:
            try:
                if publishing.publish(route, records, mandatory=mandatory):
                    break
                await exchanges.ensure_exchange_exists(self._channel, exchange)
            except PermissionPending as pending:
                await self.permissions.fetch_answer(pending.question)
        publishing.flush_batch()
        await publishing.wait_stored()
        return self._publish_outcome

    async def send(
        self, exchange: str, routing_key: str, properties: Properties, body: bytes
    ) -> None:
        """Publish a message, without treating an unroutable message as an error.

        Raise `OperationError` if a queue refuses the message.
        """
        header = properties.encode(len(body))
        if await self.publish(exchange, routing_key, header, body, mandatory=False) == "refused":
            raise publish_refused_error(exchange, routing_key)

    async def _wait_while_blocked(self) -> None:
        """Wait until resource alarms have cleared, if this channel has published before.

        Normal connections are blocked in the same way.
        """
        while self.flow.is_publisher and self._context.alarms.reason is not None:  # noqa: ASYNC110 - alarms notify only the listener
            await trio.sleep(_ALARM_POLL_INTERVAL_S)

    async def get(self, queue: str, *, no_ack: bool = False) -> GetOk | None:
        """Take one message from a queue, or return None if the queue is empty."""
        await self._wait_while_blocked()
        encode_shortstr(queue)  # refuses a name that is too long
        taken = await consumers.get_message(self._channel, queue, no_ack=no_ack)
        return None if taken is None else taken[1]

    def settle_all(self, outcome: AckOutcome) -> None:
        """Acknowledge, reject or requeue all messages that `get` has returned."""
        self._channel.ack_handler.settle([(0, True)], outcome)

    async def consume(self, queue: str) -> None:
        """Start to consume without acknowledgements. Read the messages with `next_message`."""
        self._received_records.clear()
        self._consumer_tag = await consumers.consume(self._channel, queue, "", no_ack=True)
        self._channel.delivery_handler.start_deliveries(self._consumer_tag)

    async def next_message(self) -> Record:
        """Wait for the consumer's next message."""
        while not self._received_records:
            self._received_records.extend(map(Record, (await self._next_batch()).records))
        return self._received_records.popleft()

    async def consume_stream(self, stream: str, arguments: Mapping[str, Any]) -> None:
        """Start to read a stream by key. Read the messages with `next_stored_batch`."""
        self._channel.prefetch = STREAM_PREFETCH
        self._consumer_tag = await consumers.consume(self._channel, stream, "", arguments=arguments)
        self._channel.delivery_handler.start_deliveries(self._consumer_tag)

    async def next_stored_batch(self) -> list[tuple[int, Record]] | None:
        """Return the stream's next messages with their offsets, or None after the stored ones."""
        batch = await self._next_batch()
        if batch.is_end_marker:
            return None
        self.settle_all("ack")
        self._channel.ack_handler.flush_acks()
        numbered = zip(batch.sequences, batch.records, strict=True)
        return [(sequence - 1, Record(data)) for sequence, data in numbered]

    async def _next_batch(self) -> Deliver:
        while True:
            batch = await self._delivery_receiver.receive()
            if batch is None:
                raise OperationError("not_found", "the broker has cancelled the consumer")
            if batch.consumer.tag == self._consumer_tag:
                break
        # The queue waits for this report before it sends more, which limits the number of buffered
        # batches.
        size_bytes = sum(map(len, batch.records))
        report = DeliveriesWritten(batch.consumer, batch.attachment, len(batch.records), size_bytes)
        if (queue := self.services.directory.queue(batch.uid)) is not None:
            tell(queue, report)
        return batch

    async def cancel(self) -> None:
        """Stop the consumer."""
        tag, self._consumer_tag = self._consumer_tag, ""
        await consumers.cancel_consumer(self._channel, tag)

    def close(self) -> None:
        """Requeue the unsettled messages, and delete the exclusive queues."""
        self._channel.close(has_crashed=False)
        self.exclusive_queues.close()
        with suppress(ActorStopped):  # the node is stopping; the cluster deletes its queues anyway
            self.exclusive_queues.delete_all_nowait()
        self.flow.close()

    # The broker calls the following methods on a channel's connection.

    def receive(self, message: object) -> None:
        """Pass a message from a queue or an exchange to the channel."""
        channel = self._channel
        match message:
            case PublishBatch():
                self.flow.on_batch_complete(message)
                channel.publish_handler.on_batch_complete(message)
                channel.publish_handler.write_confirms()
            case BatchReturned():
                channel.publish_handler.on_returned(message.batch)
            case Deliver():
                channel.delivery_handler.deliver(message)
            case LeaderChanged():
                channel.delivery_handler.on_leader_changed(message.uid, message.consumer)
            case ConsumerCancelled() | ConsumerFailed():
                channel.on_consumer_cancelled(message.uid, message.consumer)

    def on_confirm(self, channel: int, confirm: Confirm) -> None:
        """Record the outcome of the current publish."""
        self._publish_outcome = (
            "refused" if confirm.refused else "unroutable" if confirm.returned else "routed"
        )

    def on_cancel(self, channel: int, tag: str) -> None:
        """Make `next_message` fail, unless the consumer is being stopped anyway."""
        if tag == self._consumer_tag:
            self._delivery_sender.send_nowait(None)

    def record_deliveries(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Keep a batch of deliveries for `next_message`."""
        self._delivery_sender.send_nowait(message)

    def make_delivery_encoder(self, channel: int, tag: str) -> DeliveryEncoder:
        """Return an encoder that writes nothing; `record_deliveries` collects the messages."""
        return _NullEncoder()

    def on_return(self, channel: int, record: bytes) -> None:
        """Never called, because this channel uses confirms."""

    def on_channel_error(self, channel: int, error: errors.AmqpError) -> None:
        """Never called, because each request raises its own error."""

    def start_background(self, task: Awaitable[None]) -> None:
        """Never called, because each request runs in its caller's task."""


class _NullEncoder:
    def append(self, *_: object, **__: object) -> None:
        pass

    append_changed = append
