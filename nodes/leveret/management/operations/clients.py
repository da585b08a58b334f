"""Operations that list and close client connections, channels and consumers.

A connection's ID is its node's name and a number, such as `node-1.17`. The ID is unique until that
node restarts.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec
import trio

from leveret.actors import ActorStopped
from leveret.amqp.json_tables import table_to_json
from leveret.broker.connections.descriptions import (
    ConnectionDescription,
    DescribeConnection,
    LinkDescription,
)
from leveret.transport import NodeId

from .access_rules import ConnectionAccess, Tag, check_tag, is_own_name
from .cluster.lookup import find_member
from .cluster_wide import call_all_nodes
from .http_call import ApiCall, HttpError, ignore_not_found, not_found
from .number_validation import is_whole_number
from .operation import CommandTarget, columns_argument, operation, vhost_option
from .replies import ClusterListing, Rates, Totals
from .rows import JsonObject, Rows, map_cooperatively, pick_fields
from .stats import MESSAGE_STATS, stats_json
from .table import OperationError

SUBJECT: Final = "Queues, exchanges and clients"
if TYPE_CHECKING:
    from leveret.broker.connections.listener import ConnectedClient

    from .context import NodeContext
    from .rates import RateTracker

DESCRIBE_TIMEOUT_S: Final = 1.0
"""The timeout for a connection to describe its channels. If it expires, the client isn't reading,
and the connection is listed without channels."""
RPC_TIMEOUT_S: Final = 4.0
CLOSE_TIMEOUT_S: Final = 4.0
DEFAULT_CLOSE_REASON: Final = "Closed via management plugin"
"""RabbitMQ's close reason for requests without an `x-reason` header."""


class ConsumerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A consumer. The names and order of the fields match rabbitmqctl's columns."""

    queue_name: str
    channel_pid: str
    consumer_tag: str
    ack_required: bool
    prefetch_count: int
    priority: int
    exclusive: bool
    vhost: str


class ChannelInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A channel. The names and order of the fields match rabbitmqctl's columns."""

    pid: str
    user: str
    consumer_count: int
    messages_unacknowledged: int
    connection: str
    number: int
    vhost: str
    confirm: bool
    transactional: bool
    prefetch_count: int
    global_prefetch_count: int
    counts: dict[str, int] = {}
    """The channel's non-zero counters, by their field names in `ActivityCounts`."""
    rates: dict[str, float] = {}


class ConnectionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A connection. The names and order of the fields match rabbitmqctl's columns.

    `state` is running, blocked (by an alarm), closing or sending. "sending" means that the client
    isn't reading, and then its channels are unknown.
    """

    pid: str
    user: str
    peer_host: str
    peer_port: int
    state: str
    channels: int | None
    name: str
    user_provided_name: str
    node: str
    vhost: str
    host: str
    port: int
    ssl: bool
    timeout: int
    """The heartbeat interval in seconds, or 0 if heartbeats are off."""
    connected_at: int = 0
    """The time when the client connected, in milliseconds since 1970."""
    client_properties: dict[str, object] = {}
    auth_mechanism: str = ""
    channel_max: int = 0
    frame_max: int = 0
    recv_oct: int = 0
    send_oct: int = 0
    recv_rate: float = 0.0
    """The recent rate of received bytes per second; `send_rate` is the same for sent bytes."""
    send_rate: float = 0.0
    protocol: str = "AMQP 0-9-1"


class ClientInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A connection with its channels, consumers and AMQP 1.0 links."""

    connection: ConnectionInfo
    channels: list[ChannelInfo]
    consumers: list[ConsumerInfo]
    links: list[LinkDescription] = []


class ClosedCount(msgspec.Struct, frozen=True, kw_only=True):
    """The number of connections that were asked to close."""

    connections: int


@operation(access=ConnectionAccess())
async def list_clients(
    context: NodeContext, vhost: str | None = None, queue: str | None = None
) -> ClusterListing[ClientInfo]:
    """Return all connections, or with a queue those that consume from it."""
    only: dict[str, object] = {}
    if vhost is not None and queue is not None:
        found = context.catalog.model.queue(vhost, queue)
        if found is None:
            return ClusterListing(rows=[], silent=[])
        only = {"uid": found.uid}

    async def fallback(node: NodeId) -> list[ClientInfo]:
        replies = await context.rpc.call(node, list_local_clients, timeout_s=RPC_TIMEOUT_S)
        place = (vhost, queue)
        return [
            one for one in replies if any((c.vhost, c.queue_name) == place for c in one.consumers)
        ]

    replies, silent = await call_all_nodes(
        context,
        list_local_clients,
        timeout_s=RPC_TIMEOUT_S,
        fallback=fallback,
        **only,
    )
    return ClusterListing(
        rows=[client for node in sorted(replies) for client in replies[node]],
        silent=silent,
    )


