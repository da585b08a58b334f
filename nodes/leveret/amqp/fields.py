"""Field tables and their values, bit for bit as RabbitMQ reads and writes them.

Decoded values encode back to the same bytes. Where a plain Python value would encode differently,
decoding returns a subclass that remembers its wire type: `Short(7)` is 7 and is sent as 's' again.
    Plain values are sent as RabbitMQ's Python clients send them:

    bool 't' · int 'I', beyond 32 bits 'l' · float 'd' · str 'S' · bytes 'x' · None 'V'
    Decimal 'D' · datetime 'T' · list and tuple 'A' · dict 'F'

As in RabbitMQ, there are two exceptions. A boolean octet above 1 becomes 1. If a name is repeated
in a table, only its first value is kept. To forward a table unchanged, forward its bytes, as the
broker does.

RabbitMQ's errata to the specification apply: 's' is a signed 16-bit integer (not a string), 'u'
an unsigned one, 'I' and 'i' are 32 bits, 'l' and 'L' both signed 64 bits, 'D' is unsigned.

`fields.c` reads and writes the usual tables faster. It leaves all others to this module.

Spec: AMQP 0-9-1, 4.2.5.5, as amended by RabbitMQ's errata, section 3.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Final, Self, TypeAlias

from leveret.amqp.errors import syntax_error

try:
    from leveret.amqp import _fields
except ImportError:
    _fields = None  # type: ignore[assignment]

compiled: Final = _fields
"""The C extension built from `fields.c`, or None if it isn't installed."""

DEPTH_MAX: Final = 16
"""Maximum nesting depth of tables and arrays in a method's arguments. It limits recursion."""
MESSAGE_DEPTH_MAX: Final = 128
"""Maximum nesting depth when message headers are decoded.

Deeper headers can still be forwarded, as in RabbitMQ, because forwarding doesn't decode them."""

_TOO_DEEP_MESSAGE: Final = (
    f"field table nested deeper than {DEPTH_MAX} (in headers of messages: {MESSAGE_DEPTH_MAX})"
)

SHORTSTR_MAX: Final = 255
"""The maximum length of a short string, in bytes."""

_INT32_MIN: Final = -(1 << 31)
_INT32_MAX: Final = (1 << 31) - 1
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

_LENGTH: Final = struct.Struct(">I")
_FLOAT: Final = struct.Struct(">f")
_DOUBLE: Final = struct.Struct(">d")
_DECIMAL: Final = struct.Struct(">BI")
_INT32: Final = struct.Struct(">i")
_INT64: Final = struct.Struct(">q")


class TypedInt(int):
    """An integer that keeps its wire type, where a plain int would be encoded differently."""

    __slots__ = ()
    TAG: str
    STRUCT: struct.Struct

    def __repr__(self) -> str:
        return f"{type(self).__name__}({int(self)})"


class Byte(TypedInt):
    """A signed 8-bit integer, wire type 'b'."""

    __slots__ = ()
    TAG = "b"
    STRUCT = struct.Struct(">b")


class UnsignedByte(TypedInt):
    """An unsigned 8-bit integer, wire type 'B'."""

    __slots__ = ()
    TAG = "B"
    STRUCT = struct.Struct(">B")


class Short(TypedInt):
    """A signed 16-bit integer, wire type 's'."""

    __slots__ = ()
    TAG = "s"
    STRUCT = struct.Struct(">h")


class UnsignedShort(TypedInt):
    """An unsigned 16-bit integer, wire type 'u'."""

    __slots__ = ()
    TAG = "u"
    STRUCT = struct.Struct(">H")


class UnsignedInt(TypedInt):
    """An unsigned 32-bit integer, wire type 'i'."""

    __slots__ = ()
    TAG = "i"
    STRUCT = struct.Struct(">I")


class Long(TypedInt):
    """A signed 64-bit integer, wire type 'l', for values that would otherwise be sent as 'I'."""

    __slots__ = ()
    TAG = "l"
    STRUCT = _INT64


class LongLong(TypedInt):
    """A signed 64-bit integer, wire type 'L', as RabbitMQ reads it."""

    __slots__ = ()
    TAG = "L"
    STRUCT = _INT64


class Timestamp(TypedInt):
    """Seconds since 1970 in UTC, wire type 'T'. Its 64 bits may exceed a datetime's range."""

    __slots__ = ()
    TAG = "T"
    STRUCT = struct.Struct(">Q")

    def datetime(self) -> datetime:
        """Return the time as a UTC datetime.

        Raises:
            OverflowError: the time is after the year 9999.
        """
        return _EPOCH + timedelta(seconds=int(self))


