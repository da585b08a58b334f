"""The two functions that run for every message: cut it out of octets, and frame its delivery.

`messages.c` is the same in C. `codec` takes that where it is compiled, and this otherwise, so both
must give the same events and the same octets: change them together.

Both leave alone what is unusual, such as a body in several frames, and everything that is wrong.
`connection` and `delivery` have the code for that.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import Final

from leveret.amqp.events import Ack, Delivery, Event, Publish
from leveret.amqp.properties import is_well_formed

# Publishes, headers and routes that are remembered: the commonest come each time.
_REMEMBERED: Final = 4_096
_SHORT_HEADER_MAX: Final = 96
_METHOD_MAX: Final = 800
"""No basic.publish or basic.deliver is larger, so larger methods stay out of the caches."""

_HEAD: Final = Struct(">BHI")
_TAG: Final = Struct(">QB")
_unpack_head: Final = _HEAD.unpack_from
_unpack_tag: Final = _TAG.unpack_from
# An end octet and the next frame's type in one word, so that one comparison proves both.
_unpack_to_header: Final = Struct(">HHIIQ").unpack_from
_TO_BODY: Final = Struct(">HHI")
_unpack_to_body: Final = _TO_BODY.unpack_from
_END_THEN_HEADER: Final = 0xCE02
_END_THEN_BODY: Final = 0xCE03
_BASIC_WEIGHTLESS: Final = 60 << 16
_HEADER_SIZE: Final = Struct("<I")
_PUBLISH: Final = b"\0\x3c\0\x28"
_DELIVER: Final = b"\0\x3c\0\x3c"
_ACK: Final = b"\0\x3c\0\x50"


def take_messages(
    data: bytes,
    at: int,
    events: list[Event],
    idle: set[int],
    content: type[Publish | Delivery] | None,
    payload_max: int,
    body_max: int,
) -> int:
    """Append the messages and acknowledgements that begin at `at` to `events`; where they end.

    It stops at the first frame that is not whole, or that needs a closer look.

    idle: channels on which a method may come. content: `Publish`, or the class for deliveries;
    None: messages need a closer look. payload_max: octets of a frame's
    payload. body_max: octets of a message's body.
    """
    end = len(data)
    append = events.append
    make: Callable[..., Event] | None = content
    while end - at >= 8:
        kind, channel, size = _unpack_head(data, at)
        start = at + 7
        stop = start + size
        if kind != 1 or not 9 <= size <= payload_max or stop >= end or channel not in idle:
            break
        payload = data[start:stop]
        if size == 13 and payload[:4] == _ACK and data[stop] == 0xCE:
            tag, bits = _unpack_tag(payload, 4)
            append(Ack(channel, tag, bits & 1 != 0))
            at = stop + 1
            continue
        if make is None or stop + 20 > end:
            break
        if make is Publish:
            publish = parse_publish(payload)
            found = _content_at(data, stop, channel, payload_max, body_max) if publish else None
            if publish is None or found is None:
                break
            route, mandatory, immediate = publish
            header, body, at = found
            append(Publish(channel, route, mandatory, immediate, header, body))
        else:
            tag_end = 5 + payload[4] if payload[:4] == _DELIVER else size
            route = _known_route(payload[tag_end + 9 :]) if size <= _METHOD_MAX else b""
            found = _content_at(data, stop, channel, payload_max, body_max) if route else None
            if found is None:
                break
            tag, bits = _unpack_tag(payload, tag_end)
            header, body, at = found
            append(make(channel, payload[5:tag_end], tag, bits & 1 != 0, route, header, body))
    return at


def _content_at(
    data: bytes, stop: int, channel: int, payload_max: int, body_max: int
) -> tuple[bytes, bytes, int] | None:
    """Header and body of the content whose two frames lie whole behind a method, and their end.

    stop: where the method's end octet is. None if anything about it is unusual.
    """
    mark, same, size, basic, body_size = _unpack_to_header(data, stop)
    tail = stop + 8 + size
    end = len(data)
    if (
        mark != _END_THEN_HEADER
        or same != channel
        or basic != _BASIC_WEIGHTLESS
        or tail + 8 > end
        or size > payload_max
        or not 0 < body_size <= body_max
    ):
        return None
    header = data[stop + 8 : tail]
    if size <= _SHORT_HEADER_MAX:
        header = _known_header(header)
    elif not is_well_formed(header):
        return None
    mark, same, size = _unpack_to_body(data, tail)
    start = tail + 8
    after = start + size
    if (
        mark == _END_THEN_BODY
        and same == channel
        and size == body_size
        and size <= payload_max
        and after < end
        and data[after] == 0xCE
        and header
    ):
        return header, data[start:after], after + 1
    return None


def parse_publish(payload: bytes) -> tuple[bytes, bool, bool] | None:
    """Route, mandatory and immediate of a publish's method frame; None if it is something else."""
    return _parse_publish(payload) if len(payload) <= _METHOD_MAX else None


@lru_cache(_REMEMBERED)
def _parse_publish(payload: bytes) -> tuple[bytes, bool, bool] | None:
    # Class, method and ticket have 6 octets; at the end there is one octet of bits.
    if payload[:4] != _PUBLISH or not _is_route(payload[6:-1]):
        return None
    return payload[6:-1], payload[-1] & 1 != 0, payload[-1] & 2 != 0


@lru_cache(_REMEMBERED)
def _known_route(route: bytes) -> bytes:
    """`route`, always the same object, if it is a route; else b""."""
    return route if _is_route(route) else b""


@lru_cache(_REMEMBERED)
def _known_header(header: bytes) -> bytes:
    """`header`, always the same object, if it is well-formed; else b""."""
    return header if is_well_formed(header) else b""


def _is_route(octets: bytes) -> bool:
    """Whether they are two shortstrs, exchange and routing key, and nothing else."""
    size = len(octets)
    if size < 2:
        return False
    key_at = 1 + octets[0]
    return key_at < size and key_at + 1 + octets[key_at] == size


def frame_delivery(
    out: list[bytes | memoryview],
    channel: int,
    consumer: bytes,
    delivery_tag: int,
    redelivered: bool,  # noqa: FBT001 - positional for speed: called once a delivery
    record: bytes | memoryview,
    frame_max: int,
) -> bool:
    """Append the frames that deliver a stored message to `out`, unless that is unusual (False).

    consumer: the method's payload up to the consumer tag. frame_max: octets.
    """
    if type(record) is not bytes:
        record = bytes(record)
    route_end = 2 + (record[0] | (record[1] & 0x7F) << 8)
    (header_size,) = _HEADER_SIZE.unpack_from(record, route_end)
    header_at = route_end + 4
    body_at = header_at + header_size
    size = len(record) - body_at
    if not 0 < size <= frame_max - 8:
        return False
    out += (
        _HEAD.pack(1, channel, len(consumer) + 7 + route_end),
        consumer,
        _TAG.pack(delivery_tag, redelivered),
        record[2:route_end],
        _TO_BODY.pack(_END_THEN_HEADER, channel, header_size),
        record[header_at:body_at],
        _TO_BODY.pack(_END_THEN_BODY, channel, size),
        record[body_at:],
        b"\xce",
    )
    return True