@list_clients.command(columns_argument(ConnectionInfo))
def list_connections(
    target: CommandTarget, reply: ClusterListing[ClientInfo], columns: tuple[str, ...]
) -> None:
    """List the client connections of all nodes.

    Columns: pid user peer_host peer_port state channels name user_provided_name node vhost host
    port ssl timeout connected_at client_properties auth_mechanism channel_max frame_max recv_oct
    send_oct recv_rate send_rate protocol

    close_connection needs the pid. The state is running, blocked (by an alarm), closing, or
    sending (to a client that does not read).

    Examples:
      leveret ctl list_connections
      leveret ctl list_connections pid user vhost user_provided_name
    """
    chosen = columns or ("pid", "user", "peer_host", "peer_port", "state", "channels")
    if not columns and target.is_table_output:
        chosen = (*chosen, "protocol", "user_provided_name")
    target.print_table([client.connection for client in reply.rows], chosen)
    target.warn_unresponsive(reply.silent, "the list lacks some connections")


@list_clients.command(columns_argument(ChannelInfo))
def list_channels(
    target: CommandTarget, reply: ClusterListing[ClientInfo], columns: tuple[str, ...]
) -> None:
    """List the channels of all connections.

    Columns: pid user consumer_count messages_unacknowledged connection number vhost confirm
    transactional prefetch_count global_prefetch_count

    Examples:
      leveret ctl list_channels
      leveret ctl list_channels pid confirm prefetch_count
    """
    rows = [channel for client in reply.rows for channel in client.channels]
    target.print_table(
        rows, columns or ("pid", "user", "consumer_count", "messages_unacknowledged")
    )
    target.warn_unresponsive(reply.silent, "the list lacks some channels")


@list_clients.command(vhost_option(), columns_argument(ConsumerInfo))
def list_consumers(target: CommandTarget, vhost: str, columns: tuple[str, ...]) -> None:
    """List consumers.

    Columns: queue_name channel_pid consumer_tag ack_required prefetch_count priority exclusive
    vhost

    Examples:
      leveret ctl list_consumers
      leveret ctl list_consumers -p shop queue_name consumer_tag
    """
    reply = target.invoke(list_clients)
    consumers = [consumer for client in reply.rows for consumer in client.consumers]
    rows = [consumer for consumer in consumers if consumer.vhost == vhost]
    default = ("queue_name", "channel_pid", "consumer_tag", "ack_required", "prefetch_count")
    target.print_table(rows, columns or default)
    target.warn_unresponsive(reply.silent, "the list lacks some consumers")


@operation(name="node list_clients")
async def list_local_clients(context: NodeContext, uid: int | None = None) -> list[ClientInfo]:
    """Return this node's clients, or those that consume from a queue."""
    rate_tracker = context.client_rates
    clients = context.listener.clients()
    numbers = {client.session.number for client in clients}
    rate_tracker.prune(lambda key: key[0] in numbers)
    if uid is not None:
        consuming = {id(one.connection) for one in context.directory.consumers(uid)}
        clients = [client for client in clients if id(client.ref) in consuming]
    described: dict[int, ConnectionDescription] = {}

    async def describe(client: ConnectedClient) -> None:
        try:
            described[client.session.number] = await client.ref.ask(
                DescribeConnection(), within_s=DESCRIBE_TIMEOUT_S
            )
        except (ActorStopped, trio.TooSlowError):
            return

    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(describe, client)
    return await map_cooperatively(
        clients,
        lambda client: _client_info(
            context, rate_tracker, client, described.get(client.session.number)
        ),
    )


