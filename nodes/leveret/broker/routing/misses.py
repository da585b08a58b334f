"""Which bindings a message almost follows, and why it doesn't. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from difflib import SequenceMatcher
from heapq import nlargest
from itertools import islice
from typing import Final, NamedTuple

from leveret.catalog.model import Exchange, Model

from .exchange_types import routes_like
from .explaining import Way
from .headers import unmet
from .topic import split_words

SHOWN_MAX: Final = 5
COMPARED_MAX: Final = 2_000
"""Bindings that are compared with the message, so that an answer takes a few milliseconds."""

Decode = Callable[[bytes], Mapping[str, object]]


class Message(NamedTuple):
    """What exchanges look at."""

    routing_key: str
    headers: Mapping[str, object]


def misses(
    model: Model, start: Exchange, ways: Sequence[Way], message: Message, queue: str, decode: Decode
) -> list[tuple[Way, str]]:
    """Return the closest bindings that a message with these ways doesn't follow, with reasons.

    queue: only bindings that lead to this queue count; empty: all do.
    """
    vhost = start.vhost
    reached = {start.name: start}
    for way in ways:
        if way.kind == "exchange" and (exchange := model.exchange(vhost, way.destination)):
            reached[exchange.name] = exchange
    if queue:
        bindings = list(model.bindings_to(vhost, "queue", queue))
        upstream: set[str] = set()
        for binding in bindings:  # grows meanwhile
            if binding.source not in reached and binding.source not in upstream:
                upstream.add(binding.source)
                bindings += model.bindings_to(vhost, "exchange", binding.source)
    else:
        bindings = [
            one
            for name in reached
            for one in islice(model.bindings_from(vhost, name), COMPARED_MAX)
        ]
    followed = {way.binding for way in ways}
    candidates = (
        Way(reached[one.source], one.kind, one.destination, one)
        for one in bindings
        if one.source and one.source in reached and one not in followed
    )

    def closeness(way: Way, *, is_exact: bool = False) -> float:
        assert way.binding is not None
        if routes_like(way.exchange.type, decode(way.exchange.arguments)) == "headers":
            return 1 / (1 + len(unmet(decode(way.binding.arguments), message.headers)))
        matcher = SequenceMatcher(
            None, way.binding.routing_key.lower(), message.routing_key.lower()
        )
        return matcher.ratio() if is_exact else matcher.quick_ratio()

    close = nlargest(4 * SHOWN_MAX, islice(candidates, COMPARED_MAX), key=closeness)
    closest = nlargest(SHOWN_MAX, close, key=lambda way: closeness(way, is_exact=True))
    return [(way, _reason(way, message, decode)) for way in closest]


def _reason(way: Way, message: Message, decode: Decode) -> str:
    assert way.binding is not None
    key, wanted = message.routing_key, way.binding.routing_key
    kind = routes_like(way.exchange.type, decode(way.exchange.arguments))
    if kind == "headers":
        arguments = decode(way.binding.arguments)
        return (
            "; ".join(
                f'the header "{name}" is {message.headers[name]!r}, not {arguments[name]!r}'
                if name in message.headers
                else f'the header "{name}" is missing'
                for name in unmet(arguments, message.headers)[:SHOWN_MAX]
            )
            or "it asks for any of its headers, and names none"
        )
    if kind not in {"direct", "topic"}:
        return f"an exchange of the type {kind} chooses only one of its bindings"
    if key.strip().lower() == wanted.strip().lower():
        return f'its key "{wanted}" differs from "{key}" in letter case or spaces'
    pattern, words = split_words(wanted), split_words(key)
    if kind == "direct":
        hint = ", and a direct exchange has no wildcards" if {"*", "#"} & {*pattern} else ""
        return f'its key is "{wanted}", not "{key}"{hint}'
    return f'its pattern "{wanted}" {_difference(pattern, words)}'


def _difference(pattern: Sequence[str], words: Sequence[str]) -> str:
    """Return how a pattern differs from the words of a routing key that it doesn't match."""
    for word in pattern:
        if len(word) > 1 and ("*" in word or "#" in word):
            return f'has "{word}", and a wildcard works only as a whole word between dots'
    for number, (wanted, word) in enumerate(zip(pattern, words, strict=False), 1):
        if wanted == "#":
            break
        if wanted not in {"*", word}:
            return f'needs "{wanted}" as word {number}, where the key has "{word}"'
    if "#" not in pattern:
        return f"has {len(pattern)} words, and the key has {len(words)}"
    missing = [wanted for wanted in pattern if wanted not in {"*", "#", *words}]
    return f'needs the word "{missing[0]}"' if missing else "needs the words in other places"
