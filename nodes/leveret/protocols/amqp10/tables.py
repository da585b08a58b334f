"""Values of AMQP 1.0 as those of AMQP 0-9-1's tables, and back. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from leveret.amqp import fields

from .values import (
    VALUES_MAX,
    Byte,
    Char,
    Float,
    Int,
    Short,
    Symbol,
    Timestamp,
    UByte,
    UInt,
    ULong,
    UShort,
)

_SHORT_MAX: Final = fields.SHORTSTR_MAX
TEXT_MAX: Final = 4_096
"""A longer value of a header is taken for octets, as in RabbitMQ."""

OMITTED: Final = object()
"""In the place of a value that the other protocol does not have."""
_SAME_IN_BOTH: Final = frozenset({type(None), bool, float})
_TO_TABLE: Final[dict[type, type]] = {
    UByte: fields.UnsignedByte,
    UShort: fields.UnsignedShort,
    UInt: fields.UnsignedInt,
    Byte: fields.Byte,
    Short: fields.Short,
    Int: int,
    int: fields.Long,
    Float: fields.Float,
    Char: str,
    Symbol: str,
}


def put(headers: dict[str, fields.Value], name: str, value: object) -> None:
    """Add a header, if AMQP 0-9-1 has such a value."""
    found = to_table(value)
    if found is not OMITTED:
        headers[name] = found  # type: ignore[assignment]


def to_table(value: object) -> object:
    """Return a value as AMQP 0-9-1 has it, or `OMITTED`."""
    kind = type(value)
    if kind in _SAME_IN_BOTH or kind is str:
        return value
    if kind in _TO_TABLE:
        return _TO_TABLE[kind](value)
    # `isinstance` is several times as fast as `match`, and a message may have 16,384 values.
    if isinstance(value, list):
        return [one for one in map(to_table, value) if one is not OMITTED] if value else []
    if isinstance(value, dict):
        table = {}
        for key, item in value.items():
            name, one = str(key), to_table(item)
            if one is not OMITTED and len(name.encode()) <= _SHORT_MAX:
                table[name] = one
        return table
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, ULong):
        return fields.Long(value) if value < 1 << 63 else OMITTED
    if isinstance(value, Timestamp):
        return fields.Timestamp(value // 1000) if value >= 0 else OMITTED
    return f"urn:uuid:{value}" if isinstance(value, UUID) else OMITTED


_FROM_TABLE: Final[dict[type, type]] = {
    fields.UnsignedByte: UByte,
    fields.UnsignedShort: UShort,
    fields.UnsignedInt: UInt,
    fields.Byte: Byte,
    fields.Short: Short,
    fields.Long: int,
    fields.LongLong: int,
    fields.Float: Float,
}


def from_table(value: object) -> Any:  # noqa: ANN401 - whatever AMQP has
    """Return a value of a table as AMQP 1.0 has it, or `OMITTED`."""
    kind = type(value)
    if kind in _SAME_IN_BOTH:
        return value
    if kind in _FROM_TABLE:
        return _FROM_TABLE[kind](value)
    if isinstance(value, str):
        data = value.encode("utf-8", "surrogateescape")
        is_text = len(data) <= TEXT_MAX and "\0" not in value
        return value if is_text and (value.isascii() or _is_utf8(value)) else data
    if isinstance(value, list):
        return [one for one in map(from_table, value) if one is not OMITTED] if value else []
    if isinstance(value, dict):
        converted = {}
        for name, item in value.items():
            if name.isascii() and (one := from_table(item)) is not OMITTED:
                converted[Symbol(name)] = one
        return converted
    if isinstance(value, (bytes, float)):
        return value
    if isinstance(value, fields.Timestamp):
        return Timestamp(value * 1000) if value < 1 << 53 else OMITTED
    if isinstance(value, int):
        return Int(value) if -(1 << 31) <= value < 1 << 31 else value
    return Timestamp(int(value.timestamp()) * 1000) if isinstance(value, datetime) else OMITTED


def has_too_many_values(table: Mapping[str, object]) -> bool:
    """Say whether a table would have more than `VALUES_MAX` values in AMQP 1.0."""
    pending: list[object] = [table]
    for value in pending:
        if isinstance(value, dict):
            pending += value.items()
        elif isinstance(value, list):
            pending += value
        elif isinstance(value, tuple):
            pending.append(value[1])
        if len(pending) > VALUES_MAX:
            return True
    return False


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