def _client_info(
    context: NodeContext,
    rate_tracker: RateTracker,
    client: ConnectedClient,
    description: ConnectionDescription | None,
) -> ClientInfo:
    session, node = client.session, context.identity.name
    pid = f"{node}.{session.number}"
    received, sent = client.flow.received_bytes, session.sent_bytes
    receiving, sending = rate_tracker.sample((session.number, 0), received, sent)
    channels = description.channels if description is not None else []
    return ClientInfo(
        links=description.links if description is not None else [],
        connection=ConnectionInfo(
            pid=pid,
            user=session.user,
            peer_host=client.peer[0],
            peer_port=client.peer[1],
            state=description.state if description is not None else "sending",
            channels=len(channels) if description is not None else None,
            name=session.name,
            user_provided_name=session.client_name,
            node=node,
            vhost=session.vhost,
            host=client.local[0],
            port=client.local[1],
            ssl=client.is_tls,
            timeout=session.heartbeat_s,
            connected_at=session.connected_at_ms,
            client_properties=table_to_json(session.client_properties),
            auth_mechanism=session.mechanism,
            channel_max=session.channel_max,
            frame_max=session.frame_max,
            recv_oct=received,
            send_oct=sent,
            recv_rate=receiving,
            send_rate=sending,
            protocol=session.protocol,
        ),
        channels=[
            ChannelInfo(
                pid=f"{pid}.{channel.number}",
                user=session.user,
                consumer_count=len(channel.consumers),
                messages_unacknowledged=channel.unacknowledged,
                connection=pid,
                number=channel.number,
                vhost=session.vhost,
                confirm=channel.confirm,
                transactional=channel.transactional,
                prefetch_count=channel.prefetch,
                global_prefetch_count=channel.global_prefetch,
                counts=channel.counts,
                rates=_channel_rates(
                    rate_tracker, (session.number, channel.number), channel.counts
                ),
            )
            for channel in channels
        ],
        consumers=[
            ConsumerInfo(
                queue_name=queue.name,
                channel_pid=f"{pid}.{channel.number}",
                consumer_tag=consumer.tag,
                ack_required=consumer.ack_required,
                prefetch_count=consumer.prefetch,
                priority=consumer.priority,
                exclusive=consumer.exclusive,
                vhost=session.vhost,
            )
            for channel in channels
            for consumer in channel.consumers
            if (queue := context.catalog.model.queue_by_uid(consumer.uid)) is not None
        ],
    )


def _channel_rates(
    rate_tracker: RateTracker, channel: tuple[int, int], counts: dict[str, int]
) -> dict[str, float]:
    return {name: rate_tracker.sample((*channel, name), count)[0] for name, count in counts.items()}


@operation(access=ConnectionAccess(), success_message="connection {pid} is closing")
async def close_connection(
    context: NodeContext, pid: str, reason: str, user: str | None = None
) -> ClosedCount:
    """Close the connection PID.

    list_connections shows the PID. The client gets the REASON, with the code 320
    (CONNECTION_FORCED). Most clients connect again.

    Examples:
      leveret ctl close_connection node-1.17 "the till is being repaired"
    """
    name, dot, number = pid.rpartition(".")
    if not dot or not is_whole_number(number):
        raise OperationError(
            "refused",
            f"there is no connection {pid!r}; a connection ID looks like node-1.17",
            remedy="run `leveret ctl list_connections pid name`; the first column shows the IDs",
        )
    close = partial(
        context.rpc.call,
        NodeId(find_member(context, name).id),
        close_local_connection,
        timeout_s=CLOSE_TIMEOUT_S,
        number=int(number),
        reason=reason,
    )
    if user is None:
        return await close()
    try:
        return await close(user=user)
    except OperationError as error:
        if error.kind != "malformed":
            raise
    # Nodes of the first release don't check the connection's user, so check it here.
    whose = pid, user
    replies = await list_clients(context)
    if all((one.connection.pid, one.connection.user) != whose for one in replies.rows):
        raise _connection_not_found(pid)
    return await close()


@operation(name="node close_connection")
async def close_local_connection(
    context: NodeContext, number: int, reason: str, user: str | None = None
) -> ClosedCount:
    """End a connection of this node."""
    for client in context.listener.clients():
        session = client.session
        if session.number == number and user in {None, session.user}:
            client.close(reason)
            return ClosedCount(connections=1)
    raise _connection_not_found(f"{context.identity.name}.{number}")


def _connection_not_found(pid: str) -> OperationError:
    return OperationError(
        "not_found",
        f"no connection {pid}",
        remedy="run `leveret ctl list_connections pid name`; the first column shows the IDs",
    )


@operation()
async def close_all_connections(
    context: NodeContext, reason: str, vhost: str | None = None
) -> ClusterListing[ClosedCount]:
    """Close all connections to a virtual host.

    The clients get the REASON. Most of them connect again.

    Examples:
      leveret ctl close_all_connections -p shop "closed for the night"
      leveret ctl close_all_connections --global "maintenance"
    """
    replies, silent = await call_all_nodes(
        context,
        close_all_local_connections,
        timeout_s=CLOSE_TIMEOUT_S,
        reason=reason,
        vhost=vhost,
    )
    return ClusterListing(rows=[replies[node] for node in sorted(replies)], silent=silent)


