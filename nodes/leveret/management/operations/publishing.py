"""Publishing and getting single messages. This is for debugging, not for regular traffic."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Any, Final, Literal

import msgspec

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.definitions import PROPERTIES
from leveret.amqp.delivery import Record
from leveret.amqp.plain import plain_table
from leveret.broker.channels.transaction import End
from leveret.broker.queues.protocol import Got

from .controls import ControlError
from .direct_channel import PublishOutcome, check_vhost, direct_channel
from .exchanges import real_name
from .http_call import BODY_BYTES_MAX, Call, bad_request
from .operation import operation
from .parts import NodeParts
from .rights import MANAGEMENT
from .rows import Shown

GET_MAX: Final = 1000
"""Messages that one call gets."""
GET_BYTES_MAX: Final = BODY_BYTES_MAX
"""Their bodies are held in memory together: when they are so long, a call gets no more."""
HEADER_WEIGHT: Final = 32
"""Decoded headers take up to so many times their size. The first KiB of each isn't counted."""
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


@operation(right=MANAGEMENT)
async def publish(
    parts: NodeParts, vhost: str, exchange: str, routing_key: str, header: bytes, body: bytes
) -> PublishOutcome:
    """Publish a message, and wait for its confirm. `header` contains the encoded properties."""
    async with direct_channel(parts, vhost) as channel:
        return await channel.publish(exchange, routing_key, header, body, mandatory=True)


async def publish_as_caller(
    call: Call, exchange: str, routing_key: str, properties: Properties, body: bytes
) -> PublishOutcome:
    """Run `publish` in the virtual host that the path names."""
    try:
        header = properties.encode(len(body))
    except (TypeError, ValueError):
        for name, value in _present(properties).items():  # find the property that is at fault
            try:
                Properties(**{name: value}).encode(0)
            except (TypeError, ValueError) as error:
                raise bad_request(f"the property {name} cannot be {value!r}: {error}") from None
        raise
    route = {"vhost": call.path["vhost"], "exchange": exchange, "routing_key": routing_key}
    return await call.ask(publish, **route, header=header, body=body)


@publish.route("POST /api/exchanges/{vhost}/{exchange}/publish")
async def publish_json(call: Call, vhost: str, exchange: str) -> Shown:
    """Publish a message, and report whether the message was routed to a queue.

    Request fields: `routing_key`, `properties`, `payload`, `payload_encoding`. The encoding is
    `string` or `base64`.
    """
    check_vhost(call.parts, call.asker.user, vhost)  # before the body is read
    given = await call.body(dict[str, Any], BODY_BYTES_MAX)
    missing = [f"{{key_missing,{name}}}" for name in NEEDED if given.get(name) is None]
    if missing:
        raise bad_request(f"[{','.join(missing)}]")
    properties = _properties(given["properties"])
    body = _octets(given["payload"], given["payload_encoding"])
    key = str(given["routing_key"])
    outcome = await publish_as_caller(call, real_name(exchange), key, properties, body)
    if outcome == "refused":
        raise bad_request("rejected Unable to publish message. Check queue limits.")
    return {"routed": outcome == "routed"}


@operation(right=MANAGEMENT, http="POST /api/queues/{vhost}/{queue}/get")
async def get_messages(
    parts: NodeParts,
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
        raise ControlError("refused", f"count must be 0 to {GET_MAX}, not {count}")
    # `requeue` is how it was said before RabbitMQ 3.7.
    mode = ackmode or f"ack_requeue_{str(requeue).lower()}"
    end: End = "requeue" if mode.endswith("true") else "ack" if mode.startswith("ack") else "reject"
    messages: list[Got] = []
    size_bytes = 0
    async with direct_channel(parts, vhost) as channel:
        while len(messages) < count and size_bytes < GET_BYTES_MAX:
            got = await channel.get(queue)
            if got is None:
                break
            messages.append(got)
            record = Record(got.record)
            size_bytes += record.body_size + HEADER_WEIGHT * max(len(record.header) - 1024, 0)
        if messages:
            channel.settle_all(end)
    return [_shown(got, encoding, truncate) async for got in paced(messages)]


@operation(right=MANAGEMENT, http="GET /api/aliveness-test/{vhost}")
async def check_aliveness(parts: NodeParts, vhost: str) -> dict[str, str]:
    """Declare the queue `aliveness-test`, and send a message through it."""
    queue, body = "aliveness-test", b"test_message"
    async with direct_channel(parts, vhost) as channel:
        await channel.declare_queue(queue)
        await channel.send("", queue, Properties(delivery_mode=2), body)
        await channel.get(queue, no_ack=True)
    return {"status": "ok"}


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


def _shown(got: Got, wanted: Encoding, truncate: int | None) -> Shown:
    message = Record(got.record)
    body, properties = message.body, _present(Properties.decode(message.header))
    if "headers" in properties:
        properties["headers"] = plain_table(properties["headers"])
    octets = body if truncate is None else body[: max(truncate, 0)]
    encoding, payload = "base64", base64.b64encode(octets).decode()
    if wanted == "auto":
        with suppress(UnicodeDecodeError):
            encoding, payload = "string", octets.decode()
    return {
        "payload_bytes": len(body),
        "redelivered": got.redelivered,
        "exchange": message.exchange,
        "routing_key": message.routing_key,
        "message_count": got.ready,
        "properties": properties,
        "payload": payload,
        "payload_encoding": encoding,
    }


def _present(properties: Properties) -> Shown:
    return {
        name: value for name, _ in PROPERTIES if (value := getattr(properties, name)) is not None
    }
