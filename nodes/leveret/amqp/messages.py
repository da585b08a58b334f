"""The fast paths that parse incoming messages and build the frames of deliveries.

`messages.c` is the same code in C, and `codec` prefers it if it is compiled. Both must produce the
same events and bytes, so change them together.

Both skip unusual cases, such as a body in several frames, and all errors. `connection` and
`delivery` handle those.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import Final

from leveret.amqp.events import Ack, Delivery, Event, Publish
from leveret.amqp.properties import HEADERS, REPLY_TO, flags, is_well_formed
from leveret.amqp.records import record_offsets
from leveret.amqp.spec import FRAME_END, FRAME_METHOD

# Maximum number of entries in each parser cache. Publish methods, headers and routes usually
# repeat.
_CACHE_SIZE: Final = 4_096
_CACHED_HEADER_BYTES_MAX: Final = 96
_METHOD_BYTES_MAX: Final = 800
"""An upper bound for the size of a basic.publish or basic.deliver. Larger payloads aren't
cached."""
_COPIED_BODY_BYTES_MAX: Final = 32 * 1024
"""The largest body that is copied into its frame. A larger one is sent from where it is stored."""

_FRAME_HEAD: Final = Struct(">BHI")
_DELIVERY_TAG: Final = Struct(">QB")
_unpack_head: Final = _FRAME_HEAD.unpack_from
_unpack_tag: Final = _DELIVERY_TAG.unpack_from
# These formats read a frame's end octet and the next frame's type as one 16-bit word, so that one
# comparison checks both.
_unpack_header_frame_start: Final = Struct(">HHIIQ").unpack_from
_FRAME_BOUNDARY: Final = Struct(">HHI")
_unpack_body_frame_start: Final = _FRAME_BOUNDARY.unpack_from
_END_THEN_HEADER: Final = 0xCE02
_END_THEN_BODY: Final = 0xCE03
_BASIC_CLASS_AND_WEIGHT: Final = 60 << 16
_ACK_PAYLOAD_BYTES: Final = 13
_PUBLISH_ID: Final = b"\0\x3c\0\x28"
_DELIVER_ID: Final = b"\0\x3c\0\x3c"
_ACK_ID: Final = b"\0\x3c\0\x50"


def take_messages(
    data: bytes,
    at: int,
    events: list[Event],
    idle: set[int],
    content: type[Publish | Delivery] | None,
    payload_max: int,
    body_max: int,
) -> int:
    """Parse messages and acks from offset `at` into `events`, and return the offset reached.

    Parsing stops at the first frame that is incomplete, or that needs the slow path.

    idle: the open channels that aren't in the middle of a message.
    content: `Publish`, or the class for deliveries. With None, messages take the slow path.
    payload_max, body_max: the size limits of a frame's payload and of a body, in bytes.
    """
    end = len(data)
    append = events.append
    event_type: Callable[..., Event] | None = content
    while end - at >= 8:
        kind, channel, size = _unpack_head(data, at)
        start = at + 7
        stop = start + size
        if (
            kind != FRAME_METHOD
            or not 9 <= size <= payload_max
            or stop >= end
            or channel not in idle
        ):
            break
        payload = data[start:stop]
        if size == _ACK_PAYLOAD_BYTES and payload[:4] == _ACK_ID and data[stop] == FRAME_END:
            tag, bits = _unpack_tag(payload, 4)
            append(Ack(channel, tag, (bits & 1) != 0))
            at = stop + 1
            continue
        if event_type is None or stop + 20 > end:
            break
        if event_type is Publish:
            publish = parse_publish(payload)
            parsed = _parse_content(data, stop, channel, payload_max, body_max) if publish else None
            if publish is None or parsed is None:
                break
            route, mandatory, immediate = publish
            header, body, at = parsed
            append(Publish(channel, route, mandatory, immediate, header, body))
        else:
            tag_end = 5 + payload[4] if payload[:4] == _DELIVER_ID else size
            route = _intern_route(payload[tag_end + 9 :]) if size <= _METHOD_BYTES_MAX else b""
            parsed = _parse_content(data, stop, channel, payload_max, body_max) if route else None
            if parsed is None:
                break
            tag, bits = _unpack_tag(payload, tag_end)
            header, body, at = parsed
            append(
                event_type(channel, payload[5:tag_end], tag, (bits & 1) != 0, route, header, body)
            )
    return at


def _parse_content(
    data: bytes, stop: int, channel: int, payload_max: int, body_max: int
) -> tuple[bytes, bytes, int] | None:
    """Return (header, body, end offset) for the two complete frames that follow a method.

    `stop` is the offset of the method's frame-end byte. Return None for any unusual case.
    """
    boundary, frame_channel, size, class_and_weight, body_size = _unpack_header_frame_start(
        data, stop
    )
    header_end = stop + 8 + size
    end = len(data)
    if (
        boundary != _END_THEN_HEADER
        or frame_channel != channel
        or class_and_weight != _BASIC_CLASS_AND_WEIGHT
        or header_end + 8 > end
        or size > payload_max
        or not 0 < body_size <= body_max
    ):
        return None
    header = data[stop + 8 : header_end]
    if size <= _CACHED_HEADER_BYTES_MAX:
        header = _intern_header(header)
    elif not is_well_formed(header):
        return None
    boundary, frame_channel, size = _unpack_body_frame_start(data, header_end)
    start = header_end + 8
    after = start + size
    if (
        boundary == _END_THEN_BODY
        and frame_channel == channel
        and size == body_size
        and size <= payload_max
        and after < end
        and data[after] == FRAME_END
        and header
    ):
        return header, data[start:after], after + 1
    return None


def parse_publish(payload: bytes) -> tuple[bytes, bool, bool] | None:
    """Parse a basic.publish into (route, mandatory, immediate).

    Return None for any other payload.
    """
    return _parse_publish(payload) if len(payload) <= _METHOD_BYTES_MAX else None


@lru_cache(_CACHE_SIZE)
def _parse_publish(payload: bytes) -> tuple[bytes, bool, bool] | None:
    # Class, method and ticket take 6 bytes. The last byte holds the flags.
    if payload[:4] != _PUBLISH_ID or not _is_route(payload[6:-1]):
        return None
    return payload[6:-1], (payload[-1] & 1) != 0, (payload[-1] & 2) != 0


@lru_cache(_CACHE_SIZE)
def _intern_route(route: bytes) -> bytes:
    """Return the cached object that equals `route`, or b"" if the route is malformed."""
    return route if _is_route(route) else b""


@lru_cache(_CACHE_SIZE)
def _intern_header(header: bytes) -> bytes:
    """Return the cached object that equals `header`, or b"" if the header is malformed."""
    return header if is_well_formed(header) else b""


def _is_route(data: bytes) -> bool:
    """Return whether `data` is exactly two shortstrs: an exchange and a routing key."""
    size = len(data)
    if size < 2:
        return False
    key_at = 1 + data[0]
    return key_at < size and key_at + 1 + data[key_at] == size


def frame_delivery(
    out: list[bytes | memoryview],
    channel: int,
    consumer: bytes,
    delivery_tag: int,
    redelivered: bool,  # noqa: FBT001 - positional for speed: called once a delivery
    record: bytes | memoryview,
    frame_max: int,
) -> bool:
    """Append the frames that deliver a stored message to `out`.

    Return False, and append nothing, if the body is empty, large, or doesn't fit into one frame.

    consumer: the start of the method's payload, including the consumer tag.
    """
    header_at, body_at = record_offsets(record)
    route_end = header_at - 4
    header_size = body_at - header_at
    size = len(record) - body_at
    if not 0 < size <= min(frame_max - 8, _COPIED_BODY_BYTES_MAX):
        return False
    out += (
        _FRAME_HEAD.pack(1, channel, len(consumer) + 7 + route_end),
        consumer,
        _DELIVERY_TAG.pack(delivery_tag, redelivered),
        record[2:route_end],
        _FRAME_BOUNDARY.pack(_END_THEN_HEADER, channel, header_size),
        record[header_at:body_at],
        _FRAME_BOUNDARY.pack(_END_THEN_BODY, channel, size),
        record[body_at:],
        b"\xce",
    )
    return True


def summarize_records(
    records: list[bytes], markers: tuple[bytes, ...]
) -> tuple[int, int, int, int, int]:
    """Return what the broker needs to know about a batch of stored messages.

    The result is: the union of their property flags; a bit for each of `markers` that occurs in a
    content header with `headers` or `reply_to`; and the total, smallest and largest body size.
    """
    present = found = 0
    sizes = []
    for record in records:
        header_at, body_at = record_offsets(record)
        header = record[header_at:body_at]
        own_flags = flags(header)
        present |= own_flags
        if own_flags & (HEADERS | REPLY_TO):
            for position, marker in enumerate(markers):
                if marker in header:
                    found |= 1 << position
        sizes.append(len(record) - body_at)
    return present, found, sum(sizes), min(sizes, default=0), max(sizes, default=0)
