"""A message's sections as AMQP 0-9-1's header and body have them, and back. Pure.

| AMQP 1.0 | AMQP 0-9-1 |
|---|---|
| `durable`, `priority`, `ttl` | `delivery_mode`, `priority`, `expiration` |
| properties | the property of that name; `creation-time` is `timestamp`, `group-id` is `app_id` |
| application-properties | headers |
| message-annotations (`x-…`) | headers `x-…` |
| a body of data | the body |
| another body | its octets, with the `type` `amqp-1.0` |

What AMQP 0-9-1 has no place for, such as `subject`, is kept in headers whose names start with
`SECTIONS`, so that clients of AMQP 1.0 get what was sent.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple
from uuid import UUID

from leveret.amqp import definitions, fields
from leveret.amqp.delivery import places_of
from leveret.amqp.editing import CONVERSION_ERROR, HEADER_BYTES_MAX
from leveret.amqp.errors import AmqpError
from leveret.amqp.events import split_route
from leveret.amqp.properties import Properties
from leveret.broker.queues.leader.annotations import COUNT_OFFSET

from .addresses import exchange_address, queue_of_address
from .errors import INVALID_FIELD, TOO_LARGE, Failure
from .tables import OMITTED, TEXT_MAX, from_table, has_too_many_values, put, to_table
from .values import (
    SERIAL,
    VALUES_MAX,
    Array,
    Reader,
    Symbol,
    Timestamp,
    UByte,
    UInt,
    ULong,
    broken,
    decode,
    encode,
    end_of,
)

SECTIONS: Final = "x-amqp-1.0"
"""The header that has properties and application-properties as they came, if they need it."""
_EXACT: Final = SECTIONS + ":"
"""Followed by the name of an annotation that a table can't hold exactly: its encoded value."""
_SIZES: Final = SECTIONS + "-sizes"
"""The sizes of the data sections as an encoded array, if there are several."""
_KEPT_FOOTER: Final = SECTIONS + "-footer"
_COMPACT: Final = SECTIONS + "-compact"
"""There was no room to keep values twice: `SECTIONS` lacks what the headers hold exactly."""
DEATHS_MAX: Final = 256
"""Entries of `x-death` that are converted."""
ENCODED: Final = "amqp-1.0"
"""`type` of a message whose body is not data."""

SECTIONS_MAX: Final = 10_000
"""Sections of one message: a body may have as many as there are octets."""

_HEADER: Final = 0x70
_DELIVERY_ANNOTATIONS: Final = 0x71
_ANNOTATIONS: Final = 0x72
PROPERTIES: Final = 0x73
_APPLICATION: Final = 0x74
_DATA: Final = 0x75
VALUE: Final = 0x77
_FOOTER: Final = 0x78
_BINARIES: Final = {0xA0: 2, 0xB0: 5}
"""Where the bytes of a binary begin, by its type code."""

_SIZE_END: Final = 12
"""Where a content header goes on behind the size of the body."""
_SHORT_MAX: Final = 255
_DESCRIPTOR_BYTES: Final = 64
_DURABLE: Final = 2
_DEAD: Final = 0x80
"""In the second octet of a stored message: it is a dead letter."""
REMEMBERED_BYTES_MAX: Final = 1_024
"""Headers that are larger are read and written anew each time."""

_OF_THE_BROKER: Final = frozenset(
    {
        "x-death",
        "x-delivery-count",
        "x-exchange",
        "x-opt-deaths",
        "x-routing-key",
        "x-stream-offset",
    }
)
"""Annotations and headers that only the broker writes."""
_ORDERS: Final = frozenset({"CC", "BCC", "x-delay"})
"""Headers that have the broker do something: an application-property is no order."""
_MQTT: Final = "x-mqtt-"
_OF_MQTT: Final = "x-mqtt-publish-qos"
"""A header of each message that was published in MQTT."""
_IDENTIFIERS: Final = frozenset({"x-message-id", "x-correlation-id"})
_RESPONSE_TOPIC: Final = "x-reply-to-topic"

