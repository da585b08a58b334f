"""Declaring, deleting and purging queues."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

from msgspec.structs import asdict

from leveret.amqp import errors
from leveret.amqp.fields import encode_table
from leveret.broker import stream_arguments
from leveret.broker.arguments import (
    check_queue,
    check_same,
    check_same_arguments,
    decode_arguments,
    with_default_type,
)
from leveret.broker.queues.messages import Count, Purge, QueueFailed
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import (
    DeclareQueue,
    DeclareQueueNear,
    DeleteQueue,
)
from leveret.catalog.model import Queue

from .asking import ask, catch_up, change, declare, find, still_there
from .naming import (
    NO_ARGUMENTS,
    RESERVED,
    check,
    check_owner,
    no_queue,
    queue_name,
    queue_named,
    unique,
    without_line_ends,
)

if TYPE_CHECKING:
    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState


async def declare_queue_passively(
    channel: ChannelState, name: str, arguments: Mapping[str, Value]
) -> Queue:
    """Return an existing queue. If `arguments` has `x-compare`, they must match the queue's."""
    name = without_line_ends(name)
    queue = await find(channel, lambda: queue_named(channel, name), no_queue(channel, name))
    if arguments.get("x-compare") is True:
        check(channel, "queue", name, "configure")
        _check_arguments(queue, arguments)
    check_owner(channel, queue)
    channel.last_queue = queue.name
    return queue


def _near(channel: ChannelState, command: DeclareQueue) -> DeclareQueue:
    """Prefer a shard that this node leads: the client that declares a queue often uses it, too."""
    shards = channel.services.directory.logs.shards
    if {shard.leader for shard in shards.values()} <= {None, command.node}:
        return command
    led = tuple(number for number, shard in shards.items() if shard.leader == command.node)
    near = DeclareQueueNear(**asdict(command), shards=led)
    return near if near.needs <= channel.services.catalog.model.format else command


async def declare_queue(
    channel: ChannelState,
    name: str = "",
    *,
    durable: bool = False,
    exclusive: bool = False,
    auto_delete: bool = False,
    arguments: Mapping[str, Value] = NO_ARGUMENTS,
) -> tuple[Queue, bool]:
    """Create a queue, or check that the existing one has the same properties.

    Returns the queue, and whether it is new. If `name` is empty, the broker chooses one.
    """
    vhost, name = channel.vhost, without_line_ends(name)
    if name.startswith(RESERVED):
        raise errors.access_refused(f"queue name '{name}' contains reserved prefix 'amq.*'")
    current = await still_there(channel, lambda: queue_named(channel, name))
    known = channel.services.catalog.model.vhost(vhost)
    table = with_default_type(
        arguments,
        "" if known is None else known.default_queue_type,
        durable=durable,
        exclusive=exclusive,
        auto_delete=auto_delete,
        current=None if current is None else decode_arguments(current.arguments),
    )
    if current is None:
        check_queue(
            table,
            name=name,
            vhost=vhost,
            durable=durable,
            exclusive=exclusive,
            auto_delete=auto_delete,
        )
        if not name:
            name = f"amq.gen-{unique(channel.services.random_bytes(16))}"
        check(channel, "queue", name, "configure")
        dead_letters = table.get("x-dead-letter-exchange")
        if isinstance(dead_letters, str):
            check(channel, "queue", name, "read")
            check(channel, "exchange", dead_letters, "write")
        command = DeclareQueue(
            vhost,
            name,
            durable,
            exclusive,
            auto_delete,
            encode_table(table),
            channel.services.directory.node,
            channel.services.directory.boot,
            channel.connection.session.number if exclusive else 0,
        )
        done = await declare(channel, _near(channel, command))
        current = cast("Queue", done.entity)
        if done.outcome == "created":
            channel.last_queue = name
            return current, True
    else:
        check(channel, "queue", name, "configure")
    check_owner(channel, current, exclusive=exclusive)
    check_same(
        "queue",
        name,
        vhost,
        wanted={"durable": durable, "auto_delete": auto_delete},
        current={"durable": current.durable, "auto_delete": current.auto_delete},
    )
    _check_arguments(current, table)
    channel.last_queue = name
    return current, False


def _check_arguments(queue: Queue, wanted: Mapping[str, object]) -> None:
    current = decode_arguments(queue.arguments)
    check_same_arguments("queue", queue.name, queue.vhost, wanted=wanted, current=current)


async def delete_queue_named(
    channel: ChannelState, name: str, *, if_unused: bool = False, if_empty: bool = False
) -> int:
    """Delete a queue, if it exists, and return the number of ready messages that it had."""
    vhost, name = channel.vhost, without_line_ends(queue_name(channel, name))
    check(channel, "queue", name, "configure")
    await catch_up(channel)
    queue = queue_named(channel, name)
    count = 0
    if queue is not None:
        check_owner(channel, queue)
        try:
            counts = await ask(channel, queue, Count())
        except QueueFailed:  # what nobody can serve can be deleted
            counts = None
        if counts is not None:
            if if_unused and counts.consumers:
                raise errors.precondition_failed(f"queue '{name}' in vhost '{vhost}' in use")
            if if_empty and counts.ready:
                raise errors.precondition_failed(f"queue '{name}' in vhost '{vhost}' not empty")
            count = counts.ready
        await delete_queue(channel, queue)
    return count


async def delete_queue(channel: ChannelState, queue: Queue) -> None:
    """Delete a queue that may be gone already."""
    try:
        await change(channel, DeleteQueue(queue.vhost, queue.name, queue.uid))
    except ChangeRefused as error:
        if error.refusal.kind not in {"not_found", "stale"}:
            raise
    channel.connection.exclusive_queues.forget(queue.uid)


async def purge_queue(channel: ChannelState, name: str) -> int:
    """Delete a queue's ready messages, and return their number."""
    name = queue_name(channel, name)
    check(channel, "queue", name, "read")
    queue = await find(channel, lambda: queue_named(channel, name), no_queue(channel, name))
    check_owner(channel, queue)
    if stream_arguments.is_stream(queue):
        raise stream_arguments.not_supported("queue.purge", queue)
    count = await ask(channel, queue, Purge())
    if count is None:
        raise no_queue(channel, name)
    return count
