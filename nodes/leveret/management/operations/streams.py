"""Super streams, and the publishers, consumers and stored offsets of the stream protocol."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import trio

from leveret.actors import ActorStopped
from leveret.protocols.stream.descriptions import DescribeStreams, PublisherSeen, SubscriptionSeen
from leveret.protocols.stream.frames import Code, Refused
from leveret.protocols.stream.topology import PARTITIONS_MAX, Topology

from .changes import Outcome, fresh_with
from .clients import DESCRIBE_WITHIN_S, TELL_WITHIN_S
from .cluster_wide import ask_each
from .controls import ControlError, ErrorKind
from .http_call import Call
from .operation import Option, VirtualHost, Where, operation
from .parts import NodeParts
from .queues.leaders import ask_leader, find_queue
from .replies import Listed
from .rights import ADMINISTRATOR, AsClients, OwnClients
from .rows import Rows, Shown

if TYPE_CHECKING:
    from leveret.broker.connections.listener import Client

SUBJECT: Final = "Streams"

_KINDS: Final[dict[Code, ErrorKind]] = {
    Code.NO_STREAM: "not_found",
    Code.NOT_AVAILABLE: "unavailable",
}


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except Refused as error:
        raise ControlError(_KINDS.get(error.code, "refused"), str(error)) from None


@operation(right=ADMINISTRATOR, said='super stream "{name}" is created')
async def add_super_stream(
    parts: NodeParts,
    name: str,
    vhost: VirtualHost,
    partitions: Annotated[int, Option("Number of streams; 3 if there are no binding keys.")] = 0,
    binding_keys: Annotated[
        list[str] | None, Option("One key for each stream, separated by commas.", metavar="KEYS")
    ] = None,
    max_age: Annotated[str, Option("How long each stream keeps messages, such as 7D.")] = "",
    max_length_bytes: Annotated[str, Option("How many bytes each stream keeps.")] = "",
) -> Outcome:
    """Create the super stream NAME.

    It consists of the exchange NAME and the streams NAME-0, NAME-1 and so on. With binding keys,
    the streams are named after the keys.

    Examples:
      leveret ctl add_super_stream invoices --partitions 5 --max-age 7D
      leveret ctl add_super_stream invoices --binding-keys eu,us,asia
    """
    if partitions and binding_keys:
        raise ControlError("refused", "give either --partitions or --binding-keys, but not both")
    await fresh_with(parts, vhost=vhost)
    keys = binding_keys or [*map(str, range(min(partitions or 3, PARTITIONS_MAX + 1)))]
    given = {"max-age": max_age, "max-length-bytes": max_length_bytes}
    with _explained():
        await Topology(parts.directory, vhost).create_super_stream(
            name,
            [f"{name}-{key}" for key in keys],
            keys,
            {key: value for key, value in given.items() if value},
        )
    return Outcome(outcome="created")


@operation(right=ADMINISTRATOR, said='super stream "{name}" is deleted')
async def delete_super_stream(parts: NodeParts, name: str, vhost: VirtualHost) -> Outcome:
    """Delete the super stream NAME with all its streams and messages."""
    await fresh_with(parts, vhost=vhost)
    topology = Topology(parts.directory, vhost)
    with _explained():
        await topology.delete_super_stream(name, await topology.partitions(name))
    return Outcome(outcome="deleted")


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """The connection of a publisher or consumer."""

    name: str
    node: str
    peer_host: str
    peer_port: int
    user: str


class StreamPublisher(PublisherSeen, frozen=True, kw_only=True):
    """A publisher with its connection."""

    connection_pid: str
    vhost: str
    connection: Owner


class StreamConsumer(SubscriptionSeen, frozen=True, kw_only=True):
    """A subscription with its connection."""

    connection_pid: str
    vhost: str
    connection: Owner


class StreamClients(msgspec.Struct, frozen=True, kw_only=True):
    """The publishers and consumers of one node."""

    publishers: list[StreamPublisher]
    consumers: list[StreamConsumer]


@operation(
    right=OwnClients(),
    columns=("connection_pid", "publisher_id", "stream", "reference", "published", "confirmed"),
)
async def list_stream_publishers(parts: NodeParts, vhost: Where = None) -> Listed[StreamPublisher]:
    """List the publishers that use the stream protocol."""
    told, silent = await ask_each(parts, list_stream_clients_here, within_s=TELL_WITHIN_S)
    rows = [one for node in sorted(told) for one in told[node].publishers]
    return Listed(rows=[one for one in rows if vhost in {None, one.vhost}], silent=silent)


@operation(
    right=OwnClients(),
    columns=("connection_pid", "subscription_id", "stream", "offset", "offset_lag", "active"),
)
async def list_stream_consumers(parts: NodeParts, vhost: Where = None) -> Listed[StreamConsumer]:
    """List the consumers that use the stream protocol, with each consumer's lag."""
    told, silent = await ask_each(parts, list_stream_clients_here, within_s=TELL_WITHIN_S)
    rows = [one for node in sorted(told) for one in told[node].consumers]
    return Listed(rows=[one for one in rows if vhost in {None, one.vhost}], silent=silent)


