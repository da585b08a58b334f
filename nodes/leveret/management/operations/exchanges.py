"""Exchanges and bindings: listing, declaring and deleting them.

In a path of the HTTP API, a binding is identified by its `properties_key`, which consists of its
routing key and a digest of its arguments.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, cast
from urllib.parse import quote, quote_plus, unquote, unquote_plus

import msgspec

from leveret.broker.arguments import decode_arguments
from leveret.catalog.model import Binding, DestinationKind, Queue
from leveret.node.definitions.plain_tables import plain_arguments

from .changes import Outcome, fresh_with
from .cluster_wide import ask_each
from .direct_channel import direct_channel
from .http_call import EMPTY, Call, HttpReply, not_found
from .operation import Where, operation
from .parts import NodeParts
from .queues.counts import within
from .queues.listing import TELL_WITHIN_S, full_name, policy_name, queue_in_path
from .rights import IN_VHOSTS, MANAGEMENT
from .rows import Rows, Shown, fields, one_of, shaped

SUBJECT: Final = "Queues, exchanges and clients"
DEFAULT_EXCHANGE: Final = "amq.default"
"""What paths call the exchange whose name is empty."""
BARE: Final = "~"
"""The key of a binding with neither routing key nor arguments."""
BETWEEN: Final = "/api/bindings/{vhost}/e/{source}/{kind}/{destination}"
BindingFields = tuple[str, str, str, str, dict[str, Any]]
"""The source, the kind and name of the destination, the routing key, and the arguments."""


class ExchangeSeen(msgspec.Struct, frozen=True, kw_only=True):
    """An exchange. The fields are named after rabbitmqctl's columns."""

    name: str
    type: str
    durable: bool
    auto_delete: bool
    internal: bool
    arguments: dict[str, object]
    policy: str | None
    vhost: str
    flow: ExchangeFlow | None = None
    """What all nodes counted together; None if nothing went through it, or it was not asked."""


class ExchangeFlow(msgspec.Struct, frozen=True, array_like=True):
    """Messages that came to an exchange, their copies that went to queues, and those to none.

    Since the nodes started; `coming`, `going` and `losing` are the same a second, lately.
    """

    vhost: str
    name: str
    came: int
    went: int
    lost: int
    coming: float
    going: float
    losing: float


class BindingSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A binding. The fields are named after rabbitmqctl's columns."""

    source_name: str
    source_kind: str
    destination_name: str
    destination_kind: str
    routing_key: str
    arguments: dict[str, object]
    vhost: str


@operation(name="node count_exchanges")
async def count_exchanges_here(parts: NodeParts, vhost: str | None = None) -> list[ExchangeFlow]:
    """Return what went through the exchanges on this node."""
    flows = parts.flows
    hands = parts.directory.hands
    flows.forget(hands.__contains__)
    told = []
    for place, hand in hands.items():
        if hand.came and vhost in {None, place[0]}:
            counts = hand.came, hand.went, hand.lost
            told.append(ExchangeFlow(*place, *counts, *flows.look(place, *counts)))
    return told


def _together(flows: Iterable[ExchangeFlow]) -> dict[tuple[str, str], ExchangeFlow]:
    """Return the sums of what the nodes counted, by exchange."""
    sums: dict[tuple[str, str], ExchangeFlow] = {}
    for flow in flows:
        place, *counts = (flow.vhost, flow.name), *msgspec.structs.astuple(flow)[2:]
        known = sums.get(place)
        if known is not None:
            others = msgspec.structs.astuple(known)[2:]
            counts = [one + other for one, other in zip(counts, others, strict=True)]
        sums[place] = ExchangeFlow(*place, *counts)
    return sums


