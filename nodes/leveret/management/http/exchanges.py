"""Exchanges, and bindings, which paths call by their `properties_key`.

That is the routing key, and a digest of the arguments.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Final, cast
from urllib.parse import quote, quote_plus, unquote, unquote_plus

import msgspec
from starlette.responses import Response

from leveret.broker.arguments import decode_arguments
from leveret.catalog.model import DestinationKind
from leveret.management.http.paging import Rows, Shown, fields, one_of
from leveret.management.http.request import EMPTY, Call, not_found
from leveret.management.http.routing import route
from leveret.management.operations.entities import (
    BindingSeen,
    ExchangeFlow,
    ExchangeSeen,
    list_bindings,
    list_exchanges,
)
from leveret.management.operations.routes import Route, explain_route
from leveret.node.definitions.plain_tables import plain_arguments

from .amqp import channel
from .queues import find_queue

DEFAULT_EXCHANGE: Final = "amq.default"
"""What paths call the exchange whose name is empty."""
BARE: Final = "~"
"""The key of a binding with neither routing key nor arguments."""
BETWEEN: Final = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}"


@route("GET /api/exchanges", "GET /api/exchanges/{vhost}")
async def show_exchanges(call: Call, vhost: str | None = None) -> object:
    """List exchanges."""
    return Rows(await call.ask(list_exchanges, vhost=vhost, counts=True), _exchange)


@route("GET /api/exchanges/{vhost}/{exchange}")
async def show_exchange(call: Call, vhost: str, exchange: str) -> Shown:
    """Show an exchange."""
    return _exchange(await _find_exchange(call, vhost, exchange))


@route("PUT /api/exchanges/{vhost}/{exchange}")
async def put_exchange(
    call: Call,
    vhost: str,
    exchange: str,
    type: str = "direct",  # noqa: A002 - RabbitMQ's name
    *,
    durable: bool = False,
    auto_delete: bool = False,
    internal: bool = False,
    arguments: dict[str, Any] = EMPTY,
) -> Response:
    """Declare an exchange."""
    known = await call.ask(list_exchanges, vhost=vhost)
    async with channel(call, vhost) as opened:
        await opened.declare_exchange(
            exchange,
            type,
            durable=durable,
            auto_delete=auto_delete,
            internal=internal,
            arguments=arguments,
        )
    return Response(status_code=204 if any(one.name == exchange for one in known) else 201)


@route("DELETE /api/exchanges/{vhost}/{exchange}")
async def delete_exchange(call: Call, vhost: str, exchange: str) -> None:
    """Delete an exchange. With `if-unused=true`, the call fails if the exchange has bindings."""
    await _find_exchange(call, vhost, exchange)
    async with channel(call, vhost) as opened:
        await opened.delete_exchange(exchange, if_unused=call.query.get("if-unused") == "true")


@route("POST /api/exchanges/{vhost}/{exchange}/route")
async def show_route(
    call: Call,
    vhost: str,
    exchange: str,
    routing_key: str = "",
    headers: dict[str, Any] = EMPTY,
    queue: str = "",
) -> Route:
    """Show which queues a message would reach, and why. Set `queue` to ask about one queue."""
    name = (await _find_exchange(call, vhost, exchange)).name
    return await call.ask(
        explain_route,
        vhost=vhost,
        exchange=name,
        routing_key=routing_key,
        headers=headers,
        queue=queue,
    )


async def _find_exchange(call: Call, vhost: str, exchange: str) -> ExchangeSeen:
    """Return the exchange of a path.

    Raises:
        CallError: there is none.
    """
    rows = await call.ask(list_exchanges, vhost=vhost, counts=True)
    return one_of(rows, real_name(exchange))


def real_name(exchange: str) -> str:
    """Return what an exchange is called that paths may call `amq.default`."""
    return "" if exchange == DEFAULT_EXCHANGE else exchange


def _exchange(exchange: ExchangeSeen) -> Shown:
    flow = exchange.flow or ExchangeFlow("", "", 0, 0, 0, 0.0, 0.0, 0.0)
    return {
        **fields(exchange, "name", "vhost", "type", "durable", "auto_delete", "internal"),
        **fields(exchange, "arguments", "policy"),
        "message_stats": {
            "publish_in": flow.came,
            "publish_in_details": {"rate": flow.coming},
            "publish_out": flow.went,
            "publish_out_details": {"rate": flow.going},
            "drop_unroutable": flow.lost,
            "drop_unroutable_details": {"rate": flow.losing},
        },
    }


@route("GET /api/bindings", "GET /api/bindings/{vhost}")
async def show_bindings(call: Call, vhost: str | None = None) -> object:
    """List bindings, including those of the default exchange."""
    return await _bindings(call, vhost)


@route("GET /api/exchanges/{vhost}/{exchange}/bindings/source")
async def show_bindings_from(call: Call, vhost: str, exchange: str) -> object:
    """List the bindings that lead from an exchange to queues and other exchanges."""
    name = (await _find_exchange(call, vhost, exchange)).name
    return await _bindings(call, vhost, source_name=name)


@route("GET /api/exchanges/{vhost}/{exchange}/bindings/destination")
async def show_bindings_to_exchange(call: Call, vhost: str, exchange: str) -> object:
    """List the bindings that lead to an exchange."""
    name = (await _find_exchange(call, vhost, exchange)).name
    return await _bindings(call, vhost, destination_kind="exchange", destination_name=name)


@route("GET /api/queues/{vhost}/{queue}/bindings")
async def show_bindings_to_queue(call: Call, vhost: str, queue: str) -> object:
    """List the bindings of a queue."""
    await find_queue(call, vhost, queue)
    return await _bindings(call, vhost, destination_kind="queue", destination_name=queue)


@route(f"GET {BETWEEN}")
async def show_bindings_between(call: Call, vhost: str) -> object:
    """List the bindings that route messages from the exchange SOURCE to DESTINATION.

    KIND is `q` if DESTINATION is a queue, and `e` if it is an exchange.
    """
    return await _bindings(call, vhost, **_ends(call))


@route(f"POST {BETWEEN}")
async def bind(
    call: Call, vhost: str, routing_key: str = "", arguments: dict[str, Any] = EMPTY
) -> Response:
    """Add a binding."""
    source, kind, destination = _ends(call).values()
    async with channel(call, vhost) as opened:
        bind = opened.bind_queue if kind == "queue" else opened.bind_exchange
        await bind(destination, source, routing_key, arguments=arguments)
    key = quote(_key(routing_key, arguments), safe="")
    return Response(status_code=201, headers={"location": f"{quote(destination, safe='')}/{key}"})


@route(f"GET {BETWEEN}/{{key}}")
async def show_binding(call: Call, vhost: str, key: str) -> Shown:
    """Show a binding. KEY is the binding's `properties_key`."""
    return _binding(await _find_binding(call, vhost, key))


