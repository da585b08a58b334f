"""What attaching a link waits for: its queue or exchange, and its consumer."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from leveret.amqp.errors import AmqpError
from leveret.broker.channels.operations import asking, bindings, consumers, naming, queues
from leveret.broker.channels.operations.exchanges import find_exchange
from leveret.broker.queues.messages import QueueFailed
from leveret.broker.replies import PREFIX
from leveret.broker.stream_arguments import is_stream
from leveret.catalog.catalog import ChangeRefused

from .addresses import Route, parse_old, parse_source, parse_target, queue_address
from .errors import INVALID_FIELD, NOT_IMPLEMENTED, Failure
from .filters import compile_selector, take_selector, take_stream_filters
from .performatives import Source, Target
from .values import Described, Int, Symbol, UInt, ULong

if TYPE_CHECKING:
    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState

    from .performatives import Attach
    from .session import Incoming, Outgoing

STREAM_WINDOW: Final = 256
"""Messages of a stream that wait here for a client's credit."""
_PRIORITY: Final = "rabbitmq:priority"
_TIMEOUT: Final = "rabbitmq:consumer-timeout"
_VOLATILE: Final = "rabbitmq:volatile-queue"
"""The capability of a source for replies."""
_DELETE_ON_CLOSE: Final = 0x2B


async def attach_incoming(channel: ChannelState, link: Incoming, attach: Attach) -> None:
    """Find out where the messages of a link go.

    Raises:
        Failure, AmqpError: they cannot go there.
    """
    target = attach.target
    if not isinstance(target, Target):
        # A coordinator of transactions is another one.
        raise Failure(NOT_IMPLEMENTED, "the target of a link must be a queue or an exchange")
    if target.dynamic:
        link.temporary = await _make_temporary(channel)
        _name_node(target, link.temporary)
    if target.address is None:
        return
    if not isinstance(target.address, str):
        raise Failure(INVALID_FIELD, "the address of a target is not a string")
    old = parse_old(target.address)
    link.route = parse_target(target.address) if old is None else old.route
    link.has_key = old is None or old.has_key
    if old is not None and old.makes_queue and not old.route.key.startswith(PREFIX):
        await _make_missing(channel, old.route.key, target)
    if link.route.exchange or link.has_key:
        link.uid = await _find(channel, link.route)


async def _find(channel: ChannelState, route: Route) -> int:
    """Wait until this node knows where messages go; return the uid of their queue, or 0.

    Raises:
        AmqpError: 404, there is no such queue or exchange; 403, the user may not publish there.
    """
    rights = channel.connection.rights
    if not route.exchange:
        rights.publish_actor("", route.key)
        if route.key.startswith(PREFIX):
            return 0  # if nobody waits for replies there, each of them comes back
        missing = naming.no_queue(channel, route.key)
        queue = await asking.find(channel, lambda: naming.queue_named(channel, route.key), missing)
        return queue.uid
    if rights.publish_actor(route.exchange, route.key) is None:
        await find_exchange(channel, route.exchange)
        rights.publish_actor(route.exchange, route.key)
    return 0


async def attach_outgoing(channel: ChannelState, link: Outgoing, attach: Attach) -> None:
    """Make the consumer of a link.

    Raises:
        Failure, AmqpError: there is no such queue, or the client may not have its messages.
    """
    source = attach.source
    if isinstance(source, Source) and source.dynamic:
        await _make_node(channel, link, source)
        if link.replies is not None:
            source.filter = None
            return
    if not isinstance(source, Source) or not isinstance(source.address, str):
        raise Failure(INVALID_FIELD, "the source of a link must have the address of a queue")
    link.queue = await _queue_of(channel, link, source, source.address)
    missing = naming.no_queue(channel, link.queue)
    queue = await asking.find(channel, lambda: naming.queue_named(channel, link.queue), missing)
    naming.check(channel, "queue", link.queue, "read")  # before the filters are compiled
    link.is_stream = is_stream(queue)
    if source.distribution_mode is not None:  # only a stream keeps what was consumed
        source.distribution_mode = "copy" if link.is_stream else "move"
    arguments: dict[str, Value] = {}
    priority = (attach.properties or {}).get(_PRIORITY)
    if isinstance(priority, Int):
        arguments["x-priority"] = int(priority)
    timeout_ms = (attach.properties or {}).get(_TIMEOUT)
    if isinstance(timeout_ms, UInt):
        arguments["x-consumer-timeout"] = int(timeout_ms)
    # A message that is too large for the link must not count as delivered.
    link.acks_itself = link.is_stream or (link.is_settled and link.size_max > 0)
    # The client finds in the answer which of its filters are in force.
    given, now_ms = source.filter or {}, channel.services.directory.now_ms
    taken, selector = take_selector(given, now_ms, is_stream=link.is_stream)
    if link.is_stream:
        taken |= take_stream_filters(given, arguments)
        if selector is not None:
            link.wants, selector = compile_selector(selector, now_ms), None
    source.filter = taken or None
    no_ack = link.is_settled and not link.acks_itself
    channel.prefetch = STREAM_WINDOW if link.is_stream else 0
    await consumers.consume(
        channel, link.queue, link.tag, no_ack=no_ack, arguments=arguments, selector=selector
    )
    link.uid = queue.uid


async def _make_node(channel: ChannelState, link: Outgoing, source: Source) -> None:
    """Make what exists as long as its link: a queue, or a name to which replies go."""
    capabilities = source.capabilities
    if not isinstance(capabilities, list):
        capabilities = [capabilities]
    if _VOLATILE in capabilities:
        link.is_settled = True
        link.replies = channel.services.directory.replies.add(
            channel.connection.ref,
            channel.number,
            tag=link.tag,
            vhost=channel.vhost,
            secret=channel.services.random_bytes(16),
        )
        name = link.replies.name
    else:
        name = link.temporary = await _make_temporary(channel)
    _name_node(source, name)


async def _make_temporary(channel: ChannelState) -> str:
    """Declare a queue for one link, and return its name."""
    await queues.declare_queue(channel, exclusive=True)
    return channel.last_queue


def _name_node(end: Source | Target, name: str) -> None:
    """Tell the client the address of the dynamic node that it asked for."""
    end.address, end.expiry_policy = queue_address(name), "link-detach"
    end.dynamic_node_properties = {
        Symbol("lifetime-policy"): Described(ULong(_DELETE_ON_CLOSE), [])
    }


async def delete_temporary(channel: ChannelState, name: str) -> None:
    """Delete the queue that was made for a link. If this fails, it ends with the connection."""
    with suppress(AmqpError, ChangeRefused, QueueFailed):
        await queues.delete_queue_named(channel, name)


async def _queue_of(channel: ChannelState, link: Outgoing, source: Source, address: str) -> str:
    """Return the queue of a source; an address of the first version may have it declared."""
    old = parse_old(address)
    if old is None:
        return parse_source(address)
    exchange, key = old.route
    if exchange:
        await find_exchange(channel, exchange)
        link.temporary = await _make_temporary(channel)
        await bindings.bind_queue(channel, link.temporary, exchange, key)
        return link.temporary
    if not old.has_key:
        raise Failure(INVALID_FIELD, "the source of a link must have the address of a queue")
    if old.makes_queue:
        await _make_missing(channel, key, source)
    return key


async def _make_missing(channel: ChannelState, name: str, end: Source | Target) -> None:
    await asking.catch_up(channel)
    if naming.queue_named(channel, name) is None:
        await queues.declare_queue(channel, name, durable=bool(end.durable))
