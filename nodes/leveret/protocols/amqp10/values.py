"""Values of AMQP 1.0, in octets and in Python. Pure.

Plain Python values are written as the types that they mean to most programs: int as long, float
as double, str as string, bytes as binary, list and dict as list and map. What came as another type
is of a class of its own, and is written as that again.

Deliberate losses: a map with equal keys keeps the last, and a symbol equals a string.

Spec: AMQP 1.0, part 1.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from struct import Struct
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from .errors import DECODE, Failure

DEPTH_MAX: Final = 32
"""Values inside one another."""
SERIAL: Final = 0xFFFFFFFF
"""Numbers that identify and count what is sent begin anew behind this one."""
EMPTY_MAX: Final = 32
"""Elements of an array that take no octets: otherwise one frame could contain millions."""
VALUES_MAX: Final = 16_384
"""Values in one frame, or in the sections before a message's body. Each costs microseconds."""
DESCRIPTOR_MAX: Final = 255
"""Bytes of an array's descriptor, which is repeated for each element."""
UNUSUAL_KEYS_MAX: Final = 32
"""Keys of one map that aren't strings, binaries or integers: a client can make them collide."""


class Byte(int):
    """Signed, 8 bits."""


class UByte(int):
    """Unsigned, 8 bits."""


class Short(int):
    """Signed, 16 bits."""


class UShort(int):
    """Unsigned, 16 bits."""


class Int(int):
    """Signed, 32 bits."""


class UInt(int):
    """Unsigned, 32 bits."""


class ULong(int):
    """Unsigned, 64 bits."""


class Timestamp(int):
    """Milliseconds since 1970."""


class Float(float):
    """32 bits."""


class Char(str):
    """One character."""

    __slots__ = ()


class Symbol(str):
    """A name out of ASCII."""

    __slots__ = ()


class Array(list[Any]):
    """Elements of one type."""


class Encoded(bytes):
    """A value that is encoded already."""

    __slots__ = ()


class Decimal(NamedTuple):
    """A decimal number, which is passed on and not understood."""

    code: int
    octets: bytes


class Described(NamedTuple):
    """A value, and what it means."""

    descriptor: object
    value: object


Value: TypeAlias = (
    "bool | int | float | str | bytes | UUID | Decimal | Described"
    " | Sequence[Value] | Mapping[Value, Value] | None"
)

_LENGTH: Final = Struct(">I")
_COMPOUND: Final = Struct(">II")
_WIDTHS: Final = {4: 0, 5: 1, 6: 2, 7: 4, 8: 8, 9: 16}
"""Octets of a value, by the upper half of its code."""


def _char(octets: bytes) -> Char:
    return Char(octets.decode("utf-32-be"))


def _uuid(octets: bytes) -> UUID:
    return UUID(bytes=octets)


def _decimal(code: int) -> Callable[[bytes], Decimal]:
    return lambda octets: Decimal(code, octets)


_FIXED: Final[dict[int, tuple[Struct, Callable[[Any], object]]]] = {
    0x50: (Struct(">B"), UByte),
    0x51: (Struct(">b"), Byte),
    0x52: (Struct(">B"), UInt),
    0x53: (Struct(">B"), ULong),
    0x54: (Struct(">b"), Int),
    0x55: (Struct(">b"), int),
    0x56: (Struct(">?"), bool),
    0x60: (Struct(">H"), UShort),
    0x61: (Struct(">h"), Short),
    0x70: (Struct(">I"), UInt),
    0x71: (Struct(">i"), Int),
    0x72: (Struct(">f"), Float),
    0x73: (Struct(">4s"), _char),
    0x74: (Struct(">4s"), _decimal(0x74)),
    0x80: (Struct(">Q"), ULong),
    0x81: (Struct(">q"), int),
    0x82: (Struct(">d"), float),
    0x83: (Struct(">q"), Timestamp),
    0x84: (Struct(">8s"), _decimal(0x84)),
    0x94: (Struct(">16s"), _decimal(0x94)),
    0x98: (Struct(">16s"), _uuid),
}
_EMPTY: Final[dict[int, object]] = {
    0x40: None,
    0x41: True,
    0x42: False,
    0x43: UInt(0),
    0x44: ULong(0),
}
_TEXTS: Final[dict[int, Callable[[bytes], object]]] = {
    0xA0: bytes,
    0xB0: bytes,
    0xA1: lambda octets: octets.decode(),
    0xB1: lambda octets: octets.decode(),
    0xA3: lambda octets: Symbol(octets.decode("ascii")),
    0xB3: lambda octets: Symbol(octets.decode("ascii")),
}