@close_all_connections.command(
    vhost_option(),
    click.Option(["--global", "is_global"], is_flag=True, help="In all virtual hosts."),
)
def _close_all(target: CommandTarget, reason: str, vhost: str, *, is_global: bool) -> None:
    listed = target.invoke(close_all_connections, reason=reason, vhost=None if is_global else vhost)
    count = sum(closed.connections for closed in listed.rows)
    target.print_result(ClosedCount(connections=count), f"{count} connections are closing")
    target.warn_unresponsive(listed.silent, "some connections stay open")


@operation(name="node close_all_connections")
async def close_all_local_connections(
    context: NodeContext, reason: str, vhost: str | None = None
) -> ClosedCount:
    """End this node's connections."""
    chosen = [
        client
        for client in context.listener.clients()
        if vhost is None or client.session.vhost == vhost
    ]
    for client in chosen:
        client.close(reason)
    return ClosedCount(connections=len(chosen))


@list_clients.route(
    "GET /api/connections",
    "GET /api/vhosts/{vhost}/connections",
    "GET /api/connections/username/{user}",
)
async def show_connections(call: ApiCall, vhost: str | None = None) -> object:
    """List client connections, from all nodes of the cluster."""
    _require_tag_for_other_user(call, "monitoring")
    rows = await _list_clients(call, vhost=vhost)
    return Rows(rows, _connection_json, lambda one: one.connection.name)


@list_clients.route("GET /api/stream/connections", "GET /api/stream/connections/{vhost}")
async def show_stream_connections(call: ApiCall, vhost: str | None = None) -> object:
    """List the connections that use the stream protocol."""
    found = await show_connections(call, vhost)
    assert isinstance(found, Rows)
    found.rows = [one for one in found.rows if one.connection.protocol == "stream"]
    return found


@list_clients.route("GET /api/connections/{name}", "GET /api/stream/connections/{vhost}/{name}")
async def show_connection(call: ApiCall, name: str) -> JsonObject:
    """Show a connection."""
    return _connection_json(await _find_client(call, name))


@list_clients.route("GET /api/connections/{name}/sessions")
async def show_sessions(call: ApiCall, name: str) -> object:
    """List the links of an AMQP 1.0 connection, grouped by session."""
    sessions: dict[int, dict[str, Any]] = {}
    for link in (await _find_client(call, name)).links:
        link_json = msgspec.structs.asdict(link)
        number, is_outgoing = link_json.pop("channel_number"), link_json.pop("is_outgoing")
        link_json["source_address" if is_outgoing else "target_address"] = link_json.pop("address")
        empty = {"channel_number": number, "incoming_links": [], "outgoing_links": []}
        session = sessions.setdefault(number, empty)
        session["outgoing_links" if is_outgoing else "incoming_links"].append(link_json)
    return list(sessions.values())


@close_connection.route(
    "DELETE /api/connections/{name}",
    "DELETE /api/connections/username/{user}",
    "DELETE /api/stream/connections/{vhost}/{name}",
)
async def close_connections(call: ApiCall, name: str | None = None) -> None:
    """Close the specified connections.

    To give the clients a reason, set the request header `x-reason`.
    """
    _require_tag_for_other_user(call, "administrator")
    reason = call.request.headers.get("x-reason") or DEFAULT_CLOSE_REASON
    for client in [await _find_client(call, name)] if name else await _list_clients(call):
        pid, user = client.connection.pid, client.connection.user
        with ignore_not_found():
            await call.invoke(close_connection, pid=pid, reason=reason, user=user)


@list_clients.route(
    "GET /api/channels", "GET /api/vhosts/{vhost}/channels", "GET /api/connections/{name}/channels"
)
async def show_channels(call: ApiCall, vhost: str | None = None, name: str | None = None) -> object:
    """List the channels of client connections."""
    clients = [await _find_client(call, name)] if name else await _list_clients(call, vhost=vhost)
    rows = [(client, channel) for client in clients for channel in client.channels]
    return Rows(rows, _channel_json, _channel_name)


@list_clients.route("GET /api/channels/{name}")
async def show_channel(call: ApiCall, name: str) -> JsonObject:
    """Show a channel with its consumers."""
    for client in await _list_clients(call):
        for channel in client.channels:
            if _channel_name((client, channel)) == name:
                own = [one for one in client.consumers if one.channel_pid == channel.pid]
                details = [_consumer_json((client, consumer)) for consumer in own]
                return _channel_json((client, channel)) | {"consumer_details": details}
    raise _not_found_or_forbidden(call)


@list_clients.route("GET /api/consumers", "GET /api/consumers/{vhost}")
async def show_consumers(call: ApiCall) -> object:
    """List consumers."""
    clients = await _list_clients(call)
    rows = [(client, consumer) for client in clients for consumer in client.consumers]
    return Rows(rows, _consumer_json, lambda row: row[1].consumer_tag)


