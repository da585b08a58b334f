"""Messages: published, got and looked at by HTTP; for a look or a test, not for traffic."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.definitions import PROPERTIES
from leveret.amqp.plain import plain_table
from leveret.client import Message, PublishRefused, Unroutable
from leveret.management.http.paging import Shown
from leveret.management.http.request import BODY_BYTES_MAX, Call, bad_request
from leveret.management.http.routing import route
from leveret.management.operations.controls import ControlError
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.queues.actions import Moved, cancel_delayed, move_messages
from leveret.management.operations.queues.delayed import list_waiting
from leveret.management.operations.queues.messages import MessageSeen, list_delayed, peek

from .amqp import channel
from .exchanges import real_name

GET_MAX: Final = 1000
"""Messages that one call gets."""
GET_BYTES_MAX: Final = BODY_BYTES_MAX
"""Their bodies are held in memory together: when they are so long, a call gets no more."""
HEADER_WEIGHT: Final = 32
"""Decoded headers take up to so many times their size. The first KiB of each isn't counted."""
DELAYED_SHOWN: Final = 100
DELAYED_ASKED: Final = 10
"""Queues that are asked once more."""
NEEDED: Final = ("routing_key", "properties", "payload", "payload_encoding")


AckMode = Literal[
    "ack_requeue_true", "ack_requeue_false", "reject_requeue_true", "reject_requeue_false"
]
Encoding = Literal["auto", "base64"]
_KINDS: Final[dict[str, Any]] = {"shortstr": str, "table": dict[str, Any]}
_FIELDS: Final = {name: _KINDS.get(kind, int) for name, kind in PROPERTIES}
_FIELDS["expiration"] = str | int
_Properties = msgspec.defstruct(
    "_Properties", [(name, kind | None, None) for name, kind in _FIELDS.items()]
)


@route("POST /api/exchanges/{vhost}/{exchange}/publish")
async def publish(call: Call, vhost: str, exchange: str) -> Shown:
    """Publish a message, and report whether the message was routed to a queue.

    Request fields: `routing_key`, `properties`, `payload`, `payload_encoding`. The encoding is
    `string` or `base64`.
    """
    if call.parts.catalog.model.permission(call.asker.user, vhost) is None:
        async with channel(call, vhost):
            pass  # the broker refuses the caller before the body is read
    given = await call.body(dict[str, Any], BODY_BYTES_MAX)
    missing = [f"{{key_missing,{name}}}" for name in NEEDED if given.get(name) is None]
    if missing:
        raise bad_request(f"[{','.join(missing)}]")
    properties = _properties(given["properties"])
    body = _octets(given["payload"], given["payload_encoding"])
    async with channel(call, vhost) as opened:
        try:
            await opened.publish(
                body,
                str(given["routing_key"]),
                exchange=real_name(exchange),
                properties=properties,
                mandatory=True,
            )
        except Unroutable:
            return {"routed": False}
        except PublishRefused:
            text = "rejected Unable to publish message. Check queue limits."
            raise bad_request(text) from None
    return {"routed": True}


@route("POST /api/queues/{vhost}/{queue}/get")
async def get_messages(
    call: Call,
    vhost: str,
    queue: str,
    count: int = 1,
    encoding: Encoding = "auto",
    ackmode: AckMode | None = None,
    *,
    requeue: bool = True,
    truncate: int | None = None,
) -> list[Shown]:
    """Get messages from a queue. `ackmode` says whether they are removed or put back."""
    if not 0 <= count <= GET_MAX:
        raise bad_request(f"count must be 0 to {GET_MAX}, not {count}")
    # `requeue` is how it was said before RabbitMQ 3.7.
    mode = ackmode or f"ack_requeue_{str(requeue).lower()}"
    got: list[Message] = []
    size_bytes = 0
    async with channel(call, vhost) as opened:
        while len(got) < count and size_bytes < GET_BYTES_MAX:
            message = await opened.get(queue)
            if message is None:
                break
            got.append(message)
            size_bytes += len(message.body) + HEADER_WEIGHT * max(len(message.header) - 1024, 0)
        for message in got:
            if mode == "ack_requeue_false":
                await message.ack()
            else:
                await message.reject(requeue=mode.endswith("true"))
    return [_shown(message, encoding, truncate) async for message in paced(got)]