def broken(detail: str) -> Failure:
    """Return the error for octets that mean nothing."""
    return Failure(DECODE, detail)


def decode(data: bytes, at: int = 0) -> tuple[Any, int]:
    """Return the value that begins at `at`, and where it ends; raises as `Reader.decode`."""
    return Reader(data).decode(at)


def end_of(data: bytes, at: int) -> int:
    """Return where the value that begins at `at` ends; what is in it is not looked at.

    Raises:
        Failure: it is malformed.
    """
    try:
        code, depth = data[at], 0
        while code == 0:
            depth += 1
            if depth > DEPTH_MAX:
                raise broken("values are nested too deeply")
            if data[at + 1] == 0:
                raise broken("the descriptor of a value must not have a descriptor of its own")
            at = end_of(data, at + 1)
            code = data[at]
        kind = code >> 4
        if kind in _WIDTHS:
            end = at + 1 + _WIDTHS[kind]
        elif kind in {0xA, 0xC, 0xE}:
            end = at + 2 + data[at + 1]
        elif kind in {0xB, 0xD, 0xF}:
            end = at + 5 + _LENGTH.unpack_from(data, at + 1)[0]
        else:
            raise broken(f"a value has the unknown type code {code:#04x}")
    except (IndexError, struct.error):
        raise broken("the data ends in the middle of a value") from None
    if end > len(data):
        raise broken("the data ends in the middle of a value")
    return end