async def consumers_of(call: ApiCall, vhost: str, queue: str) -> list[JsonObject]:
    """Return the consumers of a queue that the caller may see."""
    clients = await call.invoke(list_clients, vhost=vhost, queue=queue)
    return [
        _consumer_json((client, consumer))
        for client in clients.rows
        for consumer in client.consumers
        if (consumer.vhost, consumer.queue_name) == (vhost, queue)
    ]


async def _list_clients(call: ApiCall, *, vhost: str | None = None) -> list[ClientInfo]:
    """Return the connections, filtered by the virtual host or user in the path.

    vhost: if given, the caller must have permissions in this virtual host.

    Raises:
        HttpError: the virtual host doesn't exist.
    """
    path_vhost, user = call.path_params.get("vhost"), call.path_params.get("user")
    if path_vhost is not None and call.context.catalog.model.vhost(path_vhost) is None:
        raise not_found()
    return [
        client
        for client in (await call.invoke(list_clients, vhost=vhost)).rows
        if path_vhost in {None, client.connection.vhost} and user in {None, client.connection.user}
    ]


def _require_tag_for_other_user(call: ApiCall, tag: Tag) -> None:
    """Require `tag` if the path names a user other than the caller."""
    user = call.path_params.get("user")
    if user is not None and not is_own_name(call.context, call.principal, user):
        check_tag(call.principal, tag)


def _not_found_or_forbidden(call: ApiCall) -> HttpError:
    """Return a 404 error for a connection or channel that wasn't found.

    If the user may not see other users' connections, raise a permission error instead.
    """
    check_tag(call.principal, "monitoring")
    return not_found()


async def _find_client(call: ApiCall, name: str) -> ClientInfo:
    for client in await _list_clients(call):
        known = client.connection.name
        if name in {known, known.replace(" ", "+")}:  # rabbit-hole encodes a space as +
            return client
    raise _not_found_or_forbidden(call)


def _connection_json(client: ClientInfo) -> JsonObject:
    one = client.connection
    return {
        **pick_fields(one, "name", "node", "vhost", "user"),
        "user_who_performed_action": one.user,
        **pick_fields(one, "user_provided_name", "protocol"),
        "type": "network",
        **pick_fields(one, "state", "connected_at", "client_properties"),
        **pick_fields(one, "host", "port", "peer_host", "peer_port"),
        "channels": one.channels or 0,
        **pick_fields(one, "channel_max", "frame_max", "timeout", "auth_mechanism", "ssl"),
        "recv_oct": one.recv_oct,
        "recv_oct_details": {"rate": one.recv_rate},
        "send_oct": one.send_oct,
        "send_oct_details": {"rate": one.send_rate},
    }


def _channel_name(row: tuple[ClientInfo, ChannelInfo]) -> str:
    client, channel = row
    return f"{client.connection.name} ({channel.number})"


def _channel_json(row: tuple[ClientInfo, ChannelInfo]) -> JsonObject:
    client, channel = row
    stats = msgspec.convert(channel.counts, Totals), msgspec.convert(channel.rates, Rates)
    return {
        "name": _channel_name(row),
        "number": channel.number,
        "node": client.connection.node,
        "vhost": channel.vhost,
        "user": channel.user,
        "user_who_performed_action": channel.user,
        "state": "running",
        "connection_details": pick_fields(client.connection, "name", "peer_host", "peer_port"),
        **pick_fields(channel, "consumer_count", "confirm", "transactional", "prefetch_count"),
        **pick_fields(channel, "global_prefetch_count", "messages_unacknowledged"),
        **dict.fromkeys(("messages_unconfirmed", "messages_uncommitted", "acks_uncommitted"), 0),
        "message_stats": stats_json(MESSAGE_STATS, [stats]),
    }


def _consumer_json(row: tuple[ClientInfo, ConsumerInfo]) -> JsonObject:
    client, consumer = row
    connection = client.connection
    number = int(consumer.channel_pid.rpartition(".")[2])
    return {
        "consumer_tag": consumer.consumer_tag,
        "active": True,
        "activity_status": "up",
        **pick_fields(consumer, "ack_required", "prefetch_count", "exclusive"),
        "arguments": {"x-priority": consumer.priority} if consumer.priority else {},
        "consumer_timeout": 0,
        "queue": {"name": consumer.queue_name, "vhost": consumer.vhost},
        "channel_details": {
            "name": f"{connection.name} ({number})",
            "number": number,
            "node": connection.node,
            "connection_name": connection.name,
            **pick_fields(connection, "user", "peer_host", "peer_port"),
        },
    }
