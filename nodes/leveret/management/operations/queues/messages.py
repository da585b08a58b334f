"""What is in a queue: its messages are shown as its leader sees them, and stay as they are."""

from __future__ import annotations

import base64
import codecs
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal

import msgspec

from leveret.amqp.definitions import PROPERTIES
from leveret.amqp.errors import AmqpError
from leveret.amqp.events import split_route
from leveret.amqp.plain import plain_table
from leveret.amqp.properties import Properties
from leveret.broker.queues.actions.peeking import PEEK_MAX, Peek, Peeked, Place
from leveret.management.operations.admin import Admin
from leveret.management.operations.controls import ControlError
from leveret.management.operations.http_call import Call, bad_request
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.operation import Option, Terminal, VirtualHost, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import OnQueues
from leveret.transport import NodeId

from .leaders import act_here, ask_leader, find_queue

SUBJECT: Final = "Messages"
BODY_BYTES_MAX: Final = 4096
"""Of one message in an answer."""
TELL_WITHIN_S: Final = 2.0
"""A node that has not told by then whose consumers hold messages is passed over."""
PAYLOAD_CHARACTERS: Final = 60
"""A table shows this much of a message's body."""
Offset = Annotated[int, Option("How many messages to skip.", within=(0, None))]
MessageCount = Annotated[int, Option("How many messages to show.", within=(1, PEEK_MAX))]
BodyBytes = Annotated[
    int, Option("How many bytes of each body to show.", ("--body",), within=(0, BODY_BYTES_MAX))
]


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """Who holds an unacknowledged message; connection and channel are called as in the lists.

    The names are None if the consumer's node does not tell. The tag is empty after basic.get.
    """

    node: int
    connection: str | None
    channel: int | None
    consumer_tag: str | None
    since_ms: int


class MessageSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A message; times are in milliseconds since 1970, None if there is none.

    `payload` is the beginning of the body, a text or base64; `payload_bytes` is its whole size.
    """

    position: int
    sequence: int
    state: Place
    redelivered: bool
    delivery_count: int
    due_at_ms: int | None
    expires_at_ms: int | None
    holder: Holder | None
    exchange: str
    routing_key: str
    properties: dict[str, object]
    headers: dict[str, object]
    payload_bytes: int
    payload_encoding: Literal["string", "base64"]
    payload: str


class _HolderHere(msgspec.Struct, frozen=True):
    number: int
    connection: str
    channel: int
    tag: str


async def _peek(
    parts: NodeParts,
    vhost: str,
    queue: str,
    offset: int,
    count: int,
    body_bytes: int,
    *,
    only_delayed: bool,
) -> list[MessageSeen]:
    for name, value, highest in (
        ("offset", offset, None),
        ("count", count, PEEK_MAX),
        ("body_bytes", body_bytes, BODY_BYTES_MAX),
    ):
        if value < 0 or (highest is not None and value > highest):
            limit = "0 or more" if highest is None else f"0 to {highest}"
            raise ControlError(
                "refused", f"the parameter {name} is out of range: {value} (allowed: {limit})"
            )
    return await ask_leader(
        parts,
        await find_queue(parts, vhost, queue),
        peek_here,
        offset=offset,
        count=count,
        body_bytes=body_bytes,
        only_delayed=only_delayed,
    )


@operation(right=OnQueues(queue="read"))
async def peek(
    parts: NodeParts,
    vhost: VirtualHost,
    queue: str,
    offset: Offset = 0,
    count: MessageCount = 10,
    body_bytes: BodyBytes = 200,
) -> list[MessageSeen]:
    """Show messages of QUEUE without changing them.

    The state of a message is ready, unacknowledged, delayed, or leaving, if it is just being
    deleted or returned. With --json you also see all properties and headers. If the messages
    are large, you may get fewer than you asked for; use --offset to continue.

    Examples:
      leveret ctl peek orders
      leveret ctl peek -p shop orders --offset 1000 --count 1 --body 4096 --json
    """
    return await _peek(parts, vhost, queue, offset, count, body_bytes, only_delayed=False)


@peek.route("GET /api/queues/{vhost}/{queue}/peek")
async def show_messages(call: Call, vhost: str, queue: str) -> list[MessageSeen]:
    """Show messages without changing them. Parameters: `offset`, `count`, `body_bytes`."""
    numbers: dict[str, Any] = {}
    for name in ("offset", "count", "body_bytes"):
        text = call.query.get(name)
        if text is not None:
            if not is_whole_number(text.strip()):
                raise bad_request(f"{name} must be a number, not {text!r}")
            numbers[name] = int(text)
    return await call.ask(peek, vhost=vhost, queue=queue, **numbers)


@operation(right=OnQueues(queue="read"))
async def list_delayed(
    parts: NodeParts,
    vhost: VirtualHost,
    queue: str,
    offset: Offset = 0,
    count: MessageCount = 10,
    body_bytes: BodyBytes = 200,
) -> list[MessageSeen]:
    """List the delayed messages of QUEUE, sorted by due time.

    Examples:
      leveret ctl list_delayed reminders
      leveret ctl list_delayed reminders --count 100 --json
    """
    return await _peek(parts, vhost, queue, offset, count, body_bytes, only_delayed=True)


@operation(name="node peek")
async def peek_here(
    parts: NodeParts, uid: int, offset: int, count: int, body_bytes: int, *, only_delayed: bool
) -> list[MessageSeen]:
    """Return messages of a queue that this node leads.

    Raises:
        ControlError: it does not lead, or the queue is gone.
    """
    peeked = await act_here(
        parts,
        uid,
        Peek(
            offset=offset,
            count=count,
            body_bytes=body_bytes,
            only_delayed=only_delayed,
        ),
    )
    return await with_holders(parts, uid, peeked)


async def with_holders(parts: NodeParts, uid: int, peeked: list[Peeked]) -> list[MessageSeen]:
    """Return messages as operators see them, with the names of the consumers that hold them."""
    keys = {one.holder for one in peeked if one.holder is not None}
    known = await _find_holders(parts.admin, uid, keys)
    return [_seen(one, known) for one in peeked]


async def _find_holders(
    admin: Admin, uid: int, keys: Iterable[tuple[int, int]]
) -> dict[tuple[int, int], _HolderHere]:
    by_node: dict[int, list[int]] = {}
    for node, number in keys:
        by_node.setdefault(node, []).append(number)
    known: dict[tuple[int, int], _HolderHere] = {}
    for node, numbers in by_node.items():
        try:
            told = await admin.ask(
                NodeId(node),
                holders_here,
                within_s=TELL_WITHIN_S,
                uid=uid,
                numbers=numbers,
            )
        except ControlError:
            continue
        known |= {(node, one.number): one for one in told}
    return known


@operation(name="node holders")
async def holders_here(parts: NodeParts, uid: int, numbers: list[int]) -> list[_HolderHere]:
    """Return who the consumers are, by the names of the lists of connections and consumers."""
    clients = {id(client.ref): client.session.number for client in parts.listener.clients()}
    found = []
    for number in numbers:
        consumer = parts.directory.consumer(uid, number)
        connection = None if consumer is None else clients.get(id(consumer.connection))
        if consumer is not None and connection is not None:
            name = f"{parts.identity.name}.{connection}"
            found.append(_HolderHere(number, name, consumer.channel, consumer.tag or ""))
    return found


def _seen(one: Peeked, known: dict[tuple[int, int], _HolderHere]) -> MessageSeen:
    exchange, routing_key = split_route(one.route)
    properties, headers = _properties(one.header)
    encoding, payload = _text(one.body, is_whole=len(one.body) == one.body_size)
    holder = None
    if one.holder is not None:
        told = known.get(one.holder)
        holder = Holder(
            node=one.holder[0],
            connection=told.connection if told else None,
            channel=told.channel if told else None,
            consumer_tag=told.tag if told else None,
            since_ms=one.held_since_ms,
        )
    return MessageSeen(
        position=one.position,
        sequence=one.sequence,
        state=one.place,
        redelivered=one.redelivered,
        delivery_count=one.returns,
        due_at_ms=one.due_ms or None,
        expires_at_ms=one.expires_ms or None,
        holder=holder,
        exchange=exchange,
        routing_key=routing_key,
        properties=properties,
        headers=headers,
        payload_bytes=one.body_size,
        payload_encoding=encoding,
        payload=payload,
    )


def _properties(header: bytes) -> tuple[dict[str, object], dict[str, object]]:
    """Return the properties that are there, and the headers; none of those that are malformed."""
    decoded = Properties.decode(header)
    properties: dict[str, object] = {}
    for name, _ in PROPERTIES:
        if name != "headers" and (value := getattr(decoded, name)) is not None:
            properties[name] = value
    try:
        return properties, plain_table(decoded.headers or {})
    except AmqpError:
        return properties, {}


def _text(body: bytes, *, is_whole: bool) -> tuple[Literal["string", "base64"], str]:
    """Return the beginning of a body as text if it is one; it may end amid a character."""
    try:
        return "string", codecs.getincrementaldecoder("utf-8")().decode(body, final=is_whole)
    except UnicodeDecodeError:
        return "base64", base64.b64encode(body).decode()


@peek.command()
def _print_messages(target: Terminal, reply: list[MessageSeen]) -> None:
    _print_table(target, reply, "position", "state", "held_by", "since")


@list_delayed.command()
def _print_delayed(target: Terminal, reply: list[MessageSeen]) -> None:
    _print_table(target, reply, "sequence")


def _print_table(target: Terminal, messages: list[MessageSeen], *first_columns: str) -> None:
    if target.as_json:
        target.show(messages, MessageSeen.__struct_fields__)
    else:
        columns = (*first_columns, "due", "routing_key", "bytes", "payload")
        target.show(list(map(_row, messages)), columns)


def _row(message: MessageSeen) -> dict[str, object]:
    """Return a message as a short row of a table."""
    row: dict[str, object] = msgspec.to_builtins(message)
    holder = message.holder
    held_by = None
    if holder is not None and holder.connection is None:
        held_by = f"node {holder.node}"
    elif holder is not None:
        held_by = f"{holder.connection}.{holder.channel} {holder.consumer_tag or '(basic.get)'}"
    row |= {
        "held_by": held_by,
        "since": None if holder is None else _time(holder.since_ms),
        "due": _time(message.due_at_ms),
        "bytes": message.payload_bytes,
        "payload": message.payload[:PAYLOAD_CHARACTERS],
    }
    return row


def _time(milliseconds: int | None) -> str | None:
    if milliseconds is None:
        return None
    moment = datetime.fromtimestamp(milliseconds / 1000, tz=UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