class Float(float):
    """A 32-bit float, wire type 'f'.

    `raw` keeps the original bytes, because conversion to 64 bits can change the bits of a NaN.
    """

    __slots__ = ("raw",)
    raw: bytes

    def __new__(cls, value: float) -> Self:
        self = super().__new__(cls, value)
        self.raw = _FLOAT.pack(value)
        return self

    @classmethod
    def from_bytes(cls, raw: bytes) -> Self:
        """Decode a float from its four bytes."""
        self = super().__new__(cls, _FLOAT.unpack(raw)[0])
        self.raw = raw
        return self


Value: TypeAlias = (
    "bool | int | float | str | bytes | bytearray | Decimal | datetime"
    " | Sequence[Value] | Mapping[str, Value] | None"
)
Table: TypeAlias = "dict[str, Value]"


def decode_table(data: bytes, offset: int, depth_max: int = DEPTH_MAX) -> tuple[Table, int]:
    """Decode the table at `offset`. Return it with the offset just after it.

    Raises:
        AmqpError: 502, the table is malformed, extends beyond `data`, or is nested too deep.
    """
    try:
        found = compiled and compiled.read_table(data, offset, depth_max, _read_value)
        return found or _read_table(data, offset, depth_max)
    except (IndexError, struct.error):
        raise syntax_error("malformed field table: it ends too early") from None


def encode_table(table: Mapping[str, Value], depth_max: int = DEPTH_MAX) -> bytes:
    """Encode a field table, including its length prefix.

    Raises:
        TypeError: a value has no wire type.
        ValueError: a value or name does not fit its wire type, or the nesting is too deep.
    """
    parts: list[bytes] = []
    _write_table(parts.append, table, depth_max)
    return b"".join(parts)


def split_table(encoded: bytes, count_max: int = -1) -> dict[str, bytes]:
    """Split an encoded table into its names and their still-encoded values.

    The values aren't validated. `count_max` limits the number of fields to read.

    Raises:
        AmqpError: 502, the table is malformed.
    """
    values: dict[str, bytes] = {}
    try:
        at, end = _sized_value_bounds(encoded, 0, len(encoded))
        while at < end and count_max:
            count_max -= 1
            start = at + 1 + encoded[at]
            name = encoded[at + 1 : start].decode("utf-8", "surrogateescape")
            at = skip_value(encoded, start, end)
            values.setdefault(name, encoded[start:at])
    except (IndexError, struct.error):
        raise syntax_error("malformed field table: it ends too early") from None
    return values


def join_table(values: Mapping[str, bytes]) -> bytes:
    """Encode a table from names and encoded values. This reverses `split_table`."""
    body = b"".join(encode_shortstr(name) + encoded for name, encoded in values.items())
    return encode_longstr(body)


def decode_value(encoded: bytes) -> Value:
    """Decode one field value, which starts with its type tag.

    Raises:
        AmqpError: 502, the value is malformed, or nested too deep.
    """
    try:
        return _read_value(encoded, 0, len(encoded), MESSAGE_DEPTH_MAX)[0]
    except (IndexError, struct.error):
        raise syntax_error("malformed field value: it ends too early") from None


def encode_value(value: Value) -> bytes:
    """Encode one field value with its type tag. Raises the same errors as `encode_table`."""
    parts: list[bytes] = []
    _write_value(parts.append, value, MESSAGE_DEPTH_MAX)
    return b"".join(parts)


def encode_shortstr(text: str) -> bytes:
    """Encode `text` as a short string: a length byte, then UTF-8.

    Raises:
        ValueError: the text is longer than 255 bytes.
    """
    encoded = text.encode("utf-8", "surrogateescape")
    if len(encoded) > SHORTSTR_MAX:
        raise ValueError(
            f"the text has {len(encoded)} bytes, but an AMQP short string can have at most "
            f"{SHORTSTR_MAX}"
        )
    return bytes((len(encoded),)) + encoded


def truncate_shortstr(text: str) -> str:
    """Truncate `text` to fit into a short string."""
    encoded = text.encode("utf-8", "surrogateescape")
    if len(encoded) <= SHORTSTR_MAX:
        return text
    return encoded[:SHORTSTR_MAX].decode("utf-8", "ignore")


def encode_longstr(encoded: bytes) -> bytes:
    """Encode bytes as a long string, with a four-byte length prefix."""
    return _LENGTH.pack(len(encoded)) + encoded


