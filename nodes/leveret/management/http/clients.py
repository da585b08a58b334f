"""Connections, channels and consumers."""

from __future__ import annotations

from typing import Any, Final

from msgspec import convert, structs

from leveret.management.http.paging import Rows, Shown, fields
from leveret.management.http.request import Call, CallError, not_found, unless_gone
from leveret.management.http.routing import route
from leveret.management.operations.clients import (
    ChannelSeen,
    ClientSeen,
    ConsumerSeen,
    close_connection,
    list_clients,
)
from leveret.management.operations.entities import QueueSeen
from leveret.management.operations.replies import Rates, Totals
from leveret.management.operations.rights import Tag, check_tag

from .stats import MESSAGE_STATS, counted

CLOSED_BY_USER: Final = "Closed via management plugin"
"""RabbitMQ's words, for a call without the header `x-reason`."""


@route(
    "GET /api/connections",
    "GET /api/vhosts/{vhost}/connections",
    "GET /api/connections/username/{user}",
)
async def show_connections(call: Call, vhost: str | None = None) -> object:
    """List client connections, from all nodes of the cluster."""
    _check_user(call, "monitoring")
    rows = await _clients(call, vhost=vhost)
    return Rows(rows, _connection, lambda one: one.connection.name)


@route("GET /api/connections/{name}", "GET /api/stream/connections/{vhost}/{name}")
async def show_connection(call: Call, name: str) -> Shown:
    """Show a connection."""
    return _connection(await _find(call, name))


@route("GET /api/connections/{name}/sessions")
async def show_sessions(call: Call, name: str) -> object:
    """List the links of an AMQP 1.0 connection, grouped by session."""
    sessions: dict[int, dict[str, Any]] = {}
    for link in (await _find(call, name)).links:
        shown = structs.asdict(link)
        number, is_outgoing = shown.pop("channel_number"), shown.pop("is_outgoing")
        shown["source_address" if is_outgoing else "target_address"] = shown.pop("address")
        empty = {"channel_number": number, "incoming_links": [], "outgoing_links": []}
        session = sessions.setdefault(number, empty)
        session["outgoing_links" if is_outgoing else "incoming_links"].append(shown)
    return list(sessions.values())


@route(
    "DELETE /api/connections/{name}",
    "DELETE /api/connections/username/{user}",
    "DELETE /api/stream/connections/{vhost}/{name}",
)
async def close_connections(call: Call, name: str | None = None) -> None:
    """Close the specified connections.

    To give the clients a reason, set the request header `x-reason`.
    """
    _check_user(call, "administrator")
    reason = call.request.headers.get("x-reason") or CLOSED_BY_USER
    for client in [await _find(call, name)] if name else await _clients(call):
        pid, user = client.connection.pid, client.connection.user
        with unless_gone():
            await call.ask(close_connection, pid=pid, reason=reason, user=user)


@route(
    "GET /api/channels", "GET /api/vhosts/{vhost}/channels", "GET /api/connections/{name}/channels"
)
async def show_channels(call: Call, vhost: str | None = None, name: str | None = None) -> object:
    """List the channels of client connections."""
    clients = [await _find(call, name)] if name else await _clients(call, vhost=vhost)
    rows = [(client, channel) for client in clients for channel in client.channels]
    return Rows(rows, _channel, _channel_name)


@route("GET /api/channels/{name}")
async def show_channel(call: Call, name: str) -> Shown:
    """Show a channel with its consumers."""
    for client in await _clients(call):
        for channel in client.channels:
            if _channel_name((client, channel)) == name:
                own = [one for one in client.consumers if one.channel_pid == channel.pid]
                details = [_consumer((client, consumer)) for consumer in own]
                return _channel((client, channel)) | {"consumer_details": details}
    raise _not_seen(call)


@route("GET /api/consumers", "GET /api/consumers/{vhost}")
async def show_consumers(call: Call) -> object:
    """List consumers."""
    clients = await _clients(call)
    rows = [(client, consumer) for client in clients for consumer in client.consumers]
    return Rows(rows, _consumer, lambda row: row[1].consumer_tag)


