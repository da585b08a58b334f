"""The 14 AMQP message properties, decoded lazily from a content header.

A content header payload is: class id (16 bits), weight (16), body size (64), then a word of flags
and the properties whose flag is set. The broker keeps that payload verbatim and uses `flags` to see
which properties it has; `Properties` decodes when an attribute is first read. An absent property is
None, which is distinct from an empty value, also after encoding.

Spec: AMQP 0-9-1, 4.2.6.1.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from operator import attrgetter
from struct import Struct
from typing import Any, Final

from leveret.amqp.definitions import PROPERTIES
from leveret.amqp.errors import AmqpError, syntax_error
from leveret.amqp.fields import (
    MESSAGE_DEPTH_MAX,
    Table,
    compiled,
    decode_table,
    encode_shortstr,
    encode_table,
    skip_value,
)

_STRING_TAG: Final = ord("S")
CONTENT_HEADER_START: Final = b"\0\x3c\0\0"
"""The class ID of `basic`, and the unused weight."""

CONTENT_TYPE: Final = 1 << 15
CONTENT_ENCODING: Final = 1 << 14
HEADERS: Final = 1 << 13
DELIVERY_MODE: Final = 1 << 12
PRIORITY: Final = 1 << 11
CORRELATION_ID: Final = 1 << 10
REPLY_TO: Final = 1 << 9
EXPIRATION: Final = 1 << 8
MESSAGE_ID: Final = 1 << 7
TIMESTAMP: Final = 1 << 6
TYPE: Final = 1 << 5
USER_ID: Final = 1 << 4
APP_ID: Final = 1 << 3
CLUSTER_ID: Final = 1 << 2

HEADER_BYTES_MIN: Final = 14
"""The size of a content header without properties."""

# Bits 1 and 0 of the property flags are refused. In the specification, bit 0 announces a second
# word of flags, but no client sends it and RabbitMQ can't read it.
_UNSUPPORTED_FLAGS: Final = 0b11
_FLAGS_BEFORE_REPLY_TO: Final = ~(2 * REPLY_TO - 1)
_FLAGS_BEFORE_CORRELATION_ID: Final = ~(2 * CORRELATION_ID - 1)
_CLASS_BASIC: Final = 60
_HEAD: Final = Struct(">HHQH")
_BODY_SIZE: Final = Struct(">Q")
_FLAGS: Final = Struct(">H")
_LENGTH: Final = Struct(">I")
_LONGLONG: Final = Struct(">Q")
_FLAG_BY_PROPERTY: Final = {name: 1 << (15 - index) for index, (name, _) in enumerate(PROPERTIES)}
_property_values: Final = attrgetter(*(name for name, _ in PROPERTIES))
_SHORTSTR: Final = 0
_TABLE: Final = -1
_SIZE_BY_TYPE: Final = {"octet": 1, "longlong": 8, "shortstr": _SHORTSTR, "table": _TABLE}


def flags(header: bytes | memoryview) -> int:
    """Return the flags of a content header payload, which say which properties are present."""
    return (header[12] << 8) | header[13]


def body_size(header: bytes | memoryview) -> int:
    """Return the body size that a content header payload announces."""
    size: int = _BODY_SIZE.unpack_from(header, 4)[0]
    return size


def is_well_formed(header: bytes) -> bool:
    """Return whether the properties that the flags announce fill `header` exactly.

    The content of the headers table isn't checked.
    """
    size = len(header)
    if size < HEADER_BYTES_MIN:
        return False
    property_flags = (header[12] << 8) | header[13]
    if property_flags & _UNSUPPORTED_FLAGS:
        return False
    at = HEADER_BYTES_MIN
    try:
        for step in _property_sizes(property_flags):
            if step > 0:
                at += step
            elif step == _SHORTSTR:
                at += 1 + header[at]
            else:
                at += 4 + _LENGTH.unpack_from(header, at)[0]
    except (IndexError, struct.error):
        return False
    return at == size


def with_reply_to(header: bytes, reply_to: str) -> bytes:
    """Return a content header payload with its existing `reply_to` property replaced.

    Raises:
        ValueError: `reply_to` is longer than 255 bytes.
    """
    at = _skip_properties(header, flags(header) & _FLAGS_BEFORE_REPLY_TO)
    return header[:at] + encode_shortstr(reply_to) + header[at + 1 + header[at] :]


def raw_correlation_id(header: bytes) -> bytes:
    """Return the correlation ID in a well-formed content header payload, or b"" if it has none."""
    property_flags = flags(header)
    if not property_flags & CORRELATION_ID:
        return b""
    at = _skip_properties(header, property_flags & _FLAGS_BEFORE_CORRELATION_ID)
    return header[at + 1 : at + 1 + header[at]]


def is_persistent(header: bytes) -> bool:
    """Return whether a well-formed content header payload has the delivery mode 2."""
    property_flags = flags(header)
    before = property_flags & (CONTENT_TYPE | CONTENT_ENCODING | HEADERS)
    return bool(property_flags & DELIVERY_MODE) and header[_skip_properties(header, before)] == 2


def _skip_properties(header: bytes, property_flags: int) -> int:
    """Return the offset after the header's first properties, which `property_flags` lists."""
    at = HEADER_BYTES_MIN
    for step in _property_sizes(property_flags):
        if step > 0:
            at += step
        elif step == _SHORTSTR:
            at += 1 + header[at]
        else:
            at += 4 + _LENGTH.unpack_from(header, at)[0]
    return at


