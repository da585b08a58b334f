"""Consuming and getting."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from weakref import WeakMethod

from leveret.amqp import errors
from leveret.broker.arguments import decode_arguments
from leveret.broker.channels.entries import ConsumerEntry
from leveret.broker.queues.messages import (
    Attach,
    Cancel,
    ExclusiveUse,
    Get,
    LocalConsumer,
    QueueGone,
    StreamPosition,
)
from leveret.broker.stream_arguments import (
    OFFSET,
    filter_of,
    is_stream,
    not_supported,
    start_of,
    wrong_argument,
)
from leveret.broker.wire_types import wire_type
from leveret.consensus import Durability

from .asking import LED_WITHIN_S, WITHIN_S, ask, ask_queue, find
from .naming import (
    NO_ARGUMENTS,
    check,
    check_owner,
    make_consumer_tag,
    no_queue,
    queue_name,
    queue_named,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState
    from leveret.broker.queues.protocol import Got
    from leveret.broker.stream_arguments import Start
    from leveret.catalog.model import Queue

COMES_BACK: Final = "x-leveret-comes-back"
"""An exclusive consumer's argument: it had the queue until its connection was lost."""


async def consume(
    channel: ChannelState,
    name: str,
    tag: str,
    *,
    no_ack: bool = False,
    exclusive: bool = False,
    arguments: Mapping[str, Value] = NO_ARGUMENTS,
    selector: bytes | None = None,
) -> str:
    """Add a consumer to the queue `name`, and return its tag. An empty `tag` gets generated.

    Deliveries start when the caller passes the tag to `Consuming.ready`. For `selector`, see
    `LocalConsumer`.
    """
    connection = channel.connection
    name = queue_name(channel, name)
    check(channel, "queue", name, "read")
    if tag in channel.consumers:
        raise errors.not_allowed(f"attempt to reuse consumer tag '{tag}'")
    queue = await find(channel, lambda: queue_named(channel, name), no_queue(channel, name))
    check_owner(channel, queue)
    if not tag:
        tag = make_consumer_tag(channel)
    where = f"for queue '{name}' in vhost '{channel.vhost}'"
    priority = arguments.get("x-priority", 0)
    if isinstance(priority, bool) or not isinstance(priority, int):
        raise errors.precondition_failed(
            f"invalid arg 'x-priority' {where}: \"expected integer, got {wire_type(priority)}\""
        )
    stream = None
    if is_stream(queue):
        stream = StreamPosition(
            _start_on_stream(channel, queue, arguments, no_ack=no_ack, where=where),
            filter_of(arguments, where=where),
        )
    elif OFFSET in arguments:
        raise wrong_argument(OFFSET, queue, where=where)
    consumer = LocalConsumer(
        number=channel.services.directory.next_consumer_number(),
        connection=connection.ref,
        channel=channel.number,
        tag=tag,
        no_ack=no_ack and channel.settling.sharing is None,
        exclusive=exclusive,
        prefetch=channel.prefetch,
        priority=int(priority),
        stream=stream,
    )
    consumer.reads_ahead = not no_ack and channel.prefetch > 0 and stream is None
    if stream is None:
        wanted = Durability.parse(arguments.get("x-durability"))
        consumer.durability = wanted if queue.shard > 0 else Durability.WRITTEN
    consumer.selector = selector
    consumer.holding = WeakMethod(channel.consuming.held_by)
    consumer.timeout_ms = _timeout_of(arguments, where=where)
    consumer.default_timeout_ms = channel.services.consumer_timeout_ms
    entry = ConsumerEntry(
        queue.uid,
        consumer,
        connection.encoder_of(channel.number, tag),
        channel.prefetch,
        auto_ack=no_ack,
    )
    channel.consumers[tag] = entry
    if channel.settling.sharing is not None:
        channel.settling.sharing.join(entry)
    try:
        comes_back = arguments.get(COMES_BACK) is True
        await _attach(channel, queue, consumer, comes_back=comes_back)
    except ExclusiveUse:
        channel.consuming.forget(tag)
        raise errors.access_refused(
            f"queue '{name}' in vhost '{channel.vhost}' {errors.IN_USE}"
        ) from None
    except QueueGone:
        channel.consuming.forget(tag)
        raise no_queue(channel, name) from None
    return tag