async def consumers_of(call: Call, queue: QueueSeen) -> list[Shown]:
    """Return the consumers of a queue that the caller may see."""
    clients = await call.ask(list_clients, vhost=queue.vhost, queue=queue.name)
    return [
        _consumer((client, consumer))
        for client in clients.rows
        for consumer in client.consumers
        if (consumer.vhost, consumer.queue_name) == (queue.vhost, queue.name)
    ]


async def _clients(call: Call, *, vhost: str | None = None) -> list[ClientSeen]:
    """Return the connections of the virtual host or the user in the path; of all without.

    vhost: it, if the caller has to have permissions there.

    Raises:
        CallError: there is no such virtual host.
    """
    place, user = call.path.get("vhost"), call.path.get("user")
    if place is not None and call.parts.catalog.model.vhost(place) is None:
        raise not_found()
    return [
        client
        for client in (await call.ask(list_clients, vhost=vhost)).rows
        if place in {None, client.connection.vhost} and user in {None, client.connection.user}
    ]


def _check_user(call: Call, tag: Tag) -> None:
    """Refuse a path that names another user to who has not the tag."""
    if call.path.get("user", call.asker.user) != call.asker.user:
        check_tag(call.asker, tag)


def _not_seen(call: Call) -> CallError:
    """Return the error about what is not there, and refuse who could not see it anyway."""
    check_tag(call.asker, "monitoring")
    return not_found()


async def _find(call: Call, name: str) -> ClientSeen:
    for client in await _clients(call):
        known = client.connection.name
        if name in {known, known.replace(" ", "+")}:  # so rabbit-hole writes a space
            return client
    raise _not_seen(call)


def _connection(client: ClientSeen) -> Shown:
    one = client.connection
    return {
        **fields(one, "name", "node", "vhost", "user"),
        "user_who_performed_action": one.user,
        **fields(one, "user_provided_name", "protocol"),
        "type": "network",
        **fields(one, "state", "connected_at", "client_properties"),
        **fields(one, "host", "port", "peer_host", "peer_port"),
        "channels": one.channels or 0,
        **fields(one, "channel_max", "frame_max", "timeout", "auth_mechanism", "ssl"),
        "recv_oct": one.recv_oct,
        "recv_oct_details": {"rate": one.recv_rate},
        "send_oct": one.send_oct,
        "send_oct_details": {"rate": one.send_rate},
    }


def _channel_name(row: tuple[ClientSeen, ChannelSeen]) -> str:
    client, channel = row
    return f"{client.connection.name} ({channel.number})"


def _channel(row: tuple[ClientSeen, ChannelSeen]) -> Shown:
    client, channel = row
    stats = convert(channel.counts, Totals), convert(channel.rates, Rates)
    return {
        "name": _channel_name(row),
        "number": channel.number,
        "node": client.connection.node,
        "vhost": channel.vhost,
        "user": channel.user,
        "user_who_performed_action": channel.user,
        "state": "running",
        "connection_details": fields(client.connection, "name", "peer_host", "peer_port"),
        **fields(channel, "consumer_count", "confirm", "transactional", "prefetch_count"),
        **fields(channel, "global_prefetch_count", "messages_unacknowledged"),
        **dict.fromkeys(("messages_unconfirmed", "messages_uncommitted", "acks_uncommitted"), 0),
        "message_stats": counted(MESSAGE_STATS, [stats]),
    }


def _consumer(row: tuple[ClientSeen, ConsumerSeen]) -> Shown:
    client, consumer = row
    connection = client.connection
    number = int(consumer.channel_pid.rpartition(".")[2])
    return {
        "consumer_tag": consumer.consumer_tag,
        "active": True,
        "activity_status": "up",
        **fields(consumer, "ack_required", "prefetch_count", "exclusive"),
        "arguments": {"x-priority": consumer.priority} if consumer.priority else {},
        "consumer_timeout": 0,
        "queue": {"name": consumer.queue_name, "vhost": consumer.vhost},
        "channel_details": {
            "name": f"{connection.name} ({number})",
            "number": number,
            "node": connection.node,
            "connection_name": connection.name,
            **fields(connection, "user", "peer_host", "peer_port"),
        },
    }
