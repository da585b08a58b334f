"""The routes of RabbitMQ's plug-in for managing streams."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import to_builtins

from leveret.management.http.paging import Rows, Shown
from leveret.management.http.request import Call
from leveret.management.http.routing import route
from leveret.management.operations.streams import (
    StreamConsumer,
    StreamPublisher,
    list_stream_consumers,
    list_stream_publishers,
    list_stream_tracking,
)

from .clients import show_connections


@route("GET /api/stream/connections", "GET /api/stream/connections/{vhost}")
async def show_stream_connections(call: Call, vhost: str | None = None) -> object:
    """List the connections that use the stream protocol."""
    found = await show_connections.run(call, vhost)
    assert isinstance(found, Rows)
    found.rows = [one for one in found.rows if one.connection.protocol == "stream"]
    return found


@route(
    "GET /api/stream/publishers",
    "GET /api/stream/publishers/{vhost}",
    "GET /api/stream/publishers/{vhost}/{queue}",
    "GET /api/stream/connections/{vhost}/{name}/publishers",
)
async def show_stream_publishers(call: Call, vhost: str | None = None) -> object:
    """List the publishers that use the stream protocol."""
    return _rows(call, (await call.ask(list_stream_publishers, vhost=vhost)).rows)


@route(
    "GET /api/stream/consumers",
    "GET /api/stream/consumers/{vhost}",
    "GET /api/stream/consumers/{vhost}/{queue}",
    "GET /api/stream/connections/{vhost}/{name}/consumers",
)
async def show_stream_consumers(call: Call, vhost: str | None = None) -> object:
    """List the consumers that use the stream protocol."""
    return _rows(call, (await call.ask(list_stream_consumers, vhost=vhost)).rows)


@route("GET /api/stream/{vhost}/{queue}/tracking")
async def show_stream_tracking(call: Call, vhost: str, queue: str) -> Shown:
    """Show the offsets that consumers have stored in a stream.

    For each publisher that has a name, the response also contains the last publishing ID.
    To get only the offsets, add `type=offset`. To get only the publishers, add `type=writer`.
    """
    rows = (await call.ask(list_stream_tracking, vhost=vhost, queue=queue)).rows
    wanted = call.request.query_params.get("type")
    return {
        f"{kind}s": {one.reference: one.value for one in rows if one.type == kind}
        for kind in ((wanted,) if wanted in {"offset", "writer"} else ("offset", "writer"))
    }


def _rows(call: Call, rows: Sequence[StreamPublisher | StreamConsumer]) -> object:
    name, queue = call.path.get("name"), call.path.get("queue")
    chosen = [
        one for one in rows if name in {None, one.connection.name} and queue in {None, one.stream}
    ]
    return Rows(chosen, _shown, lambda one: one.stream)


def _shown(row: StreamPublisher | StreamConsumer) -> Shown:
    shown: Shown = to_builtins(row)
    shown["queue"] = {"name": shown.pop("stream"), "vhost": shown.pop("vhost")}
    shown["connection_details"] = shown.pop("connection")
    return shown