def table_offset(header: bytes) -> int:
    """Return where a content header payload has its headers table, or would have it."""
    property_flags = flags(header)
    at = HEADER_BYTES_MIN
    if property_flags & CONTENT_TYPE:
        at += 1 + header[at]
    if property_flags & CONTENT_ENCODING:
        at += 1 + header[at]
    return at


def with_table_entry(header: bytes, entry: bytes) -> bytes:
    """Return a content header payload with `entry` appended to its headers table.

    entry: an encoded name and value; the table must not have that name yet.
    """
    property_flags = flags(header)
    at = table_offset(header)
    if not property_flags & HEADERS:
        head = header[: HEADER_BYTES_MIN - 2] + _FLAGS.pack(property_flags | HEADERS)
        return b"".join(
            (head, header[HEADER_BYTES_MIN:at], _LENGTH.pack(len(entry)), entry, header[at:])
        )
    (size,) = _LENGTH.unpack_from(header, at)
    end = at + 4 + size
    return b"".join(
        (header[:at], _LENGTH.pack(size + len(entry)), header[at + 4 : end], entry, header[end:])
    )


def without_last_table_entry(header: bytes, entry_bytes: int, *, keep_table: bool) -> bytes:
    """Undo `with_table_entry`. `keep_table` says whether the header had a table before."""
    property_flags = flags(header)
    at = table_offset(header)
    (size,) = _LENGTH.unpack_from(header, at)
    end = at + 4 + size
    if not keep_table:
        head = header[: HEADER_BYTES_MIN - 2] + _FLAGS.pack(property_flags & ~HEADERS)
        return head + header[HEADER_BYTES_MIN:at] + header[end:]
    table = _LENGTH.pack(size - entry_bytes) + header[at + 4 : end - entry_bytes]
    return header[:at] + table + header[end:]


def find_header(header: bytes, name: bytes) -> bytes:
    """Return the still-encoded value of one header in a content header payload, or b"".

    Raises:
        AmqpError: 502, the header is malformed.
    """
    if name not in header:
        return b""
    property_flags = flags(header)
    at = HEADER_BYTES_MIN
    if not property_flags & HEADERS:
        return b""
    try:
        if property_flags & CONTENT_TYPE:
            at += 1 + header[at]
        if property_flags & CONTENT_ENCODING:
            at += 1 + header[at]
        end = at + 4 + _LENGTH.unpack_from(header, at)[0]
        at += 4
        while at < end:
            start = at + 1 + header[at]
            # Most values are strings, which are worth a shortcut.
            is_string = header[start] == _STRING_TAG
            stop = start + 5 + _LENGTH.unpack_from(header, start + 1)[0] if is_string else 0
            if not 0 < stop <= end:
                stop = skip_value(header, start, end)
            if header[at + 1 : start] == name:
                return header[start:stop]
            at = stop
    except (IndexError, struct.error):
        raise malformed_header() from None
    return b""


def with_body_size(header: bytes, size_bytes: int) -> bytes:
    """Return a content header payload with its body size replaced."""
    return b"".join((header[:4], _BODY_SIZE.pack(size_bytes), header[HEADER_BYTES_MIN - 2 :]))


@lru_cache(maxsize=256)
def _property_sizes(property_flags: int) -> tuple[int, ...]:
    """Return the size in bytes of each property in `property_flags`.

    For properties of variable size, the item is the marker `_SHORTSTR` or `_TABLE`.
    """
    return tuple(
        _SIZE_BY_TYPE[kind] for name, kind in PROPERTIES if property_flags & _FLAG_BY_PROPERTY[name]
    )


