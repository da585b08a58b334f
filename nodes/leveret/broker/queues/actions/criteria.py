"""What a search inside a queue looks for. Pure."""

from __future__ import annotations

import codecs
import json
from typing import Final

import msgspec

from leveret.amqp.delivery import places_of
from leveret.amqp.editing import EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.properties import Properties

READ_BYTES_MAX: Final = 1 << 20
"""A search looks at this much of a message, so that a huge one doesn't hold up the node."""
DECODING_WORK: Final = 8
"""Decoding headers or a small JSON body takes as long as searching this many messages for text."""

_MISSING: Final = object()


class Criteria(msgspec.Struct, frozen=True, kw_only=True):
    """A message matches if it meets all criteria. Times are in milliseconds since 1970.

    header, field: `NAME` or `NAME=VALUE`. The name of a field has dots between its levels.
    """

    text: str = ""
    header: str = ""
    field: str = ""
    bytes_min: int = 0
    bytes_max: int | None = None
    before_ms: int | None = None
    since_ms: int | None = None


class Matcher:
    """Tests stored messages, and counts how much work that was."""

    def __init__(self, criteria: Criteria) -> None:
        self._criteria = criteria
        text = criteria.text
        # `bytes.lower` knows only ASCII, and JSON may have other characters as escapes.
        self._texts = {
            spelling.encode(errors="replace").lower()
            for cased in (text, text.lower(), text.upper(), text.capitalize())
            for spelling in (cased, json.dumps(cased)[1:-1])
            if text
        }
        self._header, self._header_value = _split(criteria.header)
        path, self._field_value = _split(criteria.field)
        self._path = path.removeprefix("$.").split(".") if path else []
        self._has_sizes = criteria.bytes_min > 0 or criteria.bytes_max is not None
        self._has_times = criteria.before_ms is not None or criteria.since_ms is not None
        # A message is decoded only if it contains these bytes, which is far quicker to test.
        self._in_header = [self._header.encode(errors="replace")]
        if _is_word(self._header_value or ""):
            self._in_header.append((self._header_value or "").encode())
        plain = [name for name in self._path if name.isascii() and name.isidentifier()]
        self._in_body = [name.encode() for name in plain]
        value = self._field_value or ""
        if _is_word(value) or (value.isascii() and value.isdecimal() and value[0] != "0"):
            self._in_body.append(value.encode())
        self.work = 0

    def matches(self, record: memoryview, arrived_ms: int | None) -> bool:
        """Whether a message meets the criteria; `arrived_ms` is None if its queue doesn't know."""
        self.work += 1 + (min(len(record), READ_BYTES_MAX) >> 11)
        if self._texts:
            lower = bytes(record[:READ_BYTES_MAX]).lower()
            if not any(map(lower.__contains__, self._texts)):
                return False
        header_at, body_at = places_of(record)
        criteria, size = self._criteria, len(record) - body_at
        if self._has_sizes and not (
            criteria.bytes_min <= size
            and (criteria.bytes_max is None or size <= criteria.bytes_max)
        ):
            return False
        if self._has_times and not self._is_in_time(arrived_ms, record[header_at:body_at]):
            return False
        if self._header and not self._has_header(bytes(record[header_at:body_at])):
            return False
        return not self._path or (
            size <= READ_BYTES_MAX and self._has_field(bytes(record[body_at:]))
        )

    def _is_in_time(self, arrived_ms: int | None, header: memoryview) -> bool:
        if arrived_ms is None:
            self.work += DECODING_WORK
            timestamp = Properties.decode(bytes(header)).timestamp
            if timestamp is None:
                return False
            arrived_ms = timestamp * 1000
        before_ms, since_ms = self._criteria.before_ms, self._criteria.since_ms
        return (before_ms is None or arrived_ms <= before_ms) and arrived_ms >= (since_ms or 0)

    def _has_header(self, header: bytes) -> bool:
        if not all(map(header.__contains__, self._in_header)):
            return False
        self.work += DECODING_WORK + (len(header) >> 6)
        try:
            edited = EditedHeader(header)
        except AmqpError:
            return False
        return self._header in edited and _equals(edited.get(self._header), self._header_value)

    def _has_field(self, body: bytes) -> bool:
        if not all(map(body.__contains__, self._in_body)):
            return False
        self.work += DECODING_WORK + (len(body) >> 7)
        try:
            values = [msgspec.json.decode(body.removeprefix(codecs.BOM_UTF8))]
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return False
        for name in self._path:
            values = [found for value in values for found in _inside(value, name)]
        return any(_equals(value, self._field_value) for value in values)


_WORDS: Final = {"true": True, "false": False, "null": None, "none": None}


def _is_word(value: str) -> bool:
    """Whether a value can only be a text, and is written the same way in every encoding."""
    return value.isascii() and value.isidentifier() and value.lower() not in _WORDS


def _split(criterion: str) -> tuple[str, str | None]:
    name, has_value, value = criterion.partition("=")
    value = value.strip()
    if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
        value = value[1:-1]
    return name.strip(), value if has_value else None


def _inside(value: object, name: str) -> list[object]:
    """Return what a level of a path leads to. A name in a list stands for each of its objects."""
    if isinstance(value, list):
        if name.isdecimal():
            return value[int(name) : int(name) + 1] if len(name) < 20 else []
        return [one[name] for one in value if isinstance(one, dict) and name in one]
    return [value[name]] if isinstance(value, dict) and name in value else []


def _equals(value: object, wanted: str | None) -> bool:
    """Whether a value, or an element of it, is what somebody typed; None stands for any value."""
    if wanted is None:
        return True
    if isinstance(value, list):
        return any(_equals(one, wanted) for one in value if not isinstance(one, list))
    if isinstance(value, bool) or value is None:
        return _WORDS.get(wanted.lower(), _MISSING) is value
    if isinstance(value, (int, float)):
        try:
            return value == (int(wanted) if wanted.lstrip("-").isdecimal() else float(wanted))
        except ValueError:
            return False
    return value in (wanted, wanted.encode(errors="replace"))
