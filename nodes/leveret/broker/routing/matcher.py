"""What an exchange type has to do with its bindings, and the two simplest types. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import ClassVar, Final, Literal, Protocol

from leveret.catalog.model import Binding

Reads = Literal["nothing", "keys", "key", "headers", "properties", "chance"]
"""What of a message says which bindings it follows: each of its routing keys, the one that it was
published with, and so on; by chance each message goes its own way."""

READS_EACH_MESSAGE: Final = frozenset({"headers", "properties", "chance"})
"""With these, two messages with the same key may follow different bindings."""


class Matcher(Protocol):
    """The compiled bindings of one exchange.

    Adding a binding that is there and removing one that is not change nothing, so that the news of
    a change may come after a compilation that saw it already.
    """

    @property
    def reads(self) -> Reads:
        """What the answer depends on; always the same."""

    def add(self, binding: Binding) -> None: ...

    def remove(self, binding: Binding) -> None: ...

    def match(self, routing_key: str, view: Mapping[str, object]) -> Iterable[Binding]:
        """Return the bindings that a message follows, each once.

        view: the message's decoded headers, or its properties, as it `reads` them; else empty.
        """
        ...


class DirectMatcher:
    """The direct exchange: the routing key must equal the binding key."""

    reads: ClassVar[Reads] = "keys"

    def __init__(self) -> None:
        self._by_key: dict[str, dict[Binding, None]] = {}

    def add(self, binding: Binding) -> None:
        self._by_key.setdefault(binding.routing_key, {})[binding] = None

    def remove(self, binding: Binding) -> None:
        bound = self._by_key.get(binding.routing_key)
        if bound is None:
            return
        bound.pop(binding, None)
        if not bound:
            del self._by_key[binding.routing_key]

    def match(self, routing_key: str, view: Mapping[str, object]) -> Iterable[Binding]:
        return self._by_key.get(routing_key, ())


class FanoutMatcher:
    """The fanout exchange: every binding matches, whatever the key is."""

    reads: ClassVar[Reads] = "nothing"

    def __init__(self) -> None:
        self._bound: dict[Binding, None] = {}

    def add(self, binding: Binding) -> None:
        self._bound[binding] = None

    def remove(self, binding: Binding) -> None:
        self._bound.pop(binding, None)

    def match(self, routing_key: str, view: Mapping[str, object]) -> Iterable[Binding]:
        return self._bound