class Properties:
    """A message's properties, built from keyword arguments or decoded lazily from a header.

    `timestamp` is in seconds since 1970, `expiration` a decimal string in milliseconds.
    Reading an attribute of a view may raise AmqpError 502 if the header is malformed.

    Examples:
        >>> Properties(content_type="text/plain", headers={"hare": 1}).headers
        {'hare': 1}
    """

    __slots__ = (*(name for name, _ in PROPERTIES), "_header", "_table_offset")

    content_type: str | None
    content_encoding: str | None
    headers: Table | None
    delivery_mode: int | None
    priority: int | None
    correlation_id: str | None
    reply_to: str | None
    expiration: str | None
    message_id: str | None
    timestamp: int | None
    type: str | None
    user_id: str | None
    app_id: str | None
    cluster_id: str | None
    _header: bytes
    _table_offset: int

    def __init__(
        self,
        *,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: Table | None = None,
        delivery_mode: int | None = None,
        priority: int | None = None,
        correlation_id: str | None = None,
        reply_to: str | None = None,
        expiration: str | None = None,
        message_id: str | None = None,
        timestamp: int | None = None,
        type: str | None = None,  # noqa: A002 - the specification's name
        user_id: str | None = None,
        app_id: str | None = None,
        cluster_id: str | None = None,
    ) -> None:
        self.content_type = content_type
        self.content_encoding = content_encoding
        self.headers = headers
        self.delivery_mode = delivery_mode
        self.priority = priority
        self.correlation_id = correlation_id
        self.reply_to = reply_to
        self.expiration = expiration
        self.message_id = message_id
        self.timestamp = timestamp
        self.type = type
        self.user_id = user_id
        self.app_id = app_id
        self.cluster_id = cluster_id

    @classmethod
    def decode(cls, header: bytes) -> Properties:
        """Return a lazy view over the content header payload `header`.

        The view is read-only. To change a property, make a `copy`.
        """
        self = cls.__new__(cls)
        self._header = header
        return self

    @classmethod
    def read(cls, header: bytes) -> Properties:
        """Decode a content header at once. This is faster than `decode` if you need the headers."""
        self = cls.decode(header)
        try:
            self._decode_headers()
        except AmqpError:
            # The error is raised again when the malformed property is read.
            return cls.decode(header)
        return self

    def encode(self, body_size: int) -> bytes:
        """Return the content header payload for a body of `body_size` bytes.

        Raises:
            TypeError, ValueError: a property does not fit its wire type.
        """
        values = _property_values(self)
        if compiled and (header := compiled.write_properties(values, body_size)):
            return header
        property_flags = 0
        parts = [b""]
        for value, (name, kind) in zip(values, PROPERTIES, strict=True):
            if value is None:
                continue
            property_flags |= _FLAG_BY_PROPERTY[name]
            if kind == "shortstr":
                parts.append(encode_shortstr(value))
            elif kind == "octet":
                parts.append(bytes((value,)))
            elif kind == "table":
                parts.append(encode_table(value, MESSAGE_DEPTH_MAX))
            else:
                try:
                    parts.append(_LONGLONG.pack(value))
                except struct.error as error:
                    raise ValueError(f"{name}: {error}") from None
        parts[0] = _HEAD.pack(_CLASS_BASIC, 0, body_size, property_flags)
        return b"".join(parts)

    def copy(self) -> Properties:
        """Return a copy that can be modified.

        Examples:
            >>> copy = Properties.decode(Properties(type="t").encode(0)).copy()
            >>> copy.reply_to = "answers"
            >>> copy
            Properties(reply_to='answers', type='t')
        """
        return Properties(**{name: getattr(self, name) for name, _ in PROPERTIES})

    def __getattr__(self, name: str) -> object:
        # Python calls this only for an unset slot, which means that the property isn't decoded yet.
        if name not in _FLAG_BY_PROPERTY:
            raise AttributeError(name)
        if name == "headers":
            self._decode_headers()
        else:
            self._decode_properties()
        return object.__getattribute__(self, name)

    def _decode_properties(self) -> None:
        """Decode everything except the headers table, whose offset is kept in `_table_offset`."""
        header = self._header
        (
            self.content_type,
            self.content_encoding,
            self._table_offset,
            self.delivery_mode,
            self.priority,
            self.correlation_id,
            self.reply_to,
            self.expiration,
            self.message_id,
            self.timestamp,
            self.type,
            self.user_id,
            self.app_id,
            self.cluster_id,
        ) = (compiled and compiled.read_properties(header)) or _read_properties(header)

    def _decode_headers(self) -> None:
        if not flags(self._header) & HEADERS:
            self.headers = None
            return
        self._decode_properties()
        self.headers = decode_table(self._header, self._table_offset, MESSAGE_DEPTH_MAX)[0]

    def __eq__(self, other: object) -> bool:
        if type(other) is not Properties:
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name, _ in PROPERTIES)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        shown = ((name, getattr(self, name)) for name, _ in PROPERTIES)
        return f"Properties({', '.join(f'{n}={v!r}' for n, v in shown if v is not None)})"


def _read_properties(header: bytes) -> tuple[Any, ...]:
    """Decode the 14 properties, in wire order.

    For the headers table, return its offset instead of its value.
    """
    if not is_well_formed(header):
        raise malformed_header()
    property_flags = flags(header)
    at = HEADER_BYTES_MIN
    values: list[object] = []
    for name, kind in PROPERTIES:
        if not property_flags & _FLAG_BY_PROPERTY[name]:
            values.append(None)
        elif kind == "shortstr":
            end = at + 1 + header[at]
            values.append(header[at + 1 : end].decode("utf-8", "surrogateescape"))
            at = end
        elif kind == "table":
            values.append(at)
            at += 4 + _LENGTH.unpack_from(header, at)[0]
        else:
            values.append(int.from_bytes(header[at : at + _SIZE_BY_TYPE[kind]]))
            at += _SIZE_BY_TYPE[kind]
    return tuple(values)


def malformed_header() -> AmqpError:
    """Return error 502 for a malformed content header. RabbitMQ sends a bare 541 instead."""
    return syntax_error("malformed content header")
