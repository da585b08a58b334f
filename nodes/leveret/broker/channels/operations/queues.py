"""Declaring, deleting and purging queues."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

from msgspec.structs import asdict

from leveret.amqp import errors, spec
from leveret.amqp.fields import encode_table
from leveret.broker import arguments, stream_arguments
from leveret.broker.queues.messages import Count, Purge, QueueFailed
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import (
    DeclareQueue,
    DeclareQueueNear,
    DeleteQueue,
)
from leveret.catalog.model import Queue

from .asking import ask, catch_up, change, declare, fill, find, still_there
from .naming import (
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
    from leveret.amqp.method import Method
    from leveret.broker.channels.state import ChannelState

MADE_ANEW_MAX = 3
"""How often a declaration makes its queue before it says that there is none: others delete it."""


async def declare_queue(channel: ChannelState, method: spec.QueueDeclare) -> Method | None:
    """queue.declare."""
    name = without_line_ends(method.queue)
    for _ in range(MADE_ANEW_MAX):
        if method.passive:
            missing = no_queue(channel, name)
            queue, is_new = await find(channel, lambda: queue_named(channel, name), missing), False
            if method.arguments.get("x-compare") is True:
                check(channel, "queue", name, "configure")
                _check_arguments(queue, method.arguments)
        else:
            queue, is_new = await _make_queue(channel, method)
        check_owner(channel, queue)
        channel.last_queue = queue.name
        if method.nowait:
            return None
        if is_new:
            # To ask would make an actor here and one at its leader, which idle queues do without.
            return spec.QueueDeclareOk(queue=queue.name, message_count=0, consumer_count=0)
        counts = await fill(channel, queue)
        if counts is not None:
            return spec.QueueDeclareOk(
                queue=queue.name, message_count=counts.ready, consumer_count=counts.consumers
            )
        if method.passive or channel.is_closed:
            break
        # It has gone since it was found, most often with the node that was its home: what its
        # client declares again after that loss is to be there, not missing.
    raise no_queue(channel, queue.name)


def _near(channel: ChannelState, command: DeclareQueue) -> DeclareQueue:
    """Prefer a shard that this node leads: the client that declares a queue often uses it, too."""
    shards = channel.services.directory.logs.shards
    if {shard.leader for shard in shards.values()} <= {None, command.node}:
        return command
    led = tuple(number for number, shard in shards.items() if shard.leader == command.node)
    near = DeclareQueueNear(**asdict(command), shards=led)
    return near if near.needs <= channel.services.catalog.model.format else command


async def _make_queue(channel: ChannelState, method: spec.QueueDeclare) -> tuple[Queue, bool]:
    """Return the queue that is declared, and whether it was made for that."""
    vhost, name = channel.vhost, without_line_ends(method.queue)
    if name.startswith(RESERVED):
        raise errors.access_refused(f"queue name '{name}' contains reserved prefix 'amq.*'")
    current = await still_there(channel, lambda: queue_named(channel, name))
    known = channel.services.catalog.model.vhost(vhost)
    table = arguments.with_default_type(
        method.arguments,
        "" if known is None else known.default_queue_type,
        durable=method.durable,
        exclusive=method.exclusive,
        auto_delete=method.auto_delete,
        current=None if current is None else arguments.decode_arguments(current.arguments),
    )
    if current is None:
        arguments.check_queue(
            table,
            name=name,
            vhost=vhost,
            durable=method.durable,
            exclusive=method.exclusive,
            auto_delete=method.auto_delete,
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
            method.durable,
            method.exclusive,
            method.auto_delete,
            encode_table(table),
            channel.services.directory.node,
            channel.services.directory.boot,
            channel.connection.session.number if method.exclusive else 0,
        )
        done = await declare(channel, _near(channel, command))
        current = cast("Queue", done.entity)
        if done.outcome == "created":
            return current, True
    else:
        check(channel, "queue", name, "configure")
    check_owner(channel, current, exclusive=method.exclusive)
    arguments.check_same(
        "queue",
        name,
        vhost,
        wanted={"durable": method.durable, "auto_delete": method.auto_delete},
        current={"durable": current.durable, "auto_delete": current.auto_delete},
    )
    _check_arguments(current, table)
    return current, False


def _check_arguments(queue: Queue, wanted: Mapping[str, object]) -> None:
    current = arguments.decode_arguments(queue.arguments)
    arguments.check_same_arguments("queue", queue.name, queue.vhost, wanted=wanted, current=current)


async def delete_queue_named(channel: ChannelState, method: spec.QueueDelete) -> Method | None:
    """queue.delete."""
    vhost, name = channel.vhost, without_line_ends(queue_name(channel, method.queue))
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
            if method.if_unused and counts.consumers:
                raise errors.precondition_failed(f"queue '{name}' in vhost '{vhost}' in use")
            if method.if_empty and counts.ready:
                raise errors.precondition_failed(f"queue '{name}' in vhost '{vhost}' not empty")
            count = counts.ready
        await delete_queue(channel, queue)
    return None if method.nowait else spec.QueueDeleteOk(message_count=count)


async def delete_queue(channel: ChannelState, queue: Queue) -> None:
    """Delete a queue that may be gone already."""
    try:
        await change(channel, DeleteQueue(queue.vhost, queue.name, queue.uid))
    except ChangeRefused as error:
        if error.refusal.kind not in {"not_found", "stale"}:
            raise
    channel.connection.exclusive_queues.forget(queue.uid)


async def purge_queue(channel: ChannelState, method: spec.QueuePurge) -> Method | None:
    """queue.purge."""
    name = queue_name(channel, method.queue)
    check(channel, "queue", name, "read")
    queue = await find(channel, lambda: queue_named(channel, name), no_queue(channel, name))
    check_owner(channel, queue)
    if stream_arguments.is_stream(queue):
        raise stream_arguments.not_supported("queue.purge", queue)
    count = await ask(channel, queue, Purge())
    if count is None:
        raise no_queue(channel, name)
    return None if method.nowait else spec.QueuePurgeOk(message_count=count)