_Bare = tuple[list[object], dict[str, object]]
"""The properties and the application-properties of a message."""


class Converted(NamedTuple):
    """A message of a client of AMQP 1.0, as it is published."""

    header: bytes
    """The content header payload."""
    body: bytes
    to: str | None
    user_id: bytes | None
    subject: str | None = None
    route: tuple[str, str] | None = None
    """The exchange and routing key that its annotations name."""


def converted(payload: bytes) -> Converted:
    """Return a message that came in `payload`.

    Raises:
        Failure: it is malformed, or has more than other clients could be given.
    """
    body: list[bytes] = []
    head_end, is_encoded, footer = 0, False, b""
    for code, at, start, end in sections(payload):
        if code < _DATA:
            if body:
                raise broken("the sections of a message are in the wrong order")
            head_end = end
        elif code == _DATA and not is_encoded:
            if payload[start] not in _BINARIES:
                raise broken("the data section of a message is not binary")
            body.append(payload[start + _BINARIES[payload[start]] : end])
        elif code != _FOOTER or is_encoded:
            is_encoded = True
            body.append(payload[at:end])
        else:
            footer = payload[at:end]
    if not body:
        raise broken("a message has no body")
    if head_end > HEADER_BYTES_MAX:
        raise Failure(
            TOO_LARGE,
            f"the message's properties and annotations are larger than {HEADER_BYTES_MAX} bytes",
        )
    head = payload[:head_end]
    sizes = b"" if is_encoded or len(body) == 1 else encode(Array(UInt(len(one)) for one in body))
    is_small = len(head) + len(sizes) + len(footer) <= REMEMBERED_BYTES_MAX
    tail, named = (_tail if is_small else _tail.__wrapped__)(head, is_encoded, sizes, footer)
    octets = b"".join(body)
    header = b"\0\x3c\0\0" + len(octets).to_bytes(8, "big") + tail
    return Converted(header, octets, *named)