def _sized_value_bounds(data: bytes, offset: int, end: int) -> tuple[int, int]:
    """Return the start and end of the length-prefixed value at `offset`.

    Raise AmqpError if the value extends beyond `end`.
    """
    size: int = _LENGTH.unpack_from(data, offset)[0]
    start = offset + 4
    if start + size > end:
        raise syntax_error("malformed field table: a value reaches beyond its table")
    return start, start + size


def _read_table(data: bytes, offset: int, depth_left: int, limit: int = -1) -> tuple[Table, int]:
    if depth_left == 0:
        raise syntax_error(_TOO_DEEP_MESSAGE)
    at, end = _sized_value_bounds(data, offset, len(data) if limit < 0 else limit)
    table: Table = {}
    while at < end:
        key_end = at + 1 + data[at]
        if key_end >= end:
            raise syntax_error("malformed field table: a name reaches beyond its table")
        name = data[at + 1 : key_end].decode("utf-8", "surrogateescape")
        value, at = _read_value(data, key_end, end, depth_left)
        table.setdefault(name, value)
    return table, end


def _read_array(data: bytes, offset: int, depth_left: int, limit: int) -> tuple[list[Value], int]:
    if depth_left == 0:
        raise syntax_error(_TOO_DEEP_MESSAGE)
    at, end = _sized_value_bounds(data, offset, limit)
    items: list[Value] = []
    while at < end:
        value, at = _read_value(data, at, end, depth_left)
        items.append(value)
    return items, end


def _read_value(data: bytes, offset: int, end: int, depth_left: int) -> tuple[Value, int]:
    """Decode the value whose tag is at `offset`. Return it with the offset just after it."""
    tag = data[offset]
    at = offset + 1
    fixed = _FIXED_SIZE_TYPES.get(tag)
    if fixed is not None:
        wire, build = fixed
        after = at + wire.size
        if after > end:
            raise syntax_error("malformed field table: a value reaches beyond its table")
        return build(*wire.unpack_from(data, at)), after
    if tag == 0x53:  # S
        start, after = _sized_value_bounds(data, at, end)
        return data[start:after].decode("utf-8", "surrogateescape"), after
    if tag == 0x46:  # F
        return _read_table(data, at, depth_left - 1, end)
    if tag == 0x41:  # A
        return _read_array(data, at, depth_left - 1, end)
    if tag == 0x78:  # x
        start, after = _sized_value_bounds(data, at, end)
        return data[start:after], after
    if tag == 0x56:  # V
        return None, at
    raise syntax_error(f"malformed field table: unknown type {tag}")


def skip_value(data: bytes, offset: int, end: int) -> int:
    """Return the offset just after the value whose tag is at `offset`. It must not pass `end`."""
    tag = data[offset]
    fixed = _FIXED_SIZE_TYPES.get(tag)
    if fixed is not None:
        after = offset + 1 + fixed[0].size
    elif tag in _LENGTH_PREFIXED_TAGS:
        after = _sized_value_bounds(data, offset + 1, end)[1]
    elif tag == ord("V"):
        after = offset + 1
    else:
        raise syntax_error(f"malformed field table: unknown type {tag}")
    if after > end:
        raise syntax_error("malformed field table: a value reaches beyond its table")
    return after


def _int64_decoder(wrap: Callable[[int], int]) -> Callable[[int], int]:
    """Return a decoder for 64-bit integers that passes values in the 32-bit range to `wrap`.

    The wrapper keeps such values from being encoded again as 32-bit integers.
    """
    return lambda value: wrap(value) if _INT32_MIN <= value <= _INT32_MAX else value


def _decode_decimal(scale: int, unscaled: int) -> Decimal:
    # Build the Decimal from its digits, because arithmetic would round to the caller's precision.
    return Decimal((0, tuple(map(int, str(unscaled))), -scale))


# Maps the type tag of each fixed-size value to its struct format and constructor.
_FIXED_SIZE_TYPES: Final[dict[int, tuple[struct.Struct, Callable[..., Value]]]] = {
    ord("t"): (UnsignedByte.STRUCT, bool),
    ord("b"): (Byte.STRUCT, Byte),
    ord("B"): (UnsignedByte.STRUCT, UnsignedByte),
    ord("s"): (Short.STRUCT, Short),
    ord("u"): (UnsignedShort.STRUCT, UnsignedShort),
    ord("I"): (_INT32, int),
    ord("i"): (UnsignedInt.STRUCT, UnsignedInt),
    ord("l"): (_INT64, _int64_decoder(Long)),
    ord("L"): (_INT64, LongLong),
    ord("f"): (struct.Struct("4s"), Float.from_bytes),
    ord("d"): (_DOUBLE, float),
    ord("D"): (_DECIMAL, _decode_decimal),
    ord("T"): (Timestamp.STRUCT, Timestamp),
}