@operation(right=IN_VHOSTS, columns=("name", "type"), chooses=True)
async def list_exchanges(
    parts: NodeParts, vhost: Where = None, *, counts: bool = False
) -> list[ExchangeSeen]:
    """List exchanges.

    Columns: name type durable auto_delete internal arguments policy vhost

    Examples:
      leveret ctl list_exchanges
      leveret ctl list_exchanges -p shop name type arguments
    """
    model = await fresh_with(parts, vhost=vhost)
    flows: dict[tuple[str, str], ExchangeFlow] = {}
    if counts:
        told, _ = await ask_each(parts, count_exchanges_here, within_s=TELL_WITHIN_S, vhost=vhost)
        flows = _together(flow for of_node in told.values() for flow in of_node)
    return [
        ExchangeSeen(
            name=exchange.name,
            type=exchange.type,
            durable=exchange.durable,
            auto_delete=exchange.auto_delete,
            internal=exchange.internal,
            arguments=plain_arguments(exchange.arguments),
            policy=policy_name(parts.directory.policies.of_exchange(exchange)),
            vhost=exchange.vhost,
            flow=flows.get(full_name(exchange)),
        )
        for exchange in sorted(within(model, vhost, model.exchanges), key=full_name)
    ]


@list_exchanges.route("GET /api/exchanges", "GET /api/exchanges/{vhost}", counts=True)
async def show_exchanges(_: Call, reply: list[ExchangeSeen]) -> object:
    """List exchanges."""
    return Rows(reply, _exchange)


@list_exchanges.route("GET /api/exchanges/{vhost}/{exchange}")
async def show_exchange(call: Call, vhost: str, exchange: str) -> Shown:
    """Show an exchange."""
    return _exchange(await find_exchange(call, vhost, exchange))


@operation(right=IN_VHOSTS, http="PUT /api/exchanges/{vhost}/{exchange}")
async def declare_exchange(
    parts: NodeParts,
    vhost: str,
    exchange: str,
    type: str = "direct",  # noqa: A002 - RabbitMQ's name
    *,
    durable: bool = False,
    auto_delete: bool = False,
    internal: bool = False,
    arguments: dict[str, Any] = EMPTY,
) -> Outcome:
    """Declare an exchange."""
    is_new = (await fresh_with(parts, vhost=vhost)).exchange(vhost, exchange) is None
    async with direct_channel(parts, vhost) as channel:
        await channel.declare_exchange(
            exchange, type, arguments, durable=durable, auto_delete=auto_delete, internal=internal
        )
    return Outcome(outcome="created" if is_new else "exists")


@operation(right=MANAGEMENT)
async def delete_exchange(
    parts: NodeParts, vhost: str, exchange: str, *, if_unused: bool = False
) -> None:
    """Delete an exchange, if it exists."""
    async with direct_channel(parts, vhost) as channel:
        await channel.delete_exchange(exchange, if_unused=if_unused)


@delete_exchange.route("DELETE /api/exchanges/{vhost}/{exchange}")
async def remove_exchange(call: Call, vhost: str, exchange: str) -> None:
    """Delete an exchange. With `if-unused=true`, the call fails if the exchange has bindings."""
    await find_exchange(call, vhost, exchange)
    if_unused = call.query.get("if-unused") == "true"
    await call.ask(delete_exchange, vhost=vhost, exchange=exchange, if_unused=if_unused)


async def find_exchange(call: Call, vhost: str, exchange: str) -> ExchangeSeen:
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


@operation(right=IN_VHOSTS, columns=BindingSeen.__struct_fields__[:-1], chooses=True)
async def list_bindings(parts: NodeParts, vhost: Where = None) -> list[BindingSeen]:
    """List bindings, including those of the default exchange.

    Columns: source_name source_kind destination_name destination_kind routing_key arguments vhost

    Examples:
      leveret ctl list_bindings
      leveret ctl list_bindings -q source_name routing_key destination_name
    """
    model = await fresh_with(parts, vhost=vhost)
    queues = sorted(within(model, vhost, model.queues), key=full_name)
    made = [one for one in model.bindings() if vhost in {None, one.vhost}]
    made.sort(key=lambda one: (one.source, one.destination, one.routing_key))
    return await shaped(queues, _default_binding) + await shaped(made, _binding_seen)


def _default_binding(queue: Queue) -> BindingSeen:
    """Return one that nobody made: the default exchange has it by its nature."""
    return BindingSeen(
        source_name="",
        source_kind="exchange",
        destination_name=queue.name,
        destination_kind="queue",
        routing_key=queue.name,
        arguments={},
        vhost=queue.vhost,
    )


