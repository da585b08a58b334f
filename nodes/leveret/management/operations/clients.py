"""Connections, channels and consumers: each node tells its own, and ends them.

A connection is called by its node's name and its number there, `node-1.17`: unique until that
node starts again.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec
import trio

from leveret.actors import ActorStopped
from leveret.amqp.plain import plain_table
from leveret.broker.connections.descriptions import ConnectionDescription, Describe, LinkDescription
from leveret.transport import NodeId

from .cluster.naming import find_member
from .cluster_wide import ask_each
from .controls import ControlError
from .http_call import Call, CallError, not_found, unless_gone
from .numbers import is_whole_number
from .operation import Terminal, columns_argument, operation, vhost_option
from .replies import Listed, Rates, Totals
from .rights import OwnClients, Tag, check_tag
from .rows import Rows, Shown, fields, shaped
from .stats import MESSAGE_STATS, counted

SUBJECT: Final = "Queues, exchanges and clients"
if TYPE_CHECKING:
    from leveret.broker.connections.listener import Client

    from .parts import NodeParts
    from .rates import Flows

DESCRIBE_WITHIN_S: Final = 1.0
"""A connection that has not told by then is shown without its channels: it waits for a client that
does not read."""
TELL_WITHIN_S: Final = 4.0
END_WITHIN_S: Final = 4.0
CLOSED_BY_USER: Final = "Closed via management plugin"
"""RabbitMQ's words, for a call without the header `x-reason`."""


class ConsumerSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A consumer; names and order of the fields are rabbitmqctl's columns."""

    queue_name: str
    channel_pid: str
    consumer_tag: str
    ack_required: bool
    prefetch_count: int
    priority: int
    exclusive: bool
    vhost: str


class ChannelSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A channel; likewise."""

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
    """What it did, by the names of `Counts`; without those that are 0."""
    rates: dict[str, float] = {}


class ConnectionSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A connection; likewise.

    `state` is running, blocked (by an alarm), closing, or sending: to a client that does not read,
    and then nobody knows of its channels.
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
    """The heartbeat, in seconds; 0 without."""
    connected_at: int = 0
    """Milliseconds since 1970."""
    client_properties: dict[str, object] = {}
    auth_mechanism: str = ""
    channel_max: int = 0
    frame_max: int = 0
    recv_oct: int = 0
    send_oct: int = 0
    recv_rate: float = 0.0
    """Octets a second, lately; likewise `send_rate`."""
    send_rate: float = 0.0
    protocol: str = "AMQP 0-9-1"


class ClientSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A connection with what it has."""

    connection: ConnectionSeen
    channels: list[ChannelSeen]
    consumers: list[ConsumerSeen]
    links: list[LinkDescription] = []


class Closed(msgspec.Struct, frozen=True, kw_only=True):
    """How many connections were told to end."""

    connections: int


@operation(right=OwnClients())
async def list_clients(
    parts: NodeParts, vhost: str | None = None, queue: str | None = None
) -> Listed[ClientSeen]:
    """Return all connections, or with a queue those that consume from it."""
    only: dict[str, object] = {}
    if vhost is not None and queue is not None:
        found = parts.catalog.model.queue(vhost, queue)
        if found is None:
            return Listed(rows=[], silent=[])
        only = {"uid": found.uid}

    async def as_before(node: NodeId) -> list[ClientSeen]:
        told = await parts.admin.ask(node, list_clients_here, within_s=TELL_WITHIN_S)
        place = (vhost, queue)
        return [one for one in told if any((c.vhost, c.queue_name) == place for c in one.consumers)]

    told, silent = await ask_each(
        parts,
        list_clients_here,
        within_s=TELL_WITHIN_S,
        as_before=as_before,
        **only,
    )
    return Listed(
        rows=[client for node in sorted(told) for client in told[node]],
        silent=silent,
    )


@list_clients.command(columns_argument(ConnectionSeen))
def list_connections(target: Terminal, reply: Listed[ClientSeen], columns: tuple[str, ...]) -> None:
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
    if not columns and target.is_for_people:
        chosen = (*chosen, "protocol", "user_provided_name")
    target.show([client.connection for client in reply.rows], chosen)
    target.warn_of(reply.silent, "the list lacks some connections")


@list_clients.command(columns_argument(ChannelSeen))
def list_channels(target: Terminal, reply: Listed[ClientSeen], columns: tuple[str, ...]) -> None:
    """List the channels of all connections.

    Columns: pid user consumer_count messages_unacknowledged connection number vhost confirm
    transactional prefetch_count global_prefetch_count

    Examples:
      leveret ctl list_channels
      leveret ctl list_channels pid confirm prefetch_count
    """
    rows = [channel for client in reply.rows for channel in client.channels]
    target.show(rows, columns or ("pid", "user", "consumer_count", "messages_unacknowledged"))
    target.warn_of(reply.silent, "the list lacks some channels")