def sections(payload: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yield the code of each section, where it begins, and where its value begins and ends."""
    at = count = 0
    while at < len(payload):
        count += 1
        if count > SECTIONS_MAX:
            raise broken(f"a message has more than {SECTIONS_MAX} sections")
        if payload[at] or len(payload) < at + 3:
            raise broken("a message contains data that is not a valid section")
        if payload[at + 1] == 0x53:
            code, start = payload[at + 2], at + 3
        else:
            start = end_of(payload, at + 1)
            descriptor = decode(payload[at + 1 : min(start, at + _DESCRIPTOR_BYTES)])[0]
            if not isinstance(descriptor, int | str):
                raise broken("a message contains data that is not a valid section")
            code = descriptor if isinstance(descriptor, int) else _NAMES.get(descriptor, 0)
        if code not in _KNOWN:
            raise broken(f"a message has an unknown section {code:#04x}")
        end = end_of(payload, start)
        yield code, at, start, end
        at = end


_NAMES: Final[dict[object, int]] = {
    "amqp:header:list": _HEADER,
    "amqp:delivery-annotations:map": _DELIVERY_ANNOTATIONS,
    "amqp:message-annotations:map": _ANNOTATIONS,
    "amqp:properties:list": PROPERTIES,
    "amqp:application-properties:map": _APPLICATION,
    "amqp:data:binary": _DATA,
    "amqp:amqp-sequence:list": 0x76,
    "amqp:amqp-value:*": VALUE,
    "amqp:footer:map": _FOOTER,
}
_KNOWN: Final = frozenset(_NAMES.values())
_BODIES: Final = frozenset({_DATA, 0x76, VALUE, _FOOTER})


@lru_cache(maxsize=1024)
def _tail(
    head: bytes,
    is_encoded: bool,  # noqa: FBT001
    sizes: bytes,
    footer: bytes,
) -> tuple[bytes, tuple[Any, ...]]:
    """Return what follows the size of the body, and the fields of `Converted` from `to` on."""
    found: dict[int, Any] = {}
    kept, reader = b"", Reader(head)
    for code, at, start, end in sections(head):
        found[code] = value = reader.decode(start)[0]
        wanted = list if code in {_HEADER, PROPERTIES} else dict
        if not isinstance(value, wanted):
            raise broken("a section of a message has the wrong type")
        if code in {PROPERTIES, _APPLICATION}:
            kept += head[at:end]
    values: dict[str, Any] = {}
    headers: dict[str, fields.Value] = {}
    _read_header(found.get(_HEADER, []), values)
    given = [*found.get(PROPERTIES, []), *[None] * 13]
    if not isinstance(given[1], bytes | None):
        raise Failure(INVALID_FIELD, "the user-id of a message must be binary")
    _read_properties(given, values, headers)
    for name, value in found.get(_APPLICATION, {}).items():
        if not isinstance(name, str):
            raise broken("the name of an application property must be a string")
        if name not in _ORDERS and not _is_reserved(name) and len(name.encode()) <= _SHORT_MAX:
            put(headers, name, value)
    _read_annotations(found.get(_ANNOTATIONS, {}), values, headers)
    if is_encoded:
        values["type"] = ENCODED
    if kept:
        again = _bare(Properties(**values), headers)
        if again != _canonical(found):
            headers[SECTIONS] = kept
    headers |= {name: one for name, one in ((_SIZES, sizes), (_KEPT_FOOTER, footer)) if one}
    try:
        tail = Properties(headers=headers or None, **values).encode(0)[_SIZE_END:]
        if len(tail) > HEADER_BYTES_MAX:
            _compact(headers, found)
            tail = Properties(headers=headers, **values).encode(0)[_SIZE_END:]
    except (TypeError, ValueError) as error:
        raise Failure(INVALID_FIELD, str(error)) from None
    if len(tail) > HEADER_BYTES_MAX:
        raise Failure(
            TOO_LARGE,
            f"the message's properties and annotations are larger than {HEADER_BYTES_MAX} bytes",
        )
    _, user_id, to, subject = given[:4]
    exchange, key = map(found.get(_ANNOTATIONS, {}).get, ("x-exchange", "x-routing-key"))
    return tail, (
        to if isinstance(to, str) else None,
        user_id if isinstance(user_id, bytes) else None,
        subject if isinstance(subject, str) else None,
        (exchange, key) if isinstance(exchange, str) and isinstance(key, str) else None,
    )


def _compact(headers: dict[str, fields.Value], found: Mapping[int, Any]) -> None:
    """Change `headers` so that they hold each large value only once."""
    application = dict(found.get(_APPLICATION, {}))
    for name, value in list(application.items()):
        if name in headers and not name.startswith("x-") and not isinstance(value, list | dict):
            if type(value) is bytes:
                headers[name] = value
            if encode(_from_header(headers[name], is_compact=True)) == encode(value):
                del application[name]
    for name, value in found.get(_ANNOTATIONS, {}).items():
        is_long = type(value) in {str, bytes} and len(value) > TEXT_MAX
        if is_long and name not in application and headers.pop(_EXACT + name, None):
            headers[name] = value
    for name in _IDENTIFIERS:
        headers.pop(name, None)
    kept = section(PROPERTIES, found[PROPERTIES]) if found.get(PROPERTIES) else b""
    headers[SECTIONS] = kept + section(_APPLICATION, application)
    headers[_COMPACT] = True


def _from_header(value: object, *, is_compact: bool) -> Any:  # noqa: ANN401 - whatever AMQP has
    """As `from_table`; but in a compact message, a long string is a string."""
    return value if is_compact and type(value) is str else from_table(value)


def _canonical(found: Mapping[int, Any]) -> bytes:
    """Return properties and application-properties as `_bare` would write them."""
    octets = b""
    for code in (PROPERTIES, _APPLICATION):
        value = found.get(code)
        while isinstance(value, list) and value and value[-1] is None:
            value.pop()
        if value:
            octets += section(code, value)
    return octets


def _read_header(given: list[object], values: dict[str, Any]) -> None:
    durable, priority, ttl = (*given[:3], None, None, None)[:3]
    if durable is not False:
        values["delivery_mode"] = _DURABLE
    if isinstance(priority, int):
        values["priority"] = priority & 0xFF
    if isinstance(ttl, int):
        values["expiration"] = str(int(ttl))


def _read_properties(
    given: list[Any], values: dict[str, Any], headers: dict[str, fields.Value]
) -> None:
    for place, name in ((0, "message_id"), (5, "correlation_id")):
        value = given[place]
        if isinstance(value, UUID):
            value = f"urn:uuid:{value}"
        elif isinstance(value, int):
            value = str(int(value))
        if isinstance(value, str) and len(value.encode()) <= _SHORT_MAX:
            values[name] = value
        elif isinstance(value, str | bytes):
            headers[f"x-{name.replace('_', '-')}"] = value
    if isinstance(given[1], bytes):
        values["user_id"] = given[1].decode("utf-8", "surrogateescape")
    if isinstance(given[4], str):
        # The name of a queue is where programs of AMQP 0-9-1 send their answers.
        values["reply_to"] = queue_of_address(given[4]) or given[4]
    for place, name in ((6, "content_type"), (7, "content_encoding"), (10, "app_id")):
        if isinstance(given[place], str):
            values[name] = str(given[place])
    if isinstance(given[9], int) and given[9] >= 0:
        values["timestamp"] = given[9] // 1000
    for name in ("reply_to", "content_type", "content_encoding", "app_id"):
        if len(values.get(name, "").encode()) > _SHORT_MAX:
            del values[name]


def _read_annotations(
    given: Mapping[object, Any], values: dict[str, Any], headers: dict[str, fields.Value]
) -> None:
    for name, value in given.items():
        if not isinstance(name, Symbol) or not name.startswith("x-") or len(name) > _SHORT_MAX:
            raise Failure(
                INVALID_FIELD,
                "the name of a message annotation must be a symbol that starts with 'x-', not "
                f"{name!r:.300}",
            )
        if name == "x-basic-type" and isinstance(value, str) and len(value.encode()) <= _SHORT_MAX:
            values["type"] = str(value)
        elif name == "x-cc":
            put(headers, "CC", value)
        elif not _is_reserved(name):
            is_property_too = name in headers
            put(headers, str(name), value)
            exact = encode(value)
            back = from_table(headers.get(name, OMITTED))
            is_needed = is_property_too or back is OMITTED or encode(back) != exact
            if is_needed and len(_EXACT + name) <= _SHORT_MAX:
                headers[_EXACT + name] = exact


def headers_of_annotations(given: Mapping[object, Any]) -> dict[str, fields.Value]:
    """Return the headers for annotations that a consumer adds.

    Raises:
        Failure: a name is invalid.
    """
    headers: dict[str, fields.Value] = {}
    _read_annotations(given, {}, headers)
    # A reader mustn't publish to more queues by means of a dead letter.
    return {name: value for name, value in headers.items() if name not in _ORDERS}


def _is_reserved(name: str) -> bool:
    return name in _OF_THE_BROKER or name.startswith(SECTIONS)


# And back


def octets_of(record: bytes, *, redelivered: bool) -> bytes:
    """Return the sections of a stored message, whoever published it."""
    header_at, body_at = places_of(record)
    tail = record[header_at + _SIZE_END : body_at]
    make = _head if len(tail) <= REMEMBERED_BYTES_MAX else _head.__wrapped__
    is_known = redelivered or record[1] & _DEAD > 0
    route = record[2 : header_at - 4]
    try:
        head, is_encoded, ends, footer = make(route, tail, is_known)
    except _UNCONVERTIBLE as error:
        head, is_encoded, ends, footer = _head(route, _without_headers(tail, error), is_known)
    body = record[body_at:]
    if is_encoded and _is_sound(body, _BODIES):
        return head + body
    if ends and ends[-1] == len(body):
        parts = (section(_DATA, body[start:end]) for start, end in pairwise(ends))
        return b"".join((head, *parts, footer))
    return head + section(_DATA, body) + footer


def fields_of(record: bytes | memoryview) -> Mapping[tuple[str, str], object]:
    """Return what filters look at: the fields of a stored message, by section and name."""
    header_at, body_at = places_of(record)
    tail = bytes(record[header_at + _SIZE_END : body_at])
    try:
        return (_fields if len(tail) <= REMEMBERED_BYTES_MAX else _fields.__wrapped__)(tail)
    except _UNCONVERTIBLE as error:
        return _fields(_without_headers(tail, error))


_UNCONVERTIBLE: Final = (ValueError, TypeError, ArithmeticError, RecursionError)


def _without_headers(tail: bytes, error: Exception) -> bytes:
    """Return the fallback for properties that can't be converted: `error` replaces the headers."""
    stored = Properties.decode(bytes(_SIZE_END) + tail)
    values = {
        name: getattr(stored, name) for name, _ in definitions.PROPERTIES if name != "headers"
    }
    headers: fields.Table = {CONVERSION_ERROR: f"the headers were left out: {error!s:.200}"}
    return Properties(headers=headers, **values).encode(0)[_SIZE_END:]


@lru_cache(maxsize=1024)
def _fields(tail: bytes) -> dict[tuple[str, str], object]:
    properties, headers = _stored(tail)
    given, application = _kept(properties, headers) or _bare_values(properties, headers)
    found: dict[tuple[str, str], object] = {("h", "priority"): 4}
    for short, values in (("h", _header_values(properties)), ("p", given)):
        pairs = zip(_NAMES_OF[short], values, strict=False)
        found |= {(short, name): one for name, one in pairs if one is not None}
    return found | {("a", str(name)): one for name, one in application.items()}


_NAMES_OF: Final = {
    "h": ("durable", "priority", "ttl"),
    "p": (
        "message_id",
        "user_id",
        "to",
        "subject",
        "reply_to",
        "correlation_id",
        "content_type",
        "content_encoding",
        "absolute_expiry_time",
        "creation_time",
        "group_id",
        "group_sequence",
        "reply_to_group_id",
    ),
}


def _is_sound(octets: bytes, codes: frozenset[int]) -> bool:
    """Say whether these are sections of these kinds: any client can write what is kept."""
    try:
        return bool(octets) and all(section[0] in codes for section in sections(octets))
    except Failure:
        return False


@lru_cache(maxsize=1024)
def _head(route: bytes, tail: bytes, is_known: bool) -> tuple[bytes, bool, list[int], bytes]:  # noqa: FBT001
    """Return the sections before the body, whether it is encoded, its bounds, and the footer.

    is_known: somebody may have seen the message before.
    """
    properties, headers = _stored(tail)
    counts = headers.get("x-delivery-count"), headers.get(COUNT_OFFSET)
    count = sum(one for one in counts if isinstance(one, int))
    header = [
        *_header_values(properties),
        not is_known,
        UInt(min(max(count, 0), SERIAL)),
    ]
    exchange, key = split_route(route)
    annotations: dict[object, object] = {}
    bare = _kept(properties, headers)
    for name, value in headers.items():
        if bare is not None and name in bare[1] and to_table(bare[1][name]) == value:
            continue  # it is an application property
        if name == "CC":
            annotations[Symbol("x-cc")] = from_table(value)
        elif name == "x-death":
            annotations[Symbol("x-opt-deaths")] = _deaths(value)
        elif name.startswith("x-") and name.isascii() and not _is_hidden(name, headers):
            found = _from_header(value, is_compact=_COMPACT in headers)
            if found is not OMITTED:
                annotations[Symbol(name)] = found
    values_left = VALUES_MAX
    for name, value in headers.items():
        if name.startswith(_EXACT + "x-") and name.isascii() and values_left > 0:
            plain, (exact, count) = Symbol(name.removeprefix(_EXACT)), _decoded(value)
            values_left -= count
            # Somebody may have changed the header since.
            if exact is not OMITTED and to_table(exact) == headers.get(plain, OMITTED):
                annotations[plain] = exact
    if properties.type not in {None, ENCODED}:
        annotations[Symbol("x-basic-type")] = properties.type
    annotations[Symbol("x-exchange")] = exchange
    annotations[Symbol("x-routing-key")] = key
    kept = headers.get(SECTIONS)
    if not isinstance(kept, bytes) or bare is None:
        kept = _bare(properties, headers)
    elif _COMPACT in headers:
        kept = _canonical({PROPERTIES: bare[0], _APPLICATION: bare[1]})
    octets = section(_HEADER, header) + section(_ANNOTATIONS, annotations) + kept
    sizes, footer = _decoded(headers.get(_SIZES))[0], headers.get(_KEPT_FOOTER)
    is_cut = isinstance(sizes, Array) and sizes and all(isinstance(one, UInt) for one in sizes)
    return (
        octets,
        properties.type == ENCODED,
        list(accumulate(sizes, initial=0)) if is_cut else [],
        footer if isinstance(footer, bytes) and _is_sound(footer, frozenset({_FOOTER})) else b"",
    )


def _decoded(kept: object) -> tuple[Any, int]:
    """Return the value in a header and how many parts it has. Any client can write the header."""
    if not isinstance(kept, bytes):
        return OMITTED, 0
    reader = Reader(kept)
    try:
        return reader.decode(0)[0], reader.count
    except Failure:
        return OMITTED, reader.count


def _is_hidden(name: str, headers: Mapping[str, fields.Value]) -> bool:
    """Say whether a header only stands in for something that AMQP 1.0 has a field for."""
    if name in _IDENTIFIERS:
        return SECTIONS in headers or _OF_MQTT in headers
    if name == "x-delivery-count":
        return not headers[name]
    return name == _RESPONSE_TOPIC or name.startswith((SECTIONS, _MQTT))


def _stored(tail: bytes) -> tuple[Properties, Mapping[str, fields.Value]]:
    """Return the properties and headers of a stored message, without what is malformed.

    Raises:
        ValueError: it would take too long to convert the headers.
    """
    properties = Properties()
    with suppress(AmqpError):
        properties = Properties.decode(bytes(_SIZE_END) + tail)
        headers = properties.headers or {}
        if len(tail) > VALUES_MAX and has_too_many_values(headers):
            raise ValueError(f"they have more than {VALUES_MAX} values")
        return properties, headers
    return properties, {}


def _header_values(properties: Properties) -> list[object]:
    """Return the fields `durable`, `priority` and `ttl`."""
    ttl = properties.expiration
    return [
        properties.delivery_mode == _DURABLE,
        None if properties.priority is None else UByte(properties.priority),
        UInt(min(int(ttl), 0xFFFFFFFF)) if ttl and ttl.isdecimal() else None,
    ]


def _kept(properties: Properties, headers: Mapping[str, fields.Value]) -> _Bare | None:
    """Return the values in the header `SECTIONS`; None if it is missing or forged."""
    kept = headers.get(SECTIONS)
    if not isinstance(kept, bytes):
        return None
    reader = Reader(kept)
    try:
        found = {code: reader.decode(start)[0] for code, _, start, _ in sections(kept)}
    except Failure:
        return None
    given, application = found.pop(PROPERTIES, []), found.pop(_APPLICATION, {})
    if found or not kept or not isinstance(given, list) or not isinstance(application, dict):
        return None
    if _COMPACT in headers:
        application = _application_values(headers) | application
    # The broker has checked only the property `user_id`, so the header must agree with it.
    checked = properties.user_id
    user_id = None if checked is None else checked.encode(errors="surrogateescape")
    codes = [code for code, *_ in sections(kept)]
    if (*given, None, None)[1] != user_id or codes.count(PROPERTIES) > 1:
        return None
    return given, application


def _bare(properties: Properties, headers: Mapping[str, fields.Value]) -> bytes:
    """Return the sections for the properties and application-properties of a message."""
    given, application = _bare_values(properties, headers)
    octets = section(PROPERTIES, given) if given else b""
    return octets + section(_APPLICATION, application) if application else octets


def _bare_values(properties: Properties, headers: Mapping[str, fields.Value]) -> _Bare:
    reply_to, topic = properties.reply_to, headers.get(_RESPONSE_TOPIC)
    if isinstance(topic, str):
        reply_to = exchange_address("amq.topic", topic)
    seconds, correlation = properties.timestamp, _identifier(properties.correlation_id)
    if _OF_MQTT in headers:  # its correlation data is binary
        if properties.correlation_id is not None:
            correlation = properties.correlation_id.encode(errors="surrogateescape")
        elif isinstance(long := headers.get("x-correlation-id"), bytes):
            correlation = long
    found: list[object] = [
        _identifier(properties.message_id),
        None if properties.user_id is None else properties.user_id.encode(errors="surrogateescape"),
        None,
        None,
        reply_to,
        correlation,
        _symbol(properties.content_type),
        _symbol(properties.content_encoding),
        None,
        None if seconds is None or seconds >= 1 << 53 else Timestamp(seconds * 1000),
        properties.app_id,
    ]
    while found and found[-1] is None:
        found.pop()
    return found, _application_values(headers)


def _application_values(headers: Mapping[str, fields.Value]) -> dict[str, object]:
    application: dict[str, object] = {}
    for name, value in headers.items():
        is_simple = not isinstance(value, list | dict)
        if is_simple and name not in {"CC", "BCC"} and not name.startswith("x-"):
            one = _from_header(value, is_compact=_COMPACT in headers)
            if one is not OMITTED:
                application[name] = one
    return application


def section(code: int, value: object) -> bytes:
    """Return a section of a message."""
    return b"\0\x53" + bytes((code,)) + encode(value)


def _identifier(text: str | None) -> str | bytes | UUID | None:
    if text is not None and text.startswith("urn:uuid:"):
        try:
            return UUID(text.removeprefix("urn:uuid:"))
        except ValueError:
            pass
    found: str | bytes | None = from_table(text)  # binary if it is no valid text
    return found


def _symbol(text: str | None) -> Symbol | None:
    return Symbol(text) if text is not None and text.isascii() else None


def _deaths(value: object) -> Array:
    """Return `x-death` as RabbitMQ tells it to clients of AMQP 1.0."""
    deaths = Array()
    for death in value[:DEATHS_MAX] if isinstance(value, list) else ():
        if not isinstance(death, dict):
            continue
        time, count, keys = death.get("time"), death.get("count"), death.get("routing-keys")
        told: dict[object, object] = {}
        expiration = death.get("original-expiration")
        if isinstance(expiration, str) and expiration.isdecimal():
            told[Symbol("ttl")] = UInt(min(int(expiration), 0xFFFFFFFF))
        moment, reason = from_table(time), str(death.get("reason", ""))
        if not isinstance(moment, Timestamp):
            moment = Timestamp(0)
        told |= {
            Symbol("queue"): str(death.get("queue", "")),
            Symbol("reason"): _symbol(reason) or reason or Symbol(),
            Symbol("count"): ULong(count if isinstance(count, int) and count > 0 else 1),
            Symbol("first-time"): moment,
            Symbol("last-time"): moment,
            Symbol("exchange"): str(death.get("exchange", "")),
            Symbol("routing-keys"): Array(map(str, keys if isinstance(keys, list) else ())),
        }
        deaths.append(told)
    return deaths
