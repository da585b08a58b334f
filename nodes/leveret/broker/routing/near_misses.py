"""Finds the bindings that a message almost matches, and explains why they don't. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from difflib import SequenceMatcher
from heapq import nlargest
from itertools import islice
from typing import Final, NamedTuple

from leveret.catalog.model import CatalogModel, Exchange

from .exchange_types import effective_type
from .explain import RoutingHop
from .headers import unmet_headers
from .topic import split_words

NEAR_MISSES_MAX: Final = 5
COMPARED_BINDINGS_MAX: Final = 2_000
"""The maximum number of bindings compared with a message, so that a request takes only a few ms."""

TableDecoder = Callable[[bytes], Mapping[str, object]]


class RoutedMessage(NamedTuple):
    """The parts of a message that exchanges route by."""

    routing_key: str
    headers: Mapping[str, object]


def find_near_misses(
    model: CatalogModel,
    start: Exchange,
    hops: Sequence[RoutingHop],
    message: RoutedMessage,
    queue: str,
    decode: TableDecoder,
) -> list[tuple[RoutingHop, str]]:
    """Return the closest bindings that a message didn't match, each with the reason.

    queue: if not empty, consider only bindings that lead to this queue.
    """
    vhost = start.vhost
    reached = {start.name: start}
    for hop in hops:
        if hop.kind == "exchange" and (exchange := model.exchange(vhost, hop.destination)):
            reached[exchange.name] = exchange
    if queue:
        bindings = list(model.bindings_to(vhost, "queue", queue))
        upstream: set[str] = set()
        for binding in bindings:  # The list grows during the loop.
            if binding.source not in reached and binding.source not in upstream:
                upstream.add(binding.source)
                bindings += model.bindings_to(vhost, "exchange", binding.source)
    else:
        bindings = [
            one
            for name in reached
            for one in islice(model.bindings_from(vhost, name), COMPARED_BINDINGS_MAX)
        ]
    followed = {hop.binding for hop in hops}
    candidates = (
        RoutingHop(reached[one.source], one.kind, one.destination, one)
        for one in bindings
        if one.source and one.source in reached and one not in followed
    )

    def closeness(hop: RoutingHop, *, is_exact: bool = False) -> float:
        assert hop.binding is not None
        if effective_type(hop.exchange.type, decode(hop.exchange.arguments)) == "headers":
            return 1 / (1 + len(unmet_headers(decode(hop.binding.arguments), message.headers)))
        matcher = SequenceMatcher(
            None, hop.binding.routing_key.lower(), message.routing_key.lower()
        )
        return matcher.ratio() if is_exact else matcher.quick_ratio()

    close = nlargest(4 * NEAR_MISSES_MAX, islice(candidates, COMPARED_BINDINGS_MAX), key=closeness)
    closest = nlargest(NEAR_MISSES_MAX, close, key=lambda hop: closeness(hop, is_exact=True))
    return [(hop, _miss_reason(hop, message, decode)) for hop in closest]


def _miss_reason(hop: RoutingHop, message: RoutedMessage, decode: TableDecoder) -> str:
    assert hop.binding is not None
    key, wanted = message.routing_key, hop.binding.routing_key
    kind = effective_type(hop.exchange.type, decode(hop.exchange.arguments))
    if kind == "headers":
        arguments = decode(hop.binding.arguments)
        return (
            "; ".join(
                f'the header "{name}" is {message.headers[name]!r}, not {arguments[name]!r}'
                if name in message.headers
                else f'the header "{name}" is missing'
                for name in unmet_headers(arguments, message.headers)[:NEAR_MISSES_MAX]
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
    return f'its pattern "{wanted}" {_describe_mismatch(pattern, words)}'


def _describe_mismatch(pattern: Sequence[str], words: Sequence[str]) -> str:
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
