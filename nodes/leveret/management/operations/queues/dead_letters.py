"""Queues where dead letters come to lie, and whose: as the catalog says, nobody is asked."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
import trio

from leveret.broker.arguments import decode_arguments
from leveret.broker.policies.merging import effective_text
from leveret.broker.routing.explaining import explain
from leveret.broker.routing.router import Routers
from leveret.catalog.model import Exchange, Model
from leveret.management.operations.changes import fresh_with
from leveret.management.operations.http_call import Call
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import IN_VHOSTS
from leveret.management.operations.rows import PAGE_SIZE, ROWS_AT_ONCE, Shown

from .counts import queues_of
from .listing import QueueNamed, describe_queues

SOURCES_MAX: Final = 10
"""Named of each."""


class Grave(msgspec.Struct, frozen=True, kw_only=True):
    """A queue, and the first of those whose dead letters may come to it."""

    vhost: str
    queue: str
    sources: list[str]


@operation(right=IN_VHOSTS)
async def list_graves(parts: NodeParts, vhost: str | None = None) -> list[Grave]:
    """Return the queues that dead letters may come to, each with where from."""
    model = await fresh_with(parts, vhost=vhost)
    policies = parts.directory.policies
    routers = Routers(model, decode=decode_arguments, alternate=policies.alternate)
    ways: dict[tuple[str, str, str | None], set[str]] = {}
    graves: dict[tuple[str, str], list[str]] = {}
    for place, queue in enumerate(queues_of(model, vhost, None)):
        if not place % ROWS_AT_ONCE:
            await trio.lowlevel.checkpoint()
        given, definition = decode_arguments(queue.arguments), policies.definition(queue)
        exchange = effective_text(given, definition, "x-dead-letter-exchange")
        if exchange is None:
            continue
        key = effective_text(given, definition, "x-dead-letter-routing-key")
        way = queue.vhost, exchange, key
        if way not in ways:
            ways[way] = _reached(model, routers, *way, alternate=policies.alternate)
        for name in ways[way]:
            sources = graves.setdefault((queue.vhost, name), [])
            if len(sources) < SOURCES_MAX:
                sources.append(queue.name)
    return [
        Grave(vhost=where, queue=name, sources=sorted(sources))
        for (where, name), sources in sorted(graves.items())
        if model.queue(where, name) is not None
    ]


@list_graves.route("GET /api/dead-letters", "GET /api/dead-letters/{vhost}")
async def show_graves(call: Call, reply: list[Grave]) -> list[Shown]:
    """List the queues that contain dead letters. The queue with the most messages comes first.

    The field `dead_letters_of` names the queues that the messages came from.
    """
    sources = {(grave.vhost, grave.queue): grave.sources for grave in reply}
    queues = await describe_queues(call, [QueueNamed(*place) for place in sorted(sources)])
    queues.sort(key=lambda queue: -queue.get("messages", 0))
    return [
        queue | {"dead_letters_of": sources[queue["vhost"], queue["name"]]}
        for queue in queues[:PAGE_SIZE]
    ]


def _reached(
    model: Model,
    routers: Routers,
    vhost: str,
    exchange: str,
    key: str | None,
    *,
    alternate: Callable[[Exchange], str | None],
) -> set[str]:
    """Return the queues that dead letters reach; without a key, all that their own may lead to."""
    start = routers.router(vhost, exchange)
    if start is None:
        return set()
    if key is not None:
        found = explain(routers, start, key, {}, alternate=alternate)
        return {way.destination for way in found if way.kind == "queue"}
    queues: set[str] = set()
    exchanges = [exchange]
    for source in exchanges:  # grows meanwhile
        for binding in model.bindings_from(vhost, source):
            if binding.kind == "queue":
                queues.add(binding.destination)
            elif binding.destination not in exchanges:
                exchanges.append(binding.destination)
    return queues
