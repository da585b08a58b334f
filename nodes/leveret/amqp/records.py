"""The layout of a record, which is the stored form of one message.

    <H length | route: exchange shortstr, routing-key shortstr | <I length | content header | body

Route and header are as the publisher sent them, so a delivery copies and never encodes them.
The highest bit of the route's length marks a message that a queue has dead-lettered. A client can
forge the `x-death` header, but not this bit.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

_ROUTE_LENGTH: Final = Struct("<H")
_DEAD_LETTER_BIT: Final = 0x8000
_ROUTE_LENGTH_MASK: Final = 0x7FFF
_HEADER_LENGTH: Final = Struct("<I")


def encode_record(
    route: bytes,
    header: bytes,
    body: bytes | list[bytes | memoryview],
    *,
    is_dead_letter: bool = False,
) -> bytes:
    """Build the stored form of a message from its raw route, content header and body.

    body: the body, or a list of its fragments.
    """
    size = (len(route) | _DEAD_LETTER_BIT) if is_dead_letter else len(route)
    start = _ROUTE_LENGTH.pack(size), route, _HEADER_LENGTH.pack(len(header)), header
    return b"".join((*start, *body) if isinstance(body, list) else (*start, body))


def record_offsets(record: bytes | memoryview) -> tuple[int, int]:
    """Return the offsets of the content header and of the body in a stored message."""
    header_at: int = 6 + (_ROUTE_LENGTH.unpack_from(record)[0] & _ROUTE_LENGTH_MASK)
    return header_at, header_at + _HEADER_LENGTH.unpack_from(record, header_at - 4)[0]
