"""Where a `destination` header leads, and what a message's route is called. Pure.

| Destination | A message goes to | A subscription takes from |
|---|---|---|
| `/queue/NAME`, `NAME` | the queue NAME, which is declared | that queue |
| `/amq/queue/NAME`, `/reply-queue/NAME` | the queue NAME, which others declared | that queue |
| `/exchange/NAME/KEY` | the exchange NAME with the key KEY | a queue of its own, bound there |
| `/topic/KEY` | `amq.topic` with the key KEY | a queue of its own, bound there |
| `/temp-queue/NAME` | nothing: it is for `reply-to` alone | |
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from leveret.amqp.fields import SHORTSTR_MAX

from .frames import StompError

TOPICS: Final = "amq.topic"

TEMPORARY: Final = "/temp-queue/"
REPLY_QUEUE: Final = "/reply-queue/"
_PREFIXES: Final = ("/exchange", "/topic", "/queue", "/amq/queue", REPLY_QUEUE)
_KNOWN: Final = ", ".join(("/temp-queue", *_PREFIXES))


class Destination(NamedTuple):
    """Where a message goes, or comes from."""

    kind: str
    """`queue`, `amqqueue`, `reply_queue`, `exchange`, `topic` or `temp_queue`."""
    exchange: str
    """Empty: the default exchange."""
    key: str
    """The routing key; with the default exchange the queue's name, and a `temp_queue`'s own."""


@lru_cache(maxsize=1024)
def parse_destination(text: str) -> Destination:
    """Return what a `destination` header says.

    Raises:
        StompError: it leads nowhere.
    """
    match text.split("/"):
        case [""]:
            raise StompError("Invalid destination", "Destination cannot be blank")
        case [name]:
            return Destination("queue", "", _unescape(name))
        case ["", "amq", "queue", *rest]:
            return Destination("amqqueue", "", _only("amqqueue", rest))
        case ["", "reply-queue", _, *_]:
            return Destination("reply_queue", "", checked_name(text.removeprefix(REPLY_QUEUE)))
        case ["", "queue", *rest]:
            return Destination("queue", "", _only("queue", rest))
        case ["", "topic", *rest]:
            return Destination("topic", TOPICS, _only("topic", rest))
        case ["", "temp-queue", *rest]:
            return Destination("temp_queue", "", _only("temp_queue", rest))
        case ["", "exchange", name, *key] if name and len(key) < 2:
            return Destination("exchange", _unescape(name), _unescape("".join(key)))
        case ["", "exchange", *rest]:
            raise _invalid("exchange", rest)
    raise StompError(
        "Unknown destination",
        f"'{text}' is not a valid destination.\nValid destination types are: {_KNOWN}.\n",
    )


def _only(kind: str, rest: list[str]) -> str:
    if len(rest) != 1 or not rest[0]:
        raise _invalid(kind, rest)
    return _unescape(rest[0])


def _invalid(kind: str, rest: list[str]) -> StompError:
    found = "".join(f"/{part}" for part in rest)
    return StompError("Invalid destination", f"'{found}' is not a valid {kind} destination\n")


def _unescape(name: str) -> str:
    return checked_name(name.replace("%2F", "/"))


def checked_name(name: str) -> str:
    """Return the name of a queue or exchange, or a routing key.

    Raises:
        StompError: AMQP has no room for it.
    """
    if len(name.encode("utf-8", "surrogateescape")) > SHORTSTR_MAX:
        raise StompError(
            "Invalid destination", f"'{name[:50]}…' is longer than {SHORTSTR_MAX} octets\n"
        )
    return name


def destination_of(exchange: str, routing_key: str) -> str:
    """Return the `destination` header of a message with this route."""
    if not exchange:
        return f"/queue/{_escape(routing_key)}"
    if exchange == TOPICS:
        return f"/topic/{_escape(routing_key)}"
    name = f"/exchange/{_escape(exchange)}"
    return f"{name}/{_escape(routing_key)}" if routing_key else name


def _escape(name: str) -> str:
    return "".join(
        f"%{octet:02X}" if octet in b"/%" or octet < 32 or octet > 127 else chr(octet)
        for octet in name.encode("utf-8", "surrogateescape")
    )


def reply_destination(reply_to: str) -> str:
    """Return the `reply-to` header for a message's property of that name."""
    return reply_to if reply_to.startswith(_PREFIXES) else f"{REPLY_QUEUE}{reply_to}"