async def _attach(
    channel: ChannelState, queue: Queue, consumer: LocalConsumer, *, comes_back: bool
) -> None:
    """Register a consumer with the queue's leader.

    Where a replicated queue has none, it is registered with the next one, like those that were
    there before: to refuse it would close the channel, with what its other consumers hold. Only
    who wants the queue for itself must know that nobody else has it; who had it so and comes back
    is told if another one was quicker.

    Raises:
        AmqpError: 404, there is no leader to answer.
        ExclusiveUse, QueueGone: as they say.
    """
    waits = queue.shard != 0 and (not consumer.exclusive or comes_back)
    is_led = not waits or channel.services.directory.logs.is_led(queue)
    attach = Attach(consumer)
    try:
        await ask_queue(channel, queue, attach, within_s=WITHIN_S if is_led else LED_WITHIN_S)
    except errors.AmqpError:
        if not waits:
            raise
        attach.again = True
        channel.consuming.leader_changed(queue.uid, consumer)


def _start_on_stream(
    channel: ChannelState, queue: Queue, arguments: Mapping[str, Value], *, no_ack: bool, where: str
) -> Start:
    """Return where a consumer of a stream begins.

    Raises:
        AmqpError: 406 or 540, a stream is not consumed like that.
    """
    if "x-priority" in arguments:
        raise wrong_argument("x-priority", queue, where=where)
    if not channel.prefetch:
        raise errors.precondition_failed(
            "consumer prefetch count is not set for stream "
            f"queue '{queue.name}' in vhost '{queue.vhost}'"
        )
    if no_ack:
        raise errors.not_implemented(
            "automatic acknowledgement not supported by stream "
            f"queue '{queue.name}' in vhost '{queue.vhost}'"
        )
    return start_of(arguments, where=where)


async def stop_deliveries(channel: ChannelState, tag: str) -> None:
    """Wait until a consumer's queue sends it no more messages."""
    entry = channel.consumers.get(tag)
    if entry is not None:
        queue = channel.services.catalog.model.queue_by_uid(entry.uid)
        if queue is not None:
            await ask(channel, queue, Cancel(entry.consumer))


async def cancel(channel: ChannelState, tag: str) -> None:
    """Remove a consumer. The client can still settle the messages that it has received."""
    await stop_deliveries(channel, tag)
    channel.consuming.forget(tag)


async def get(channel: ChannelState, name: str, *, no_ack: bool) -> tuple[int, Got] | None:
    """Take one message from a queue, and return its delivery tag and the message.

    Returns None if the queue is empty, or if the channel has closed meanwhile.
    """
    name = queue_name(channel, name)
    check(channel, "queue", name, "read")
    queue = queue_named(channel, name)
    if queue is None:
        queue = await find(channel, lambda: queue_named(channel, name), no_queue(channel, name))
    check_owner(channel, queue)
    if is_stream(queue):
        raise not_supported("basic.get", queue)
    if _is_refused(queue.arguments):
        raise errors.resource_locked(
            f"cannot obtain access to locked queue '{name}' in vhost '{channel.vhost}'. "
            "basic.get operations are not supported by quorum queues with single active consumer"
        )
    entry = channel.consuming.holder(queue.uid, no_ack=no_ack)
    got = await ask(channel, queue, Get(entry.consumer))
    if got is None:
        channel.services.counters.get_nothing(channel.counts, queue.uid)
    if got is None or channel.is_closed:  # closing the channel has requeued the message
        return None
    return channel.consuming.register_get(entry, got), got


def _timeout_of(arguments: Mapping[str, Value], *, where: str) -> int | None:
    """Return how long the consumer says that it may hold a message (ms); None if it does not.

    Raises:
        AmqpError: 406, it is no such number.
    """
    timeout = arguments.get("x-consumer-timeout")
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, int):
        raise errors.precondition_failed(
            f"invalid arg 'x-consumer-timeout' {where}: "
            f'"expected integer, got {wire_type(timeout)}"'
        )
    if timeout < 0:
        raise errors.precondition_failed(
            f"invalid arg 'x-consumer-timeout' {where}: {{value_negative,{timeout:d}}}"
        )
    return int(timeout)


def _is_refused(octets: bytes) -> bool:
    """Say whether a queue with these arguments takes no basic.get."""
    if b"x-single-active-consumer" not in octets:
        return False
    declared = decode_arguments(octets)
    return declared.get("x-queue-type") == "quorum" and declared["x-single-active-consumer"] is True
