"""Where an address leads: RabbitMQ's two versions of addresses. Pure.

| Address | A message goes to | Messages come from |
|---|---|---|
| `/queues/NAME` | the queue NAME | that queue |
| `/exchanges/NAME/KEY` | the exchange NAME with the routing key KEY | |
| `/exchanges/NAME` | the same with an empty key | |

For the first version, see `parse_old`.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from leveret.amqp.fields import SHORTSTR_MAX

from .errors import INVALID_FIELD, NOT_FOUND, Failure

QUEUES: Final = "/queues/"
EXCHANGES: Final = "/exchanges/"
_PLAIN: Final = "!$&'()*+,-.:;=@_~"
_ENCODED: Final = re.compile(rf"(?:[A-Za-z0-9{re.escape(_PLAIN)}]|%[0-9A-Fa-f]{{2}})*")


class Route(NamedTuple):
    """Where a message goes: to a queue by the default exchange, whose name is empty."""

    exchange: str
    key: str


@lru_cache(maxsize=4096)
def parse_target(address: str) -> Route:
    """Return where messages for `address` go.

    Raises:
        Failure: it leads nowhere.
    """
    if address.startswith(QUEUES):
        return Route("", parse_source(address))
    if address.startswith(EXCHANGES):
        name, _, key = address.removeprefix(EXCHANGES).partition("/")
        exchange = _name(name, address)
        # The default exchange would let a client in to all queues, whatever it may write to.
        if exchange and exchange != "amq.default":
            return Route(exchange, _name(key, address))
    raise _invalid(address)


def parse_source(address: str) -> str:
    """Return the queue whose messages come from `address`.

    Raises:
        Failure: it is none.
    """
    name = _name(address.removeprefix(QUEUES), address) if address.startswith(QUEUES) else ""
    if not name:
        raise _invalid(address)
    return name


class OldAddress(NamedTuple):
    """An address of the first version."""

    route: Route
    has_key: bool = True
    """False: the subject of each message is its routing key."""
    makes_queue: bool = False
    """The queue is declared if it is missing."""


def parse_old(address: str) -> OldAddress | None:
    """Return what an address of the first version means; None if it is of the second.

    Raises:
        Failure: it leads nowhere.
    """
    if address.startswith((QUEUES, EXCHANGES)):
        return None
    if address.startswith("$"):
        # Such as Azure's `$cbs`: a queue of that name would swallow the requests.
        raise Failure(NOT_FOUND, f"the address '{address[:300]}' does not exist")
    parts = [part.replace("%2F", "/") for part in address.split("/")]
    if not address.startswith("/"):
        parts = ["", "queue", address.replace("%2F", "/")]
    if all(len(part.encode()) <= SHORTSTR_MAX for part in parts):
        match parts[1:]:
            case ["queue"]:
                return OldAddress(Route("", ""), has_key=False)
            case ["queue", name] if name:
                return OldAddress(Route("", name), makes_queue=True)
            case ["amq", "queue", name] if name:
                return OldAddress(Route("", name))
            case ["topic", key]:
                return OldAddress(Route("amq.topic", key))
            case ["exchange", name] if name:
                return OldAddress(Route(name, ""), has_key=False)
            case ["exchange", name, key] if name:
                return OldAddress(Route(name, key))
    raise _invalid(address)


def queue_of_address(address: str) -> str | None:
    """Return the queue that an address names; None if it names none."""
    try:
        return parse_source(address)
    except Failure:
        return None


def queue_address(name: str) -> str:
    """Return the address of a queue."""
    return QUEUES + escape(name)


def exchange_address(name: str, key: str) -> str:
    """Return the address of an exchange with a routing key."""
    return f"{EXCHANGES}{escape(name)}/{escape(key)}"


def escape(name: str) -> str:
    """Return a name as a part of an address."""
    return quote(name.encode("utf-8", "surrogateescape"), safe="")


def unescape(part: str) -> str:
    """Return the name in a part of an address.

    Raises:
        Failure: it is not encoded as it has to be, or too long.
    """
    if _ENCODED.fullmatch(part) is not None:
        octets = unquote_to_bytes(part)
        with suppress(UnicodeDecodeError):
            if len(octets) <= SHORTSTR_MAX:
                return octets.decode()
    raise Failure(
        INVALID_FIELD,
        f"'{part[:300]}' is not a valid name: a name must be percent-encoded UTF-8 of at most "
        f"{SHORTSTR_MAX} bytes",
    )


def _name(part: str, address: str) -> str:
    try:
        return unescape(part)
    except Failure:
        raise _invalid(address) from None


def _invalid(address: str) -> Failure:
    return Failure(
        INVALID_FIELD,
        f"bad address '{address[:300]}': write /queues/NAME for a queue, or /exchanges/NAME/KEY to"
        " publish to an exchange; percent-encode the names",
    )
