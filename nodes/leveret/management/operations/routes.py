"""Where a message would go, and why, without publishing it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Final, Literal

import click
import msgspec
from msgspec.structs import asdict

from leveret.amqp.fields import SHORTSTR_MAX
from leveret.broker.arguments import decode_arguments
from leveret.broker.routing.explaining import Way, explain, reasons
from leveret.broker.routing.misses import Message, misses
from leveret.broker.routing.router import Routers
from leveret.node.definitions.plain_tables import plain_arguments

from .changes import fresh_with
from .controls import ControlError
from .exchanges import find_exchange
from .http_call import EMPTY, Call
from .operation import Terminal, VirtualHost, Word, operation
from .parts import NodeParts
from .queues.leaders import no_queue
from .rights import IN_VHOSTS

SUBJECT: Final = "Messages"


class WaySeen(msgspec.Struct, frozen=True, kw_only=True):
    """One binding that the message follows, or what it goes by without one."""

    source: str
    source_type: str
    destination: str
    destination_type: Literal["queue", "exchange"]
    by: Literal["binding", "name", "alternate"]
    """name: the default exchange goes by the queue's; alternate: no binding fitted."""
    routing_key: str
    arguments: dict[str, Any]


class MissSeen(WaySeen, frozen=True, kw_only=True):
    """A binding that the message doesn't follow, and why not."""

    reason: str


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """The queues that get the message, each once, and all the ways that lead there."""

    queues: list[str]
    ways: list[WaySeen]
    misses: list[MissSeen] = []
    """The bindings that come closest to matching."""
    verdict: str = ""
    """The answer in a sentence."""


@operation(right=IN_VHOSTS)
async def explain_route(
    parts: NodeParts,
    vhost: VirtualHost,
    exchange: str,
    routing_key: Annotated[str, Word()] = "",
    headers: dict[str, Any] | None = None,
    queue: str = "",
) -> Route:
    """Show which queues a message would reach, and why. Nothing is published.

    The command also shows the bindings that almost match. If you expect the message in a certain
    queue, name it with --queue. The default exchange is called "" or amq.default.

    Examples:
      leveret ctl explain_route shop order.paid
      leveret ctl explain_route shop order.paid --queue invoices
      leveret ctl explain_route by-region --headers '{"region": "north"}'
    """
    if len(routing_key.encode(errors="replace")) > SHORTSTR_MAX:
        raise ControlError("refused", f"a routing key can have at most {SHORTSTR_MAX} bytes")
    model = await fresh_with(parts, vhost=vhost)
    alternate = parts.directory.policies.alternate
    routers = Routers(model, decode=decode_arguments, alternate=alternate)
    start = routers.router(vhost, "" if exchange == "amq.default" else exchange)
    if start is None:
        raise ControlError(
            "not_found",
            f'exchange "{exchange}" does not exist',
            remedy="see `leveret ctl list_exchanges`",
        )
    found = explain(routers, start, routing_key, headers or {}, alternate=alternate)
    ways = [
        way
        for way in found
        if way.kind == "exchange" or model.queue(vhost, way.destination) is not None
    ]
    queues = {way.destination for way in ways if way.kind == "queue"}
    if queue and model.queue(vhost, queue) is None:
        raise no_queue(vhost, queue)
    missed = []
    if queue not in queues:
        message = Message(routing_key, headers or {})
        missed = misses(model, start.exchange, ways, message, queue, decode_arguments)
    return Route(
        queues=sorted(queues),
        ways=[_seen(way) for way in ways],
        misses=[MissSeen(**asdict(_seen(way)), reason=reason) for way, reason in missed],
        verdict=_verdict(start.exchange.name, reasons(ways, decode_arguments), missed, queue),
    )


@explain_route.route("POST /api/exchanges/{vhost}/{exchange}/route")
async def show_route(
    call: Call,
    vhost: str,
    exchange: str,
    routing_key: str = "",
    headers: dict[str, Any] = EMPTY,
    queue: str = "",
) -> Route:
    """Show which queues a message would reach, and why. Set `queue` to ask about one queue."""
    name = (await find_exchange(call, vhost, exchange)).name
    return await call.ask(
        explain_route,
        vhost=vhost,
        exchange=name,
        routing_key=routing_key,
        headers=headers,
        queue=queue,
    )


def _verdict(
    exchange: str, reached: Mapping[str, str], missed: Sequence[tuple[Way, str]], queue: str
) -> str:
    if queue in reached:
        return f'The message would reach "{queue}", through {reached[queue]}.'
    if reached and not queue:
        return f"The message would reach {len(reached)} queue{'s' if len(reached) > 1 else ''}."
    outcome = f'would not reach "{queue}"' if queue else "would reach no queue"
    if missed:
        way, reason = missed[0]
        binding = f'from "{way.exchange.name}" to "{way.destination}"'
        return f"The message {outcome}. The closest binding is the one {binding}, but {reason}."
    if not exchange:
        return f"The message {outcome}, because the routing key must be the queue's name."
    to = "this queue" if queue else "a queue"
    return f'The message {outcome}, because no binding leads from "{exchange}" to {to}.'


def _seen(way: Way) -> WaySeen:
    binding = way.binding
    by: Literal["binding", "name", "alternate"] = "binding"
    if binding is None:
        by = "name" if way.exchange.name == "" else "alternate"
    return WaySeen(
        source=way.exchange.name,
        source_type=way.exchange.type,
        destination=way.destination,
        destination_type=way.kind,
        by=by,
        routing_key=binding.routing_key if binding is not None else "",
        arguments=plain_arguments(binding.arguments) if binding is not None else {},
    )


@explain_route.command(
    click.Option(["--headers"], default="{}", metavar="JSON", help="The message's headers."),
    click.Option(
        ["--queue"], default="", metavar="QUEUE", help="The queue in which you expect it."
    ),
)
def _print_route(target: Terminal, headers: str, **message: Any) -> None:  # noqa: ANN401 - click's
    try:
        table = msgspec.json.decode(headers, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise click.UsageError(f"--headers must be a JSON object: {error}") from None
    route = target.do(explain_route, headers=table, **message)
    target.print_lines(route, _route_lines(route))


def _route_lines(route: Route) -> Iterator[str]:
    for way in (*route.ways, *route.misses):
        line = f'"{way.source}" -> {way.destination_type} "{way.destination}"'
        if isinstance(way, MissSeen):
            yield f"no   {line}: {way.reason}"
        elif way.by == "binding":
            arguments = f" {msgspec.json.encode(way.arguments).decode()}" if way.arguments else ""
            yield f'yes  {line}: the binding "{way.routing_key}"{arguments}'
        else:
            yield f"yes  {line}: {'its name' if way.by == 'name' else 'the alternate exchange'}"
    yield route.verdict