class Reader:
    """Decodes values of one frame or message. Together, they may have one part for each byte."""

    __slots__ = ("_data", "_limit", "count")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._limit = min(len(data) + 2 * EMPTY_MAX, VALUES_MAX)
        self.count = 0
        """The values that were decoded inside other values."""

    def decode(self, at: int) -> tuple[Any, int]:
        """Return the value that begins at `at`, and where it ends.

        Raises:
            Failure: it is malformed, ends too late, or has too many or too deeply nested parts.
        """
        try:
            return self._read(at, DEPTH_MAX)
        except (IndexError, struct.error):
            raise broken("the data ends in the middle of a value") from None
        except (UnicodeError, OverflowError):
            raise broken("a string or symbol is not correctly encoded") from None
        except TypeError:
            raise broken("a list or map cannot be used as a key in a map") from None

    def _enter(self, count: int, depth: int) -> None:
        if not depth:
            raise broken("values are nested too deeply")
        self.count += count
        if self.count > self._limit:
            raise broken(
                f"a frame or message has too many values: at most {VALUES_MAX} are allowed, and "
                "no more than it has bytes"
            )

    def _read(self, at: int, depth: int) -> tuple[Any, int]:
        code = self._data[at]
        if code:
            return self._read_as(code, at + 1, depth)
        self._enter(2, depth)
        descriptor, at = self._read(at + 1, depth - 1)
        value, at = self._read(at, depth - 1)
        return Described(descriptor, value), at

    def _read_as(self, code: int, at: int, depth: int) -> tuple[Any, int]:
        """Return the value with the type `code` whose bytes begin at `at`, and where it ends."""
        data = self._data
        fixed = _FIXED.get(code)
        if fixed is not None:
            return fixed[1](fixed[0].unpack_from(data, at)[0]), at + fixed[0].size
        if code in _EMPTY:
            return _EMPTY[code], at
        if code == 0x45:
            return [], at
        is_wide = bool(code & 0x10)
        width = 4 if is_wide else 1
        size = _LENGTH.unpack_from(data, at)[0] if is_wide else data[at]
        at += width
        end = at + size
        if end > len(data):
            raise broken("the data ends in the middle of a value")
        text = _TEXTS.get(code)
        if text is not None:
            return text(data[at:end]), end
        if code not in _COMPOUNDS:
            raise broken(f"a value has the unknown type code {code:#04x}")
        count = _LENGTH.unpack_from(data, at)[0] if is_wide else data[at]
        self._enter(count, depth)
        value, at = _COMPOUNDS[code](self, at + width, count, depth - 1)
        if at != end:
            raise broken("the size field of a list, map or array does not match its contents")
        return value, end

    def read_list(self, at: int, count: int, depth: int) -> tuple[Any, int]:
        """Return the list of `count` values at `at`, and where it ends."""
        items = []
        for _ in range(count):
            value, at = self._read(at, depth)
            items.append(value)
        return items, at

    def read_map(self, at: int, count: int, depth: int) -> tuple[Any, int]:
        """As `read_list`, for a map."""
        if not count:
            return {}, at
        items, at = self.read_list(at, count, depth)
        if count % 2:
            raise broken("a map has a key without a value")
        keys = items[::2]
        if len(keys) > UNUSUAL_KEYS_MAX and (
            sum(not isinstance(key, str | bytes | int) for key in keys) > UNUSUAL_KEYS_MAX
        ):
            raise broken(
                f"a map has more than {UNUSUAL_KEYS_MAX} keys that are not strings, symbols, "
                "binaries or integers"
            )
        return dict(zip(keys, items[1::2], strict=True)), at

    def read_array(self, at: int, count: int, depth: int) -> tuple[Any, int]:
        """As `read_list`, for an array."""
        descriptor, is_described = None, self._data[at] == 0
        if is_described:
            self._enter(count, depth)
            descriptor, end = self._read(at + 1, depth - 1)
            if end - at > DESCRIPTOR_MAX or not isinstance(descriptor, int | str):
                raise broken("the descriptor of an array must be a number or a short symbol")
            at = end
        code = self._data[at]
        at += 1
        if code >> 4 == 4 and count > EMPTY_MAX:
            raise broken(f"an array has more than {EMPTY_MAX} elements of zero length")
        items = Array()
        for _ in range(count):
            value, at = self._read_as(code, at, depth)
            items.append(Described(descriptor, value) if is_described else value)
        return items, at


_COMPOUNDS: Final = {
    0xC0: Reader.read_list,
    0xD0: Reader.read_list,
    0xC1: Reader.read_map,
    0xD1: Reader.read_map,
    0xE0: Reader.read_array,
    0xF0: Reader.read_array,
}


# Writing


def encode(value: object) -> bytes:
    """Return the octets of a value.

    Raises:
        TypeError, ValueError: AMQP has no such value.
    """
    if value is None:
        return b"\x40"
    return _ENCODERS.get(type(value), _encode_other)(value)


def _encode_wide(value: object) -> bytes:
    code, data = _wide(value)
    return _BYTE[code] + data


def _encode_other(value: object) -> bytes:
    """Encode a value whose exact type has no encoder, such as a subclass of `dict`."""
    for kind in (Symbol, str, bytes, list, tuple, dict):
        if isinstance(value, kind):
            return _ENCODERS[kind](value)
    raise TypeError(f"AMQP 1.0 has no type for {type(value).__name__}")


def _encode_integer(code: int, low: int, high: int, value: int) -> bytes:
    """Use the one-byte form `code` if the value is between `low` and `high`."""
    return _BYTE[code] + _BYTE[value & 0xFF] if low <= value <= high else _encode_wide(value)


def _encode_variable(code: int, data: bytes) -> bytes:
    """Encode a binary, string or symbol. `code` is that of the form with a one-byte size."""
    size = len(data)
    if size <= 0xFF:
        return _BYTE[code] + _BYTE[size] + data
    return _BYTE[code + 0x10] + _LENGTH.pack(size) + data