@operation(name="node list_stream_clients")
async def list_stream_clients_here(parts: NodeParts) -> StreamClients:
    """Return the publishers and consumers of this node's stream connections."""
    found, node = StreamClients(publishers=[], consumers=[]), parts.identity.name
    as_dict = msgspec.structs.asdict

    async def describe(client: Client) -> None:
        session, (host, port) = client.session, client.peer
        owner = Owner(
            name=session.name, node=node, peer_host=host, peer_port=port, user=session.user
        )
        pid, vhost = f"{node}.{session.number}", session.vhost
        with suppress(ActorStopped, trio.TooSlowError):
            publishers, consumers = await client.ref.ask(
                DescribeStreams(), within_s=DESCRIBE_WITHIN_S
            )
            found.publishers.extend(
                StreamPublisher(connection_pid=pid, vhost=vhost, connection=owner, **as_dict(one))
                for one in publishers
            )
            found.consumers.extend(
                StreamConsumer(connection_pid=pid, vhost=vhost, connection=owner, **as_dict(one))
                for one in consumers
            )

    async with trio.open_nursery() as nursery:
        for client in parts.listener.clients():
            if client.session.protocol == "stream":
                nursery.start_soon(describe, client)
    found.publishers.sort(key=lambda one: one.connection_pid)
    found.consumers.sort(key=lambda one: one.connection_pid)
    return found


class Tracked(msgspec.Struct, frozen=True, kw_only=True):
    """A stored `offset`, or the last publishing id of a `writer`."""

    type: str
    reference: str
    value: int


@operation(right=AsClients("read"), columns=("type", "reference", "value"))
async def list_stream_tracking(parts: NodeParts, queue: str, vhost: VirtualHost) -> Listed[Tracked]:
    """List a stream's stored consumer offsets, and the last ID of each named publisher."""
    rows = await ask_leader(parts, await find_queue(parts, vhost, queue), list_stream_tracking_here)
    return Listed(rows=rows, silent=[])


@operation(name="node list_stream_tracking")
async def list_stream_tracking_here(parts: NodeParts, uid: int) -> list[Tracked]:
    """Return what this node's replica of a stream has stored."""
    state = parts.directory.state(uid)
    if state is None or state.stream is None:
        return []
    tables = {"offset": state.stream.offsets, "writer": state.stream.publishing_ids}
    return [
        Tracked(type=kind, reference=reference, value=value)
        for kind, table in tables.items()
        for reference, value in sorted(table.items())
    ]


@list_stream_publishers.route(
    "GET /api/stream/publishers",
    "GET /api/stream/publishers/{vhost}",
    "GET /api/stream/publishers/{vhost}/{queue}",
    "GET /api/stream/connections/{vhost}/{name}/publishers",
)
async def show_stream_publishers(call: Call, reply: Listed[StreamPublisher]) -> object:
    """List the publishers that use the stream protocol."""
    return _rows(call, reply.rows)


@list_stream_consumers.route(
    "GET /api/stream/consumers",
    "GET /api/stream/consumers/{vhost}",
    "GET /api/stream/consumers/{vhost}/{queue}",
    "GET /api/stream/connections/{vhost}/{name}/consumers",
)
async def show_stream_consumers(call: Call, reply: Listed[StreamConsumer]) -> object:
    """List the consumers that use the stream protocol."""
    return _rows(call, reply.rows)


@list_stream_tracking.route("GET /api/stream/{vhost}/{queue}/tracking")
async def show_stream_tracking(call: Call, reply: Listed[Tracked]) -> Shown:
    """Show the offsets that consumers have stored in a stream.

    For each publisher that has a name, the response also contains the last publishing ID.
    To get only the offsets, add `type=offset`. To get only the publishers, add `type=writer`.
    """
    wanted = call.query.get("type")
    return {
        f"{kind}s": {one.reference: one.value for one in reply.rows if one.type == kind}
        for kind in ((wanted,) if wanted in {"offset", "writer"} else ("offset", "writer"))
    }


def _rows(call: Call, rows: Sequence[StreamPublisher | StreamConsumer]) -> object:
    name, queue = call.path.get("name"), call.path.get("queue")
    chosen = [
        one for one in rows if name in {None, one.connection.name} and queue in {None, one.stream}
    ]
    return Rows(chosen, _shown, lambda one: one.stream)


def _shown(row: StreamPublisher | StreamConsumer) -> Shown:
    shown: Shown = msgspec.to_builtins(row)
    shown["queue"] = {"name": shown.pop("stream"), "vhost": shown.pop("vhost")}
    shown["connection_details"] = shown.pop("connection")
    return shown
