"""Converts a message of the stream protocol for consumers of other protocols. Pure.

Stream clients usually encode their messages as AMQP 1.0 sections, but they may send any bytes.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Final

from leveret.amqp.delivery import encode_record, encode_route
from leveret.amqp.editing import CONVERSION_ERROR, HEADER_BYTES_MAX, EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import SHORTSTR_MAX, cut_shortstr
from leveret.amqp.properties import Properties
from leveret.broker.queues.leader.filters import VALUE_HEADER
from leveret.broker.queues.replicated.chunks import Sender
from leveret.protocols.amqp10.errors import Failure
from leveret.protocols.amqp10.messages import PROPERTIES, Converted, converted, section, sections
from leveret.protocols.amqp10.values import Reader, Symbol

UNVERIFIED_USER: Final = "x-unverified-user-id"
"""The header for a `user-id` that isn't the publisher's. Chunks are stored unread, so it can't
be refused."""

_ANNOTATIONS: Final = 0x72
_DATA: Final = 0x75
_BODIES: Final = range(_DATA, 0x78)
_PERSISTENT: Final = Properties(delivery_mode=2)
_Section = tuple[int, int, int, int]


def record_of(stream: str, message: bytes, filter_value: str | None, sender: Sender) -> bytes:
    """Return the stored form of a message. If it isn't AMQP 1.0, all its bytes are the body."""
    found = _converted(message)
    added = {VALUE_HEADER: filter_value} if filter_value else {}
    if found.user_id is not None and sender is not True and found.user_id != sender:
        added[UNVERIFIED_USER] = found.user_id.decode(errors="replace")
        found = _converted(_without_user_id(message))
    header = found.header
    if added:
        with suppress(AmqpError):
            edited = EditedHeader(header)
            for name, value in added.items():
                edited[name] = value
            if len(longer := edited.encode()) <= HEADER_BYTES_MAX:
                header = longer
    exchange, key = found.route or ("", stream)
    return encode_record(_route(exchange[:SHORTSTR_MAX], key[:SHORTSTR_MAX]), header, found.body)


def _converted(message: bytes) -> Converted:
    if message.startswith(b"\0"):
        with suppress(Failure):
            return converted(message)
        with suppress(Failure):
            parts = sorted(sections(message))
            try:
                return converted(_repaired(message, parts))
            except Failure as failure:
                return _body_only(message, parts, failure)
    return Converted(_PERSISTENT.encode(len(message)), message, None, None)


def _without_user_id(message: bytes) -> bytes:
    """Return a message whose properties could be converted, with no `user-id` in them."""
    parts, reader = [], Reader(message)
    for code, at, start, end in sections(message):
        if code == PROPERTIES:
            given = reader.decode(start)[0]
            parts.append(section(code, [*given[:1], None, *given[2:]]))
        else:
            parts.append(message[at:end])
    return b"".join(parts)


def _body_only(message: bytes, parts: list[_Section], failure: Failure) -> Converted:
    """Return the fallback for a message whose properties can't be converted."""
    reason = f"the properties were left out: {failure.description:.200}"
    note = section(_ANNOTATIONS, {Symbol(CONVERSION_ERROR): reason})
    return converted(note + _repaired(message, [one for one in parts if one[0] in _BODIES]))


def _repaired(message: bytes, given_parts: list[_Section]) -> bytes:
    """Return a message as AMQP 1.0 requires it: in order, with a body, and annotations `x-…`."""
    parts, has_body, reader = [], False, Reader(message)
    for code, at, start, end in given_parts:
        has_body |= code in _BODIES
        if code == _ANNOTATIONS and isinstance(given := reader.decode(start)[0], dict):
            names = [name for name in given if isinstance(name, str) and name.startswith("x-")]
            kept = {Symbol(name): given[name] for name in names if name.isascii()}
            parts.append(section(code, kept))
        else:
            parts.append(message[at:end])
    return b"".join(parts) + (b"" if has_body else section(_DATA, b""))


@lru_cache(maxsize=256)
def _route(exchange: str, key: str) -> bytes:
    return encode_route(cut_shortstr(exchange), cut_shortstr(key))
