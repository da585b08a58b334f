"""Why a message goes where it goes: the bindings that it follows, one by one. Pure.

`Routers.walk` answers the same question for each message, and only with the queues.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from leveret.catalog.model import Binding, Exchange

    from .router import Router, Routers

    Decode = Callable[[bytes], Mapping[str, object]]


class Way(NamedTuple):
    """What a message follows from one exchange to a queue or to another exchange."""

    exchange: Exchange
    kind: Literal["queue", "exchange"]
    destination: str
    binding: Binding | None = None
    """None: the default exchange goes by the queue's name, or it is the way to the alternate
    exchange, which is taken when there is no other."""


def explain(
    routers: Routers,
    start: Router,
    routing_key: str,
    headers: Mapping[str, object],
    *,
    alternate: Callable[[Exchange], str | None],
) -> list[Way]:
    """Return the ways of a message that is published to `start`, nearest first.

    Of an exchange that chooses by chance or by properties it is one example.
    """
    ways: list[Way] = []
    seen = {start.exchange.name}
    pending = [start]
    for router in pending:  # grows meanwhile
        exchange = router.exchange
        if exchange.name == "":
            found = [Way(exchange, "queue", routing_key)]
        else:
            view = headers if router.matcher.reads == "headers" else {}
            found = [
                Way(exchange, binding.kind, binding.destination, binding)
                for binding in router.matcher.match(routing_key, view)
            ]
            if not found and (other := alternate(exchange)) is not None:
                found = [Way(exchange, "exchange", other)]
        for way in found:
            if way.kind == "exchange" and way.destination not in seen:
                seen.add(way.destination)
                following = routers.router(exchange.vhost, way.destination)
                if following is not None:
                    pending.append(following)
        ways += found
    return ways


def reasons(ways: Iterable[Way], decode: Decode) -> dict[str, str]:
    """Return for each queue how the message gets there, in words."""
    found: dict[str, dict[str, str]] = {"queue": {}, "exchange": {}}
    for way in ways:
        before = found["exchange"].get(way.exchange.name)
        words = _words(way, decode)
        found[way.kind].setdefault(way.destination, f"{before}, then {words}" if before else words)
    return found["queue"]


def _words(way: Way, decode: Decode) -> str:
    name, binding = way.exchange.name, way.binding
    if binding is None:
        return f'the alternate exchange of "{name}"' if name else "the queue's name"
    rule = f' "{binding.routing_key}"'
    if way.exchange.type in {"fanout", "headers"}:
        arguments = decode(binding.arguments).items()
        rule = "".join(f" {key}={value}" for key, value in arguments)
    return f'the binding{rule} of the {way.exchange.type} exchange "{name}"'
