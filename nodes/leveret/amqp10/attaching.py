"""What attaching a link waits for: its queue or exchange, and its consumer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.amqp import spec
from leveret.broker.channels.operations import asking, consumers, naming, queues
from leveret.broker.channels.operations.exchanges import find_exchange
from leveret.broker.replies import PREFIX
from leveret.broker.stream_arguments import is_stream

from .addresses import Route, parse_source, parse_target, queue_address
from .errors import INVALID_FIELD, NOT_IMPLEMENTED, Failure
from .filters import compile_selector, take_selector, take_stream_filters
from .performatives import Source, Target
from .values import Described, Int, Symbol, ULong

if TYPE_CHECKING:
    from leveret.amqp.fields import Value
    from leveret.broker.channels.state import ChannelState

    from .performatives import Attach
    from .session import Outgoing

STREAM_WINDOW: Final = 256
"""Messages of a stream that wait here for a client's credit."""
_PRIORITY: Final = "rabbitmq:priority"
_SETTLED: Final = 1
_VOLATILE: Final = "rabbitmq:volatile-queue"
"""The capability of a source for replies."""
_DELETE_ON_CLOSE: Final = 0x2B


async def attach_incoming(channel: ChannelState, attach: Attach) -> Route | None:
    """Return where a client's messages go; None if each says it itself.

    Raises:
        Failure, AmqpError: they cannot go there.
    """
    target = attach.target
    if not isinstance(target, Target):
        # A coordinator of transactions is another one.
        raise Failure(NOT_IMPLEMENTED, "the target of a link must be a queue or an exchange")
    _check(attach, target)
    if attach.rcv_settle_mode and attach.snd_settle_mode != _SETTLED:
        raise Failure(NOT_IMPLEMENTED, "rcv-settle-mode second is not supported")
    if target.address is None:
        return None
    if not isinstance(target.address, str):
        raise Failure(INVALID_FIELD, "the address of a target is not a string")
    route = parse_target(target.address)
    await _find(channel, route)
    return route


async def _find(channel: ChannelState, route: Route) -> None:
    """Wait until this node knows where messages go.

    Raises:
        AmqpError: 404, there is no such queue or exchange; 403, the user may not publish there.
    """
    rights = channel.connection.rights
    if not route.exchange:
        rights.publish_actor("", route.key)
        if route.key.startswith(PREFIX):
            return  # if nobody waits for replies there, each of them comes back
        missing = naming.no_queue(channel, route.key)
        await asking.find(channel, lambda: naming.queue_named(channel, route.key), missing)
    elif rights.publish_actor(route.exchange, route.key) is None:
        await find_exchange(channel, route.exchange)
        rights.publish_actor(route.exchange, route.key)


async def attach_outgoing(channel: ChannelState, link: Outgoing, attach: Attach) -> None:
    """Make the consumer of a link.

    Raises:
        Failure, AmqpError: there is no such queue, or the client may not have its messages.
    """
    source = attach.source
    if isinstance(source, Source):
        _check(attach, source)
        if source.dynamic:
            await _make_node(channel, link, source)
            if link.replies is not None:
                return
    if not isinstance(source, Source) or not isinstance(source.address, str):
        raise Failure(INVALID_FIELD, "the source of a link must have the address of a queue")
    link.queue = parse_source(source.address)
    missing = naming.no_queue(channel, link.queue)
    queue = await asking.find(channel, lambda: naming.queue_named(channel, link.queue), missing)
    link.is_stream = is_stream(queue)
    arguments: dict[str, Value] = {}
    priority = (attach.properties or {}).get(_PRIORITY)
    if isinstance(priority, Int):
        arguments["x-priority"] = int(priority)
    # The client finds in the answer which of its filters are in force.
    given, now_ms = source.filter or {}, channel.services.directory.now_ms
    taken, selector = take_selector(given, now_ms)
    if link.is_stream:
        taken |= take_stream_filters(given, arguments)
        if selector is not None:
            link.wants, selector = compile_selector(selector, now_ms), None
    source.filter = taken or None
    method = spec.BasicConsume(
        queue=link.queue,
        consumer_tag=link.tag,
        no_ack=link.is_settled and not link.is_stream,
        arguments=arguments,
    )
    channel.prefetch = STREAM_WINDOW if link.is_stream else 0
    await consumers.consume(channel, method, selector=selector)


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
        method = spec.QueueDeclare(exclusive=True, auto_delete=True, nowait=True)
        await queues.declare_queue(channel, method)
        name = channel.last_queue
    source.address, source.expiry_policy = queue_address(name), "link-detach"
    source.dynamic_node_properties = {
        Symbol("lifetime-policy"): Described(ULong(_DELETE_ON_CLOSE), [])
    }


def _check(attach: Attach, end: Source | Target) -> None:
    """Refuse what no link here does.

    Raises:
        Failure: the client asks for it.
    """
    if end.dynamic and isinstance(end, Target):
        raise Failure(NOT_IMPLEMENTED, "only a source can be dynamic")
    if attach.unsettled:
        raise Failure(NOT_IMPLEMENTED, "links cannot be resumed, so 'unsettled' must be empty")