def _encode_compound(code: int, items: Sequence[object]) -> bytes:
    """Encode a list or map. `code` is that of the form with a one-byte size."""
    data = b"".join(map(encode, items)) if items else b""
    if len(data) < 0xFF:
        return _SHORT_COMPOUND.pack(code, len(data) + 1, len(items)) + data
    return _BYTE[code + 0x10] + _counted(len(items), data)


_BYTE: Final = [bytes((number,)) for number in range(256)]
_SHORT_COMPOUND: Final = Struct(">BBB")
_NUMBERS: Final[dict[type, tuple[int, Struct]]] = {
    bool: (0x56, Struct(">?")),
    UByte: (0x50, Struct(">B")),
    UShort: (0x60, Struct(">H")),
    UInt: (0x70, Struct(">I")),
    ULong: (0x80, Struct(">Q")),
    Byte: (0x51, Struct(">b")),
    Short: (0x61, Struct(">h")),
    Int: (0x71, Struct(">i")),
    int: (0x81, Struct(">q")),
    Float: (0x72, Struct(">f")),
    float: (0x82, Struct(">d")),
    Timestamp: (0x83, Struct(">q")),
}
# One lookup by exact type is several times as fast as a chain of `isinstance` checks.
_ENCODERS: Final[dict[type, Callable[[Any], bytes]]] = {
    **dict.fromkeys((*_NUMBERS, Char, UUID, Decimal, Array), _encode_wide),
    bool: lambda value: b"\x41" if value else b"\x42",
    int: partial(_encode_integer, 0x55, -128, 127),
    Int: partial(_encode_integer, 0x54, -128, 127),
    UInt: partial(_encode_integer, 0x52, 0, 255),
    ULong: partial(_encode_integer, 0x53, 0, 255),
    bytes: partial(_encode_variable, 0xA0),
    str: lambda value: _encode_variable(0xA1, value.encode("utf-8", "replace")),
    Symbol: lambda value: _encode_variable(0xA3, value.encode("ascii")),
    list: partial(_encode_compound, 0xC0),
    tuple: partial(_encode_compound, 0xC0),
    dict: lambda value: _encode_compound(0xC1, [*chain(*value.items())] if value else ()),
    Described: lambda value: b"\0" + encode(value.descriptor) + encode(value.value),
    Encoded: lambda value: value,
}


def _wide(value: object) -> tuple[int, bytes]:
    """Return the type and the octets of a value, in the form that has room for all of its type."""
    number = _NUMBERS.get(type(value))
    if number is not None:
        try:
            return number[0], number[1].pack(value)
        except struct.error as error:
            raise ValueError(f"{value!r}: {error}") from None
    match value:
        case Symbol():
            return 0xB3, _sized(value.encode("ascii"))
        case Char():
            return 0x73, value.encode("utf-32-be")
        case str():
            return 0xB1, _sized(value.encode("utf-8", "replace"))
        case bytes():
            return 0xB0, _sized(value)
        case UUID():
            return 0x98, value.bytes
        case Decimal():
            return value.code, value.octets
        case Array():
            return 0xF0, _array(value)
        case list() | tuple():
            return 0xD0, _counted(len(value), b"".join(map(encode, value)))
        case dict():
            items = b"".join(encode(item) for pair in value.items() for item in pair)
            return 0xD1, _counted(2 * len(value), items)
    raise TypeError(f"AMQP 1.0 has no type for {type(value).__name__}")


def _array(items: Array) -> bytes:
    if not items:
        return _counted(0, b"\x40")
    first = items[0]
    descriptor = b""
    values: list[object] = items
    if isinstance(first, Described):
        descriptor = b"\0" + encode(first.descriptor)
        values = [item.value for item in items]
    found = [(0x40, b"") if value is None else _wide(value) for value in values]
    code = found[0][0]
    if any(one[0] != code for one in found):
        raise ValueError("the elements of an array are of different types")
    octets = b"".join(octets for _, octets in found)
    return _counted(len(items), descriptor + bytes((code,)) + octets)


def _sized(octets: bytes) -> bytes:
    return _LENGTH.pack(len(octets)) + octets


def _counted(count: int, octets: bytes) -> bytes:
    return _COMPOUND.pack(len(octets) + 4, count) + octets
