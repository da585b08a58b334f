"""Declaring and deleting exchanges."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from leveret.amqp import errors
from leveret.amqp.fields import encode_table
from leveret.broker.arguments import (
    check_exchange,
    check_exchange_name,
    check_same,
    check_same_arguments,
    decode_arguments,
)
from leveret.broker.channels.publishing import no_exchange
from leveret.broker.queues.messages import Count
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import (
    DeclareExchange,
    DeleteExchange,
)
from leveret.catalog.model import Exchange, Queue

from .asking import ask, change, find, make_event_exchange, still_there
from .naming import (
    NO_ARGUMENTS,
    RESERVED,
    check,
    check_not_default,
    exchange_named,
    without_line_ends,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState


async def find_exchange(channel: ChannelState, name: str) -> None:
    """Wait until this node's catalog is up to date, and refuse a publish to no exchange.

    Raises:
        AmqpError: 404, there is no such exchange; 403, the user may not publish to it.
    """
    await find(channel, lambda: exchange_named(channel, name), no_exchange(channel.vhost, name))


async def declare_exchange_passively(channel: ChannelState, name: str) -> None:
    """Check that an exchange exists."""
    name = without_line_ends(name)
    await make_event_exchange(channel, name)
    check_not_default(name)
    await find_exchange(channel, name)


async def declare_exchange(
    channel: ChannelState,
    name: str,
    *,
    type: str = "direct",  # noqa: A002 - the field's name in every protocol
    durable: bool = False,
    auto_delete: bool = False,
    internal: bool = False,
    arguments: Mapping[str, Value] = NO_ARGUMENTS,
) -> None:
    """Create an exchange, or check that the existing one has the same properties."""
    vhost, name = channel.vhost, without_line_ends(name)
    await make_event_exchange(channel, name)
    check_exchange(type, arguments)
    check_not_default(name)
    check(channel, "exchange", name, "configure")
    alternate = arguments.get("alternate-exchange")
    if isinstance(alternate, str):
        check(channel, "exchange", name, "read")
        check(channel, "exchange", alternate, "write")
    current = await still_there(channel, lambda: exchange_named(channel, name))
    asked: Queue | None = None
    while current is not None:
        queue = _goes_with(channel, current)
        # Once a queue: a closed channel, and a node that stops, get their answer at once.
        if queue is None or queue == asked:
            break
        asked = queue
        try:
            await ask(channel, queue, Count())
        except errors.AmqpError:
            break  # nobody has given that node up, so the exchange stays
        current = exchange_named(channel, name)
    if current is None:
        if name.startswith(RESERVED):
            raise errors.access_refused(f"exchange name '{name}' contains reserved prefix 'amq.*'")
        check_exchange_name(
            arguments, "alternate-exchange", f"exchange '{name}' in vhost '{vhost}'"
        )
        done = await change(
            channel,
            DeclareExchange(
                vhost,
                name,
                type,
                durable,
                auto_delete,
                internal,
                encode_table(arguments),
            ),
        )
        current = cast("Exchange", done.entity)
    check_same(
        "exchange",
        name,
        vhost,
        wanted={
            "type": type,
            "durable": durable,
            "auto_delete": auto_delete,
            "internal": internal,
        },
        current={
            "type": current.type,
            "durable": current.durable,
            "auto_delete": current.auto_delete,
            "internal": current.internal,
        },
    )
    check_same_arguments(
        "exchange",
        name,
        vhost,
        wanted=arguments,
        current=decode_arguments(current.arguments),
        keys=("alternate-exchange",),
    )


def _goes_with(channel: ChannelState, exchange: Exchange) -> Queue | None:
    """Return a queue of a node without a link, with whose loss the exchange would be deleted.

    Who declares it again after that node's end would find it gone when binding the next queue.
    """
    services, found = channel.services, None
    if exchange.auto_delete:
        model = services.catalog.model
        for binding in model.bindings_from(exchange.vhost, exchange.name):
            found = None
            if binding.kind == "queue":
                found = model.queue(exchange.vhost, binding.destination)
            if found is None or not services.directory.logs.may_be_lost(found):
                return None
    return found


async def delete_exchange(channel: ChannelState, name: str, *, if_unused: bool = False) -> None:
    """Delete an exchange, if it exists."""
    vhost, name = channel.vhost, without_line_ends(name)
    check_not_default(name)
    check(channel, "exchange", name, "configure")
    if name.startswith(RESERVED):
        raise errors.access_refused(
            f"deletion of system exchange '{name}' in vhost '{vhost}' not allowed"
        )
    try:
        await change(channel, DeleteExchange(vhost, name, if_unused))
    except ChangeRefused as error:
        if error.refusal.kind == "in_use":
            raise errors.precondition_failed(
                f"exchange '{name}' in vhost '{vhost}' in use"
            ) from None
        if error.refusal.kind != "not_found":
            raise
