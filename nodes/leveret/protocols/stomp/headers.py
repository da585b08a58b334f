"""A message's headers in STOMP as AMQP's content header has them, and back. Pure.

| STOMP | AMQP |
|---|---|
| `persistent:true` | `delivery_mode` 2 |
| `amqp-message-id` | `message_id` |
| `content-type`, `priority`, `type` and the other properties | the property of that name |
| any other | a header of that name, with a text |
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from leveret.amqp.editing import HEADER_BYTES_MAX
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Long, Value
from leveret.amqp.properties import Properties

from .codec import escape
from .destinations import reply_destination
from .frames import Frame, StompError

_TEXTS: Final = {
    "content-type": "content_type",
    "content-encoding": "content_encoding",
    "correlation-id": "correlation_id",
    "reply-to": "reply_to",
    "expiration": "expiration",
    "amqp-message-id": "message_id",
    "type": "type",
    "user-id": "user_id",
    "app-id": "app_id",
}
_NUMBERS: Final = {"priority": (0, 255), "timestamp": (0, (1 << 63) - 1)}
_OF_THE_FRAME: Final = frozenset({"destination", "receipt", "transaction", "content-length"})
"""Headers that are about the frame, and none of the message's."""
_OF_A_DELIVERY: Final = frozenset(
    {"destination", "subscription", "message-id", "redelivered", "ack", "content-length"}
)
"""Headers that the broker writes itself."""

_SIZE_AT: Final = 4
_SIZE_END: Final = 12
REMEMBERED_BYTES_MAX: Final = 1024
"""Headers that are larger are read and written anew each time."""


def header_of(frame: Frame) -> bytes:
    """Return the content header of the message in a SEND frame.

    Raises:
        StompError: a header is not what it has to be, or all of them are too much.
    """
    items = tuple([item for item in frame.headers.items() if item[0] not in _OF_THE_FRAME])
    make = _tail if frame.size_bytes <= REMEMBERED_BYTES_MAX else _tail.__wrapped__
    return b"\0\x3c\0\0" + len(frame.body).to_bytes(8, "big") + make(items)


@lru_cache(maxsize=1024)
def _tail(items: tuple[tuple[str, str], ...]) -> bytes:
    """Return what is behind the size of the body."""
    frame = Frame("SEND", dict(items))
    values: dict[str, object] = {}
    headers: dict[str, Value] = {}
    for name, text in items:
        if name in _TEXTS:
            values[_TEXTS[name]] = text
        elif name in _NUMBERS:
            low, high = _NUMBERS[name]
            number = frame.number(name)
            if number is not None and not low <= number <= high:
                raise StompError(
                    "Processing error", f"header '{name}' must be from {low} to {high}\n"
                )
            values[name] = number
        elif name != "persistent":
            headers[name] = text
    if frame.flag("persistent"):
        values["delivery_mode"] = 2
    try:
        tail = Properties(headers=headers or None, **values).encode(0)[_SIZE_END:]  # type: ignore[arg-type]
    except ValueError as error:
        raise StompError("Processing error", f"{error}\n") from None
    if len(tail) > HEADER_BYTES_MAX:
        raise StompError(
            "Processing error",
            f"the headers of the message are larger than {HEADER_BYTES_MAX} bytes\n",
        )
    return tail


def lines_of(header: bytes, version: str) -> bytes:
    """Return the lines in a MESSAGE frame that say what the content header `header` does."""
    if len(header) > REMEMBERED_BYTES_MAX:
        return _lines.__wrapped__(header[_SIZE_END:], version)
    return _lines(header[_SIZE_END:], version)


@lru_cache(maxsize=1024)
def _lines(tail: bytes, version: str) -> bytes:
    properties = Properties.decode(bytes(_SIZE_END) + tail)
    found: dict[str, str] = {}
    try:
        for name, attribute in _TEXTS.items():
            value = getattr(properties, attribute)
            if value is not None:
                found[name] = reply_destination(value) if name == "reply-to" else value
        for name in _NUMBERS:
            value = getattr(properties, name)
            if value is not None:
                found[name] = str(value)
        if properties.delivery_mode == 2:
            found["persistent"] = "true"
        for name, value in (properties.headers or {}).items():
            if name == "user-id":
                continue  # it would pass for the property, which the broker has checked
            # Others have no one text, and RabbitMQ leaves them out, too.
            if isinstance(value, str | int) and not isinstance(value, bool):
                found.setdefault(name, str(int(value) if isinstance(value, int) else value))
    except AmqpError:
        pass  # what nobody can read is left out
    return "".join(
        f"{escape(name, version)}:{escape(value, version)}\n"
        for name, value in found.items()
        # Clients take the first NUL for the frame's end.
        if name not in _OF_A_DELIVERY and "\0" not in name + value
    ).encode("utf-8", "surrogateescape")


# Queues

_QUEUE_TEXTS: Final = (
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-age",
    "x-queue-type",
)
_QUEUE_NUMBERS: Final = (
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-message-ttl",
    "x-stream-filter-size-bytes",
    "x-stream-max-segment-size-bytes",
)


def queue_arguments(frame: Frame) -> dict[str, Value]:
    """Return the arguments of a queue that the headers of SEND or SUBSCRIBE ask for.

    Raises:
        StompError: one of them is no number.
    """
    arguments: dict[str, Value] = {}
    for name in _QUEUE_TEXTS:
        if name in frame.headers:
            arguments[name] = frame.headers[name].strip()
    for name in _QUEUE_NUMBERS:
        number = frame.number(name)
        if number is not None:
            arguments[name] = Long(number)
    return arguments