@route("GET /api/queues/{vhost}/{queue}/peek")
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


@route("GET /api/delayed", "GET /api/delayed/{vhost}")
async def show_delayed(call: Call, vhost: str | None = None) -> Shown:
    """Show the 100 delayed messages that are due next."""
    waiting = await call.ask(list_waiting, vhost=vhost, count=DELAYED_SHOWN)
    # The first ones were chosen among all queues, also those that the caller does not see.
    unknown = [row for row in waiting.rows if not row.first]
    firsts = {(row.vhost, row.queue): row.first for row in waiting.rows}
    if sum(map(len, firsts.values())) < DELAYED_SHOWN:
        for row in unknown[:DELAYED_ASKED]:
            with suppress(ControlError):  # it is gone, or changes its leader
                firsts[row.vhost, row.queue] = await call.ask(
                    list_delayed, vhost=row.vhost, queue=row.queue
                )
    items = [
        {"vhost": vhost, "queue": queue, **msgspec.to_builtins(message)}
        for (vhost, queue), first in firsts.items()
        for message in first
    ]
    items.sort(key=lambda item: (item["due_at_ms"] or 0, item["queue"], item["sequence"]))
    return {
        "messages": sum(row.messages for row in waiting.rows),
        "queues": len(waiting.rows),
        "items": items[:DELAYED_SHOWN],
        "silent": waiting.silent,
    }


@route("DELETE /api/queues/{vhost}/{queue}/delayed/{sequence}")
async def delete_delayed(call: Call, vhost: str, queue: str, sequence: str) -> None:
    """Delete a delayed message before it is due."""
    if not is_whole_number(sequence):
        raise bad_request(
            f"the sequence number of a message must be a whole number, not {sequence!r}"
        )
    await call.ask(cancel_delayed, vhost=vhost, queue=queue, sequence=int(sequence))


@route("POST /api/queues/{vhost}/{queue}/move")
async def move(
    call: Call,
    vhost: str,
    queue: str,
    destination: str,
    count: int | None = None,
    origin: str | None = None,
    after: int = 0,
    sequences: list[int] | None = None,
) -> Moved:
    """Move messages to another queue, keeping their order.

    The fields are [explained below](#move-messages).
    """
    if count is None:
        if sequences is None:
            raise bad_request(
                "the field 'count' is missing; set it to the maximum number of messages to move"
            )
        count = len(sequences)
    return await call.ask(
        move_messages,
        vhost=vhost,
        source=queue,
        destination=destination,
        count=count,
        origin=origin,
        after=after,
        sequences=sequences,
    )


def _properties(given: object) -> Properties:
    """Return the properties of a message; RabbitMQ's tools write none as a list, too."""
    try:
        fields = msgspec.structs.asdict(msgspec.convert(given or {}, _Properties, strict=False))
    except msgspec.ValidationError as error:
        raise bad_request(f"properties: {error}") from None
    if fields["expiration"] is not None:
        fields["expiration"] = str(fields["expiration"])
    return Properties(**fields)


def _octets(payload: object, encoding: object) -> bytes:
    if not isinstance(payload, str):
        raise bad_request("payload_not_string")
    if encoding == "string":
        return payload.encode()
    if encoding != "base64":
        raise bad_request(f"{{unsupported_encoding,{encoding}}}")
    try:
        return base64.b64decode(payload, validate=True)
    except ValueError as error:
        raise bad_request(f"payload is not valid base64: {error}") from None


def _shown(message: Message, wanted: Encoding, truncate: int | None) -> Shown:
    body = bytes(message.body)
    octets = body if truncate is None else body[: max(truncate, 0)]
    encoding, payload = "base64", base64.b64encode(octets).decode()
    if wanted == "auto":
        with suppress(UnicodeDecodeError):
            encoding, payload = "string", octets.decode()
    return {
        "payload_bytes": len(body),
        "redelivered": message.redelivered,
        "exchange": message.exchange,
        "routing_key": message.routing_key,
        "message_count": message.remaining,
        "properties": _plain(message.properties),
        "payload": payload,
        "payload_encoding": encoding,
    }


def _plain(properties: Properties) -> Shown:
    shown = {
        name: value for name, _ in PROPERTIES if (value := getattr(properties, name)) is not None
    }
    if "headers" in shown:
        shown["headers"] = plain_table(shown["headers"])
    return shown