@route(f"DELETE {BETWEEN}/{{key}}")
async def unbind(call: Call, vhost: str, key: str) -> None:
    """Delete a binding."""
    found = await _find_binding(call, vhost, key)
    arguments: Mapping[str, Any] = {}
    kind = cast("DestinationKind", found.destination_kind)
    for one in call.parts.catalog.model.bindings_to(vhost, kind, found.destination_name):
        # As they were declared: numbers in JSON do not say how long they are on the wire.
        is_same = (one.source, one.routing_key) == (found.source_name, found.routing_key)
        if is_same and plain_arguments(one.arguments) == found.arguments:
            arguments = decode_arguments(one.arguments)
    async with channel(call, vhost) as opened:
        undo = opened.unbind_queue if kind == "queue" else opened.unbind_exchange
        place = found.destination_name, found.source_name, found.routing_key
        await undo(*place, arguments=arguments)


async def _bindings(call: Call, vhost: str | None, **wanted: str) -> Rows[BindingSeen]:
    """Return those with these fields."""
    rows = await call.ask(list_bindings, vhost=vhost)
    own = [one for one in rows if all(getattr(one, end) == wanted[end] for end in wanted)]
    return Rows(own, _binding)


async def _find_binding(call: Call, vhost: str, wanted: str) -> BindingSeen:
    found = await _bindings(call, vhost, **_ends(call))
    keys = {_key(one.routing_key, one.arguments): one for one in found.rows}
    if wanted in keys:
        return keys[wanted]
    for key, one in keys.items():
        if wanted in {unquote_plus(key), unquote(key)}:  # some tools don't encode it for the path
            return one
    raise not_found()


def _ends(call: Call) -> dict[str, str]:
    """Return the fields of the bindings that the path is about."""
    kind = {"q": "queue", "e": "exchange"}.get(call.path["kind"])
    if kind is None:
        raise not_found()
    return {
        "source_name": real_name(call.path["source"]),
        "destination_kind": kind,
        "destination_name": call.path["destination"],
    }


def _key(routing_key: str, arguments: Mapping[str, object]) -> str:
    """Return what a binding is called in paths, before it is encoded for them.

    Tools make the keys of bindings without arguments themselves, as RabbitMQ does.
    """
    quoted = quote_plus(routing_key).replace("~", "%7E")
    if not arguments:
        return quoted or BARE
    try:
        octets = msgspec.json.encode(arguments, order="deterministic")
    except UnicodeEncodeError:  # octets of clients that are no text
        octets = json.dumps(arguments, sort_keys=True).encode()
    digest = hashlib.blake2b(octets, digest_size=8).hexdigest()
    return f"{quoted}{BARE}{digest}"


def _binding(binding: BindingSeen) -> Shown:
    return {
        "source": binding.source_name,
        "vhost": binding.vhost,
        "destination": binding.destination_name,
        "destination_type": binding.destination_kind,
        "routing_key": binding.routing_key,
        "arguments": binding.arguments,
        "properties_key": _key(binding.routing_key, binding.arguments),
    }