_LENGTH_PREFIXED_TAGS: Final = frozenset(b"SFAx")
"""Tags of values that begin with their length."""

Write: TypeAlias = "Callable[[bytes], None]"


_name_cache: dict[str, bytes] = {}
"""A cache of encoded field names, because most tables repeat the same names."""
_NAME_CACHE_MAX: Final = 1_024


def _encode_and_cache_name(name: str) -> bytes:
    encoded = encode_shortstr(name)
    if len(_name_cache) >= _NAME_CACHE_MAX:
        _name_cache.clear()
    _name_cache[name] = encoded
    return encoded


def _write_table(write: Write, table: Mapping[str, Value], depth_left: int) -> None:
    if depth_left == 0:
        raise ValueError(_TOO_DEEP_MESSAGE)
    parts: list[bytes] = []
    for name, value in table.items():
        parts.append(_name_cache.get(name) or _encode_and_cache_name(name))
        if type(value) is str:
            encoded = value.encode("utf-8", "surrogateescape")
            parts += b"S", _LENGTH.pack(len(encoded)), encoded
        else:
            _write_value(parts.append, value, depth_left)
    body = b"".join(parts)
    write(_LENGTH.pack(len(body)))
    write(body)


def _write_array(write: Write, items: Sequence[Value], depth_left: int) -> None:
    if depth_left == 0:
        raise ValueError(_TOO_DEEP_MESSAGE)
    parts: list[bytes] = []
    for value in items:
        _write_value(parts.append, value, depth_left)
    body = b"".join(parts)
    write(_LENGTH.pack(len(body)))
    write(body)


def _write_value(write: Write, value: Value, depth_left: int) -> None:
    # The order of the checks matters, because bool and TypedInt subclass int, and Float subclasses
    # float.
    if isinstance(value, str):
        encoded = value.encode("utf-8", "surrogateescape")
        write(b"S" + _LENGTH.pack(len(encoded)))
        write(encoded)
    elif isinstance(value, bool):
        write(b"t\x01" if value else b"t\x00")
    elif isinstance(value, int):
        write(_encode_int(value))
    elif value is None:
        write(b"V")
    elif isinstance(value, Float):
        write(b"f" + value.raw)
    elif isinstance(value, float):
        write(b"d" + _DOUBLE.pack(value))
    elif isinstance(value, bytes | bytearray):
        write(b"x" + _LENGTH.pack(len(value)))
        write(bytes(value))
    elif isinstance(value, dict):
        write(b"F")
        _write_table(write, value, depth_left - 1)
    elif isinstance(value, list | tuple):
        write(b"A")
        _write_array(write, value, depth_left - 1)
    elif isinstance(value, datetime):
        write(b"T" + _pack_checked(Timestamp.STRUCT, _unix_seconds(value)))
    elif isinstance(value, Decimal):
        write(b"D" + _encode_decimal(value))
    else:
        raise TypeError(
            f"an AMQP field table cannot hold a value of the type {type(value).__name__}"
        )


def _pack_checked(layout: struct.Struct, value: int) -> bytes:
    try:
        return layout.pack(value)
    except struct.error:
        raise ValueError(
            f"the value {value} does not fit into a field of {layout.size} bytes"
        ) from None


def _encode_int(value: int) -> bytes:
    if isinstance(value, TypedInt):
        return value.TAG.encode() + _pack_checked(value.STRUCT, value)
    if _INT32_MIN <= value <= _INT32_MAX:
        return b"I" + _INT32.pack(value)
    return b"l" + _pack_checked(_INT64, value)


def _encode_decimal(value: Decimal) -> bytes:
    sign, digits, exponent = value.as_tuple()
    if not isinstance(exponent, int):
        raise ValueError(f"AMQP cannot encode the decimal {value}")  # noqa: TRY004 - an infinity or NaN
    scale = max(0, -exponent)
    unscaled = int("".join(map(str, digits)) or "0") * 10 ** max(0, min(exponent, 11))
    if sign or unscaled > 0xFFFFFFFF or scale > 255:
        raise ValueError(
            f"the decimal {value} is out of range for AMQP: it is negative, too large or too "
            "precise"
        )
    return _DECIMAL.pack(scale, unscaled)


def _unix_seconds(when: datetime) -> int:
    """Return whole seconds since 1970. A naive datetime is UTC, as in pika and py-amqp."""
    if when.tzinfo is None:
        when = when.replace(tzinfo=UTC)
    return (when - _EPOCH) // timedelta(seconds=1)
