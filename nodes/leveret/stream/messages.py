"""Converts a message of the stream protocol for consumers of other protocols. Pure.

Stream clients usually encode their messages as AMQP 1.0 sections, but they may send any bytes.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Final

from leveret.amqp.delivery import encode_record, encode_route
from leveret.amqp.editing import EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import cut_shortstr
from leveret.amqp.properties import Properties
from leveret.amqp10.errors import Failure
from leveret.amqp10.messages import Converted, converted, section, sections
from leveret.amqp10.values import Symbol, decode
from leveret.broker.queues.leader.filters import VALUE_HEADER

_ANNOTATIONS: Final = 0x72
_DATA: Final = 0x75
_BODIES: Final = range(_DATA, 0x78)
_PERSISTENT: Final = Properties(delivery_mode=2)


def record_of(stream: str, message: bytes, filter_value: str | None) -> bytes:
    """Return the stored form of a message. If it isn't AMQP 1.0, all its bytes are the body."""
    found = _converted(message)
    header = found.header
    if filter_value is not None:
        with suppress(AmqpError):
            edited = EditedHeader(header)
            edited[VALUE_HEADER] = filter_value
            header = edited.encode()
    return encode_record(_route(*found.route or ("", stream)), header, found.body)


def _converted(message: bytes) -> Converted:
    if message.startswith(b"\0"):
        with suppress(Failure):
            return converted(message)
        with suppress(Failure):
            return converted(_repaired(message))
    return Converted(_PERSISTENT.encode(len(message)), message, None, None)


def _repaired(message: bytes) -> bytes:
    """Return a message as AMQP 1.0 requires it: in order, with a body, and annotations `x-…`."""
    parts, has_body = [], False
    for code, at, start, end in sorted(sections(message)):
        has_body |= code in _BODIES
        if code == _ANNOTATIONS and isinstance(given := decode(message, start)[0], dict):
            names = [name for name in given if isinstance(name, str) and name.startswith("x-")]
            kept = {Symbol(name): given[name] for name in names if name.isascii()}
            parts.append(section(code, kept))
        else:
            parts.append(message[at:end])
    return b"".join(parts) + (b"" if has_body else section(_DATA, b""))


@lru_cache(maxsize=256)
def _route(exchange: str, key: str) -> bytes:
    return encode_route(cut_shortstr(exchange), cut_shortstr(key))