@list_clients.command(vhost_option(), columns_argument(ConsumerSeen))
def list_consumers(target: Terminal, vhost: str, columns: tuple[str, ...]) -> None:
    """List consumers.

    Columns: queue_name channel_pid consumer_tag ack_required prefetch_count priority exclusive
    vhost

    Examples:
      leveret ctl list_consumers
      leveret ctl list_consumers -p shop queue_name consumer_tag
    """
    reply = target.do(list_clients)
    consumers = [consumer for client in reply.rows for consumer in client.consumers]
    rows = [consumer for consumer in consumers if consumer.vhost == vhost]
    default = ("queue_name", "channel_pid", "consumer_tag", "ack_required", "prefetch_count")
    target.show(rows, columns or default)
    target.warn_of(reply.silent, "the list lacks some consumers")


@operation(name="node list_clients")
async def list_clients_here(parts: NodeParts, uid: int | None = None) -> list[ClientSeen]:
    """Return this node's clients, or those that consume from a queue."""
    flows = parts.client_flows
    clients = parts.listener.clients()
    numbers = {client.session.number for client in clients}
    flows.forget(lambda key: key[0] in numbers)
    if uid is not None:
        consuming = {id(one.connection) for one in parts.directory.consumers(uid)}
        clients = [client for client in clients if id(client.ref) in consuming]
    described: dict[int, ConnectionDescription] = {}

    async def describe(client: Client) -> None:
        try:
            described[client.session.number] = await client.ref.ask(
                Describe(), within_s=DESCRIBE_WITHIN_S
            )
        except (ActorStopped, trio.TooSlowError):
            return

    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(describe, client)
    return await shaped(
        clients,
        lambda client: _seen(parts, flows, client, described.get(client.session.number)),
    )


