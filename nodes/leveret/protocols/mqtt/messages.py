"""A message's QoS and properties as AMQP's header has them, and back. Pure.

| MQTT | AMQP |
|---|---|
| QoS | `x-mqtt-publish-qos`, and `delivery_mode` 2 from QoS 1 on |
| RETAIN | `x-mqtt-retain`: 1 as published, 2 in what is kept for later subscribers |
| content type, correlation data | `content_type`, `correlation_id` |
| response topic | `x-reply-to-topic`, as the routing key of `amq.topic` |
| payload format | `x-mqtt-payload-format` |
| message expiry | `expiration`, and `timestamp` to know what is left |
| who published it, if that client wants nothing of its own back | `x-mqtt-publisher` |
| user properties | headers; a name that comes again has a list |
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import unquote

from leveret.amqp import properties as amqp
from leveret.amqp.editing import CONVERSION_ERROR, HEADER_BYTES_MAX
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Value

from .fields import OCTETS_MAX, PROPERTIES_MAX, Properties, Property
from .reasons import MqttError, Reason
from .topics import topic_of_key

QOS: Final = "x-mqtt-publish-qos"
RETAIN: Final = "x-mqtt-retain"
FORMAT: Final = "x-mqtt-payload-format"
PUBLISHER: Final = "x-mqtt-publisher"
RESPONSE_TOPIC: Final = "x-reply-to-topic"
"""It has the routing key, by which services on AMQP can answer."""
WHOLE_RESPONSE_TOPIC: Final = "x-mqtt-response-topic"
"""The topic, where the routing key does not tell it: it has a dot."""
CORRELATION: Final = "x-correlation-id"

KEPT: Final = 2
"""Value of `RETAIN` in a message that is kept for later subscribers."""

REMEMBERED_BYTES_MAX: Final = 512
"""Larger headers are parsed each time."""
USERS_BYTES_MAX: Final = 2 * HEADER_BYTES_MAX
"""Of the user properties of a delivery. Each value in a header's list repeats the header's name."""

_SIZE_AT: Final = 4
_SIZE_END: Final = 12
_EMPTY: Final[Properties] = {}
_SHORT_MAX: Final = 255
_TOPIC_ADDRESS: Final = "/exchanges/amq.topic/"
"""How clients of AMQP 1.0 name a topic."""


def header_of(
    size_bytes: int,
    qos: int,
    retain: int,
    found: Properties = _EMPTY,
    *,
    now_ms: int = 0,
    publisher: str = "",
) -> bytes:
    """Return the content header of a message with a body of so many octets.

    publisher: who wants nothing of its own back; empty: it does not mind.

    Raises:
        MqttError: the properties are more than AMQP's clients could be given.
    """
    if found or publisher:
        tail = _tail(_properties(qos, retain, found, now_ms, publisher))
        if len(tail) > HEADER_BYTES_MAX:
            raise MqttError(
                Reason.PACKET_TOO_LARGE,
                f"the properties of a message are larger than {HEADER_BYTES_MAX} bytes",
            )
    else:
        tail = _plain(qos, retain)
    return b"\0\x3c\0\0" + size_bytes.to_bytes(8, "big") + tail


@lru_cache(maxsize=16)
def _plain(qos: int, retain: int) -> bytes:
    return _tail(_properties(qos, retain, _EMPTY, 0, ""))


def _tail(properties: amqp.Properties) -> bytes:
    """Return what is behind the size of the body."""
    return properties.encode(0)[_SIZE_END:]


def _properties(
    qos: int, retain: int, found: Properties, now_ms: int, publisher: str
) -> amqp.Properties:
    headers: dict[str, Value] = {}
    values: dict[str, object] = {}
    for name, value in found.items():
        match name, value:
            case Property.USER, list(pairs):
                _add_users(headers, pairs)
            case Property.CONTENT_TYPE, str(text) if len(text.encode()) <= _SHORT_MAX:
                values["content_type"] = text
            case Property.CORRELATION_DATA, bytes(octets):
                if len(octets) <= _SHORT_MAX:
                    values["correlation_id"] = octets.decode("utf-8", "surrogateescape")
                else:
                    headers[CORRELATION] = octets
            case Property.RESPONSE_TOPIC, str(text):
                headers[RESPONSE_TOPIC] = text.replace("/", ".")
                if "." in text:
                    headers[WHOLE_RESPONSE_TOPIC] = text
            case Property.PAYLOAD_FORMAT, int(number) if number:
                headers[FORMAT] = number
            case Property.MESSAGE_EXPIRY, int(seconds):
                values["expiration"] = str(min(seconds * 1000, EXPIRY_MS_MAX))
                values["timestamp"] = now_ms // 1000
    headers[QOS] = qos
    if retain:
        headers[RETAIN] = retain
    if publisher:
        headers[PUBLISHER] = publisher
    return amqp.Properties(
        headers=headers,
        delivery_mode=2 if qos else 1,
        **values,  # type: ignore[arg-type]
    )


_TAKEN: Final = (
    "x-mqtt-",
    RESPONSE_TOPIC,
    CORRELATION,
    "x-death",
    "x-first-death-",
    "x-last-death-",
    "x-delay",
    "x-delivery-",
    "x-stream-",
)
"""Beginnings of headers that mean something to the broker."""

EXPIRY_S_MAX: Final = 0xFFFFFFFF
EXPIRY_MS_MAX: Final = 10 * 365 * 24 * 3600 * 1000
"""What the broker takes: ten years."""


def _add_users(headers: dict[str, Value], pairs: Sequence[object]) -> None:
    for pair in pairs:
        assert isinstance(pair, tuple)
        name, text = pair
        if len(name.encode()) > _SHORT_MAX or name in {"CC", "BCC"} or name.startswith(_TAKEN):
            continue  # AMQP has no room for it, or takes it as an order
        before = headers.get(name)
        if before is None:
            headers[name] = text
        elif isinstance(before, list):
            before.append(text)
        else:
            headers[name] = [before, text]


class Facts(NamedTuple):
    """What a content header says to a subscriber."""

    qos: int
    retain: int
    properties: Properties
    publisher: str
    expires_s: int
    """When it expires, in seconds since 1970; 0: never, or nobody can tell."""


def facts_of(header: bytes) -> Facts:
    """Return what the content header of a message says; whoever published it."""
    read = _facts_of if len(header) <= REMEMBERED_BYTES_MAX else _facts_of.__wrapped__
    return read(header[_SIZE_END:])


@lru_cache(maxsize=1024)
def _facts_of(tail: bytes) -> Facts:
    properties = amqp.Properties.decode(bytes(_SIZE_END) + tail)
    try:
        headers = properties.headers or {}
    except AmqpError:
        headers = {}
    qos = headers.get(QOS)
    if not isinstance(qos, int) or not 0 <= qos <= 2:
        qos = 1 if properties.delivery_mode == 2 else 0
    retain, publisher = headers.get(RETAIN), headers.get(PUBLISHER)
    found: Properties = {}
    if properties.type == "amqp-1.0":  # the body is encoded in AMQP 1.0
        found[Property.CONTENT_TYPE] = "message/vnd.rabbitmq.amqp"
    elif properties.content_type:
        found[Property.CONTENT_TYPE] = _clean(properties.content_type)
    correlation = headers.get(CORRELATION)
    if isinstance(correlation, str):
        correlation = correlation.encode("utf-8", "surrogateescape")
    if properties.correlation_id is not None:
        found[Property.CORRELATION_DATA] = properties.correlation_id.encode(
            "utf-8", "surrogateescape"
        )
    elif isinstance(correlation, bytes) and len(correlation) <= OCTETS_MAX:
        found[Property.CORRELATION_DATA] = correlation
    topic = headers.get(RESPONSE_TOPIC)
    if topic is None and (reply_to := properties.reply_to or "").startswith(_TOPIC_ADDRESS):
        topic = unquote(reply_to.removeprefix(_TOPIC_ADDRESS)) or None
    if isinstance(topic, str) and _fits(topic):
        whole = headers.get(WHOLE_RESPONSE_TOPIC)
        whole = whole if isinstance(whole, str) and _fits(whole) else topic_of_key(topic)
        found[Property.RESPONSE_TOPIC] = _clean(whole)
    if headers.get(FORMAT) == 1:
        found[Property.PAYLOAD_FORMAT] = 1
    expires_s = 0
    if properties.expiration is not None and properties.expiration.isdecimal():
        left_s = int(properties.expiration) // 1000
        found[Property.MESSAGE_EXPIRY] = min(left_s, EXPIRY_S_MAX)
        if properties.timestamp and QOS in headers:  # other publishers may set any time
            expires_s = properties.timestamp + left_s
    users = _users_of(headers)
    if users:
        found[Property.USER] = users
    return Facts(
        qos,
        retain if isinstance(retain, int) else 0,
        found,
        publisher if isinstance(publisher, str) else "",
        expires_s,
    )


def _users_of(headers: Mapping[str, Value]) -> list[tuple[str, str]]:
    """Return headers as user properties; if they are too many, one property that says so."""
    users: list[tuple[str, str]] = []
    count = size_bytes = 0
    for name, value in headers.items():
        if name.startswith(_TAKEN):
            continue
        clean_name, name_size = _clean(name), len(name)
        for one in value if isinstance(value, list) else [value]:
            count += 1
            text = _text_of(one)
            # A character takes at most 4 bytes, so a short text always fits.
            if text is not None and ((size := len(text)) <= OCTETS_MAX // 4 or _fits(text)):
                users.append((clean_name, _clean(text)))
                size_bytes += name_size + size
            if count > PROPERTIES_MAX or size_bytes > USERS_BYTES_MAX:
                return [(CONVERSION_ERROR, "the headers were left out: they have too many values")]
    return users


def _text_of(value: Value) -> str | None:
    """Return a header's value as a user property; None if it has no form as a text."""
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case int():
            return str(int(value))
        case float():
            return str(float(value))
    return value if isinstance(value, str) else None


def _fits(text: str) -> bool:
    return len(_clean(text).encode()) <= OCTETS_MAX


def _clean(text: str) -> str:
    """Return a text that MQTT can carry."""
    if text.isascii() and "\0" not in text:
        return text
    return (
        text.encode("utf-8", "surrogateescape").decode("utf-8", "replace").replace("\0", "\ufffd")
    )
