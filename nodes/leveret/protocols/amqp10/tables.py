"""Values of AMQP 1.0 as those of AMQP 0-9-1's tables, and back. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal as NumberOfTable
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
    kind = _TO_TABLE.get(type(value))
    if kind is not None:
        return kind(value)
    match value:
        case None | bool() | float() | str():
            return value
        case ULong():
            return fields.Long(value) if value < 1 << 63 else OMITTED
        case Timestamp():
            return fields.Timestamp(value // 1000) if value >= 0 else OMITTED
        case bytes():
            return value.decode("utf-8", "surrogateescape")
        case UUID():
            return f"urn:uuid:{value}"
        case list():
            return [one for one in map(to_table, value) if one is not OMITTED]
        case dict():
            pairs = ((str(name), to_table(one)) for name, one in value.items())
            return {
                name: one
                for name, one in pairs
                if one is not OMITTED and len(name.encode()) <= _SHORT_MAX
            }
    return OMITTED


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
    kind = _FROM_TABLE.get(type(value))
    if kind is not None:
        return kind(value)
    match value:
        case None | bool() | float() | bytes():
            return value
        case fields.Timestamp():
            return Timestamp(value * 1000) if value < 1 << 53 else OMITTED
        case datetime():
            return Timestamp(int(value.timestamp()) * 1000)
        case int():
            return Int(value) if -(1 << 31) <= value < 1 << 31 else value
        case str():
            octets = value.encode("utf-8", "surrogateescape")
            is_text = len(octets) <= TEXT_MAX and "\0" not in value and _is_utf8(value)
            return value if is_text else octets
        case NumberOfTable():
            return OMITTED
        case list():
            return [one for one in map(from_table, value) if one is not OMITTED]
        case dict():
            pairs = ((name, from_table(one)) for name, one in value.items())
            return {
                Symbol(name): one for name, one in pairs if one is not OMITTED and name.isascii()
            }
    return OMITTED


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