def _seen(
    parts: NodeParts, flows: Flows, client: Client, described: ConnectionDescription | None
) -> ClientSeen:
    session, node = client.session, parts.identity.name
    pid = f"{node}.{session.number}"
    received, sent = client.flow.received_bytes, session.sent_bytes
    receiving, sending = flows.look((session.number, 0), received, sent)
    channels = described.channels if described is not None else []
    return ClientSeen(
        links=described.links if described is not None else [],
        connection=ConnectionSeen(
            pid=pid,
            user=session.user,
            peer_host=client.peer[0],
            peer_port=client.peer[1],
            state=described.state if described is not None else "sending",
            channels=len(channels) if described is not None else None,
            name=session.name,
            user_provided_name=session.client_name,
            node=node,
            vhost=session.vhost,
            host=client.here[0],
            port=client.here[1],
            ssl=client.is_tls,
            timeout=session.heartbeat_s,
            connected_at=session.since_ms,
            client_properties=plain_table(session.client_properties),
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
            ChannelSeen(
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
                rates=_rates(flows, (session.number, channel.number), channel.counts),
            )
            for channel in channels
        ],
        consumers=[
            ConsumerSeen(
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
            if (queue := parts.catalog.model.queue_by_uid(consumer.uid)) is not None
        ],
    )


def _rates(flows: Flows, channel: tuple[int, int], counts: dict[str, int]) -> dict[str, float]:
    return {name: flows.look((*channel, name), count)[0] for name, count in counts.items()}


@operation(right=OwnClients(), said="connection {pid} is closing")
async def close_connection(
    parts: NodeParts, pid: str, reason: str, user: str | None = None
) -> Closed:
    """Close the connection PID.

    list_connections shows the PID. The client gets the REASON, with the code 320
    (CONNECTION_FORCED). Most clients connect again.

    Examples:
      leveret ctl close_connection node-1.17 "the till is being repaired"
    """
    name, dot, number = pid.rpartition(".")
    if not dot or not is_whole_number(number):
        raise ControlError(
            "refused",
            f"there is no connection {pid!r}; a connection ID looks like node-1.17",
            remedy="run `leveret ctl list_connections pid name`; the first column shows the IDs",
        )
    close = partial(
        parts.admin.ask,
        NodeId(find_member(parts, name).id),
        close_connection_here,
        within_s=END_WITHIN_S,
        number=int(number),
        reason=reason,
    )
    if user is None:
        return await close()
    try:
        return await close(user=user)
    except ControlError as error:
        if error.kind != "malformed":
            raise
    # A node of the first release does not look at whose it is.
    whose = pid, user
    told = await list_clients(parts)
    if all((one.connection.pid, one.connection.user) != whose for one in told.rows):
        raise _no_connection(pid)
    return await close()


@operation(name="node close_connection")
async def close_connection_here(
    parts: NodeParts, number: int, reason: str, user: str | None = None
) -> Closed:
    """End a connection of this node."""
    for client in parts.listener.clients():
        session = client.session
        if session.number == number and user in {None, session.user}:
            client.close(reason)
            return Closed(connections=1)
    raise _no_connection(f"{parts.identity.name}.{number}")


def _no_connection(pid: str) -> ControlError:
    return ControlError(
        "not_found",
        f"no connection {pid}",
        remedy="run `leveret ctl list_connections pid name`; the first column shows the IDs",
    )


@operation()
async def close_all_connections(
    parts: NodeParts, reason: str, vhost: str | None = None
) -> Listed[Closed]:
    """Close all connections to a virtual host.

    The clients get the REASON. Most of them connect again.

    Examples:
      leveret ctl close_all_connections -p shop "closed for the night"
      leveret ctl close_all_connections --global "maintenance"
    """
    told, silent = await ask_each(
        parts,
        close_all_connections_here,
        within_s=END_WITHIN_S,
        reason=reason,
        vhost=vhost,
    )
    return Listed(rows=[told[node] for node in sorted(told)], silent=silent)


@close_all_connections.command(
    vhost_option(),
    click.Option(["--global", "is_global"], is_flag=True, help="In all virtual hosts."),
)
def _close_all(target: Terminal, reason: str, vhost: str, *, is_global: bool) -> None:
    listed = target.do(close_all_connections, reason=reason, vhost=None if is_global else vhost)
    count = sum(closed.connections for closed in listed.rows)
    target.say(Closed(connections=count), f"{count} connections are closing")
    target.warn_of(listed.silent, "some connections stay open")


@operation(name="node close_all_connections")
async def close_all_connections_here(
    parts: NodeParts, reason: str, vhost: str | None = None
) -> Closed:
    """End this node's connections."""
    chosen = [
        client
        for client in parts.listener.clients()
        if vhost is None or client.session.vhost == vhost
    ]
    for client in chosen:
        client.close(reason)
    return Closed(connections=len(chosen))


@list_clients.route(
    "GET /api/connections",
    "GET /api/vhosts/{vhost}/connections",
    "GET /api/connections/username/{user}",
)
async def show_connections(call: Call, vhost: str | None = None) -> object:
    """List client connections, from all nodes of the cluster."""
    _check_user(call, "monitoring")
    rows = await _clients(call, vhost=vhost)
    return Rows(rows, _connection, lambda one: one.connection.name)


@list_clients.route("GET /api/stream/connections", "GET /api/stream/connections/{vhost}")
async def show_stream_connections(call: Call, vhost: str | None = None) -> object:
    """List the connections that use the stream protocol."""
    found = await show_connections(call, vhost)
    assert isinstance(found, Rows)
    found.rows = [one for one in found.rows if one.connection.protocol == "stream"]
    return found


@list_clients.route("GET /api/connections/{name}", "GET /api/stream/connections/{vhost}/{name}")
async def show_connection(call: Call, name: str) -> Shown:
    """Show a connection."""
    return _connection(await _find(call, name))


@list_clients.route("GET /api/connections/{name}/sessions")
async def show_sessions(call: Call, name: str) -> object:
    """List the links of an AMQP 1.0 connection, grouped by session."""
    sessions: dict[int, dict[str, Any]] = {}
    for link in (await _find(call, name)).links:
        shown = msgspec.structs.asdict(link)
        number, is_outgoing = shown.pop("channel_number"), shown.pop("is_outgoing")
        shown["source_address" if is_outgoing else "target_address"] = shown.pop("address")
        empty = {"channel_number": number, "incoming_links": [], "outgoing_links": []}
        session = sessions.setdefault(number, empty)
        session["outgoing_links" if is_outgoing else "incoming_links"].append(shown)
    return list(sessions.values())


@close_connection.route(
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


@list_clients.route(
    "GET /api/channels", "GET /api/vhosts/{vhost}/channels", "GET /api/connections/{name}/channels"
)
async def show_channels(call: Call, vhost: str | None = None, name: str | None = None) -> object:
    """List the channels of client connections."""
    clients = [await _find(call, name)] if name else await _clients(call, vhost=vhost)
    rows = [(client, channel) for client in clients for channel in client.channels]
    return Rows(rows, _channel, _channel_name)


@list_clients.route("GET /api/channels/{name}")
async def show_channel(call: Call, name: str) -> Shown:
    """Show a channel with its consumers."""
    for client in await _clients(call):
        for channel in client.channels:
            if _channel_name((client, channel)) == name:
                own = [one for one in client.consumers if one.channel_pid == channel.pid]
                details = [_consumer((client, consumer)) for consumer in own]
                return _channel((client, channel)) | {"consumer_details": details}
    raise _not_seen(call)


@list_clients.route("GET /api/consumers", "GET /api/consumers/{vhost}")
async def show_consumers(call: Call) -> object:
    """List consumers."""
    clients = await _clients(call)
    rows = [(client, consumer) for client in clients for consumer in client.consumers]
    return Rows(rows, _consumer, lambda row: row[1].consumer_tag)


async def consumers_of(call: Call, vhost: str, queue: str) -> list[Shown]:
    """Return the consumers of a queue that the caller may see."""
    clients = await call.ask(list_clients, vhost=vhost, queue=queue)
    return [
        _consumer((client, consumer))
        for client in clients.rows
        for consumer in client.consumers
        if (consumer.vhost, consumer.queue_name) == (vhost, queue)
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
    stats = msgspec.convert(channel.counts, Totals), msgspec.convert(channel.rates, Rates)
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