def _binding_seen(binding: Binding) -> BindingSeen:
    return BindingSeen(
        source_name=binding.source,
        source_kind="exchange",
        destination_name=binding.destination,
        destination_kind=binding.kind,
        routing_key=binding.routing_key,
        arguments=plain_arguments(binding.arguments),
        vhost=binding.vhost,
    )


@list_bindings.route("GET /api/bindings", "GET /api/bindings/{vhost}")
async def show_bindings(call: Call, vhost: str | None = None) -> object:
    """List bindings, including those of the default exchange."""
    return await _bindings(call, vhost)


@list_bindings.route("GET /api/exchanges/{vhost}/{exchange}/bindings/source")
async def show_bindings_from(call: Call, vhost: str, exchange: str) -> object:
    """List the bindings that lead from an exchange to queues and other exchanges."""
    name = (await find_exchange(call, vhost, exchange)).name
    return await _bindings(call, vhost, source_name=name)


@list_bindings.route("GET /api/exchanges/{vhost}/{exchange}/bindings/destination")
async def show_bindings_to_exchange(call: Call, vhost: str, exchange: str) -> object:
    """List the bindings that lead to an exchange."""
    name = (await find_exchange(call, vhost, exchange)).name
    return await _bindings(call, vhost, destination_kind="exchange", destination_name=name)


@list_bindings.route("GET /api/queues/{vhost}/{queue}/bindings")
async def show_bindings_to_queue(call: Call, vhost: str, queue: str) -> object:
    """List the bindings of a queue."""
    await queue_in_path(call, vhost, queue)
    return await _bindings(call, vhost, destination_kind="queue", destination_name=queue)


@list_bindings.route(f"GET {BETWEEN}")
async def show_bindings_between(call: Call, vhost: str) -> object:
    """List the bindings that route messages from the exchange SOURCE to DESTINATION.

    KIND is `q` if DESTINATION is a queue, and `e` if it is an exchange.
    """
    return await _bindings(call, vhost, **_ends(call))


@operation(right=MANAGEMENT)
async def bind(parts: NodeParts, vhost: str, binding: BindingFields) -> None:
    """Bind a queue or an exchange to an exchange."""
    async with direct_channel(parts, vhost) as channel:
        await channel.bind(*binding)


@bind.route(f"POST {BETWEEN}")
async def add_binding(
    call: Call, vhost: str, routing_key: str = "", arguments: dict[str, Any] = EMPTY
) -> HttpReply:
    """Add a binding."""
    source, kind, destination = _ends(call).values()
    await call.ask(bind, vhost=vhost, binding=(source, kind, destination, routing_key, arguments))
    key = quote(_key(routing_key, arguments), safe="")
    return HttpReply(201, headers={"location": f"{quote(destination, safe='')}/{key}"})


@list_bindings.route(f"GET {BETWEEN}/{{key}}")
async def show_binding(call: Call, vhost: str, key: str) -> Shown:
    """Show a binding. KEY is the binding's `properties_key`."""
    return _binding(await _find_binding(call, vhost, key))


@operation(right=MANAGEMENT)
async def unbind(parts: NodeParts, vhost: str, binding: BindingFields) -> None:
    """Delete a binding, if it exists."""
    source, kind, destination, routing_key, arguments = binding
    declared: Mapping[str, Any] = arguments
    for one in parts.catalog.model.bindings_to(vhost, cast("DestinationKind", kind), destination):
        # Use the stored arguments, because JSON doesn't preserve the AMQP types of numbers.
        is_same = (one.source, one.routing_key) == (source, routing_key)
        if is_same and plain_arguments(one.arguments) == arguments:
            declared = decode_arguments(one.arguments)
    async with direct_channel(parts, vhost) as channel:
        await channel.bind(source, kind, destination, routing_key, declared, unbind=True)


@unbind.route(f"DELETE {BETWEEN}/{{key}}")
async def remove_binding(call: Call, vhost: str, key: str) -> None:
    """Delete a binding."""
    found = await _find_binding(call, vhost, key)
    source, kind, destination = _ends(call).values()
    await call.ask(
        unbind, vhost=vhost, binding=(source, kind, destination, found.routing_key, found.arguments)
    )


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
