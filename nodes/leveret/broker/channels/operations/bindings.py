"""Binding queues and exchanges to exchanges."""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.amqp import errors
from leveret.amqp.fields import encode_table
from leveret.broker.arguments import decode_arguments
from leveret.broker.routing.binding_checks import check_binding
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import (
    Bind,
    Unbind,
)
from leveret.catalog.model import Binding

from .asking import catch_up, change, make_event_exchange
from .naming import (
    NO_ARGUMENTS,
    check,
    check_not_default,
    check_owner,
    is_mine,
    queue_name,
    queue_named,
    without_line_ends,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState


async def bind_exchange(
    channel: ChannelState,
    destination: str,
    source: str,
    routing_key: str,
    arguments: Mapping[str, Value] = NO_ARGUMENTS,
    *,
    unbind: bool = False,
) -> None:
    """Bind the exchange `destination` to the exchange `source`, or remove that binding."""
    source, destination = without_line_ends(source), without_line_ends(destination)
    check_not_default(source)
    check_not_default(destination)
    check(channel, "exchange", destination, "write")
    check(channel, "exchange", source, "read")
    await _bind(
        channel,
        binds=not unbind,
        source=source,
        kind="exchange",
        destination=destination,
        routing_key=routing_key,
        table=arguments,
    )


async def bind_queue(
    channel: ChannelState,
    name: str,
    exchange: str,
    routing_key: str,
    arguments: Mapping[str, Value] = NO_ARGUMENTS,
    *,
    unbind: bool = False,
) -> None:
    """Bind a queue to an exchange, or remove that binding."""
    is_default_key = not name and not routing_key
    name, source = without_line_ends(queue_name(channel, name)), without_line_ends(exchange)
    if is_default_key:
        routing_key = name  # "the server uses the name of the current queue for both"
    check_not_default(source)
    check(channel, "queue", name, "write")
    check(channel, "exchange", source, "read")
    queue = queue_named(channel, name)
    if queue is None or (queue.exclusive and not is_mine(channel, queue)):
        await catch_up(channel)
        queue = queue_named(channel, name)
    if queue is not None:
        check_owner(channel, queue)
    await _bind(
        channel,
        binds=not unbind,
        source=source,
        kind="queue",
        destination=name,
        routing_key=routing_key,
        table=arguments,
    )


async def _bind(
    channel: ChannelState,
    *,
    binds: bool,
    source: str,
    kind: str,
    destination: str,
    routing_key: str,
    table: Mapping[str, Value],
) -> None:
    vhost = channel.vhost
    binding = Binding(
        vhost,
        source,
        "queue" if kind == "queue" else "exchange",
        destination,
        routing_key,
        encode_table(dict(sorted(table.items()))),
    )
    if binds:
        await make_event_exchange(channel, source)
    model = channel.services.catalog.model
    exchange = model.exchange(vhost, source)
    if exchange is None or (binds and model.has_binding(binding)):
        await catch_up(channel)
        exchange = model.exchange(vhost, source)
    if exchange is not None:
        channel.connection.rights.check_topic(exchange, routing_key, "read")
    if binds and exchange is not None:
        queue = model.queue(vhost, destination) if kind == "queue" else None
        declared = {} if queue is None else decode_arguments(queue.arguments)
        check_binding(
            exchange.type,
            decode_arguments(exchange.arguments),
            routing_key,
            table,
            queue_type=str(declared.get("x-queue-type", "classic")) if kind == "queue" else None,
        )
    if binds and model.has_binding(binding):
        await channel.services.catalog.known_everywhere()
        return
    command = (Bind if binds else Unbind)(
        binding.vhost,
        binding.source,
        binding.kind,
        binding.destination,
        binding.routing_key,
        binding.arguments,
    )
    try:
        await change(channel, command)
    except ChangeRefused as error:
        if error.refusal.kind != "not_found":
            raise
        if binds or error.refusal.subject == "exchange" or kind == "queue":
            raise errors.not_found(
                f"no {error.refusal.subject} '{error.refusal.name}' in vhost '{vhost}'"
            ) from None
