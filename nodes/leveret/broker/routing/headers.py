"""The headers exchange: the binding's arguments are compared with the message's headers. Pure.

As RabbitMQ 3.10 does, values are compared without their wire type: a short string equals a long
one or a byte array with the same bytes, an integer equals a timestamp, a decimal equals only a
decimal, a truth value only a truth value. A void value in the binding means "present".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import ClassVar, Final

from leveret.broker.routing.matcher import Reads
from leveret.broker.wire_types import wire_type
from leveret.catalog.model import Binding

ARGUMENTS_MAX: Final = 256
"""Of a binding: each message to the exchange may be compared with all of them."""

_KINDS = ("all", "any", "all-with-x", "any-with-x")


def check_arguments(arguments: Mapping[str, object]) -> None:
    """Accept or refuse the arguments of a binding to a headers exchange.

    Raises:
        ValueError: they are too many, or `x-match` is none of the four; the text is the detail of
            the 406, for `x-match` that of RabbitMQ.
    """
    if len(arguments) > ARGUMENTS_MAX:
        raise ValueError(
            f"a binding to a headers exchange can have at most {ARGUMENTS_MAX} arguments, not"
            f" {len(arguments)}"
        )
    if "x-match" not in arguments:
        return
    kind = arguments["x-match"]
    if not isinstance(kind, str):
        raise ValueError(  # noqa: TRY004  # one error for what a client sends, whatever is wrong
            f"Invalid x-match field type {wire_type(kind)} (value {erlang_term(kind)}); "
            "expected longstr"
        )
    if kind not in _KINDS:
        raise ValueError(
            f"Invalid x-match field value {erlang_term(kind)}; "
            "expected all, any, all-with-x, or any-with-x"
        )


class _Item:
    """A header with a value, in normal form, that some binding asks for; None for "present"."""

    __slots__ = ("all", "any", "uses")

    def __init__(self) -> None:
        self.uses = 0
        """Bindings that ask for it."""
        self.any: dict[Binding, None] = {}
        """Of these, those for which it is enough."""
        self.all: dict[Binding, frozenset[_Item]] = {}
        """Some that need all of several, and this was the rarest of them."""


class HeadersMatcher:
    """Bindings by what they ask for, so that a message looks at few of them.

    decode: gives the view of a binding's arguments, an encoded table.
    """

    reads: ClassVar[Reads] = "headers"

    def __init__(self, decode: Callable[[bytes], Mapping[str, object]]) -> None:
        self._decode = decode
        self._items: dict[tuple[str, object], _Item] = {}
        self._names: Counter[str] = Counter()
        """How often the bindings ask for each header."""
        self._values_max = 1
        """No binding asks for a header with more values, so larger ones needn't be read."""
        self._bound: dict[Binding, _Item | None] = {}
        """Where in `all` each binding is, if it is in one."""
        self._always: dict[Binding, None] = {}
        """Those that ask for nothing."""

    def add(self, binding: Binding) -> None:
        if binding in self._bound:
            return
        needs_all, names = _wanted(self._decode(binding.arguments))
        self._names.update(name for name, _ in names)
        # Each value takes at least one byte.
        self._values_max = max(self._values_max, len(binding.arguments))
        items = [self._items.setdefault(name, _Item()) for name in names]
        place = None
        if not needs_all:
            for item in items:
                item.any[binding] = None
        elif items:
            place = min(items, key=lambda item: item.uses)
            place.all[binding] = frozenset(items)
        else:
            self._always[binding] = None
        for item in items:
            item.uses += 1
        self._bound[binding] = place

    def remove(self, binding: Binding) -> None:
        if binding not in self._bound:
            return
        place = self._bound.pop(binding)
        if place is not None:
            del place.all[binding]
        self._always.pop(binding, None)
        for name in _wanted(self._decode(binding.arguments))[1]:
            item = self._items[name]
            item.any.pop(binding, None)
            item.uses -= 1
            if not item.uses:
                del self._items[name]
            self._names[name[0]] -= 1
            if not self._names[name[0]]:
                del self._names[name[0]]

    def match(self, routing_key: str, headers: Mapping[str, object]) -> Iterable[Binding]:
        found = self._always.copy()
        # One message may pass many exchanges, so its size must not decide what each of them costs.
        names: Iterable[str] = headers if len(headers) <= len(self._names) else self._names
        items = [
            item
            for name in names
            if name in headers and name in self._names
            for normal in self._forms(headers[name])
            if (item := self._items.get((name, normal))) is not None
        ]
        there = set(items)
        for item in items:
            found |= item.any
            for binding, wanted in item.all.items():
                if wanted <= there:
                    found[binding] = None
        return found

    def _forms(self, value: object) -> tuple[object, ...]:
        """Return what a binding may ask for to match `value`: "present", or its normal form."""
        if isinstance(value, list | dict) and _has_more_values(value, self._values_max):
            return (None,)
        return None, _normal(value)


def _has_more_values(value: object, limit: int) -> bool:
    """Say whether arrays and tables hold more than `limit` values, without reading more."""
    pending = [value]
    while pending:
        one = pending.pop()
        if isinstance(one, list | dict):
            limit -= len(one)
            if limit < 0:
                return True
            pending += one.values() if isinstance(one, dict) else one
    return False


def unmet(arguments: Mapping[str, object], headers: Mapping[str, object]) -> list[str]:
    """Return the headers that a binding asks for, and that are missing or have another value."""
    return [
        name
        for name, normal in _wanted(arguments)[1]
        if name not in headers or normal not in (None, _normal(headers[name]))
    ]


def _wanted(arguments: Mapping[str, object]) -> tuple[bool, list[tuple[str, object]]]:
    """Return whether a binding needs all that it asks for, and that."""
    kind = arguments.get("x-match", "all")
    with_x = kind in ("all-with-x", "any-with-x")
    return kind not in ("any", "any-with-x"), [
        (name, _normal(value))
        for name, value in arguments.items()
        if name != "x-match" and (with_x or not name.startswith("x-"))
    ]


def _normal(value: object) -> object:
    """Return a form in which RabbitMQ's equality of two field values is Python's `==`.

    Tuples carry a tag so that values of different families are never equal.
    None stays None: a header that is void equals nothing but "present".
    """
    if type(value) is int:  # common, and the last to be found below
        return value
    match value:
        case bool():
            return ("bool", value)
        case str():
            return ("bytes", value.encode("utf-8", "surrogateescape"))
        case bytes() | bytearray():
            return ("bytes", bytes(value))
        case datetime():
            return _seconds(value)
        case Decimal():
            return ("decimal", value.as_tuple())  # 1.5 and 1.50 differ, as their bytes do
        case list() | tuple():
            return ("array", tuple(_normal(item) for item in value))
        case Mapping():
            # The order of the fields of a nested table counts, observed on 3.10.8.
            return ("table", tuple((name, _normal(item)) for name, item in value.items()))
    return value


def _seconds(value: datetime) -> int:
    """Return the timestamp of `value`, which is in UTC if it names no zone."""
    return int((value if value.tzinfo else value.replace(tzinfo=UTC)).timestamp())


def erlang_term(value: object) -> str:
    """Return a field value as RabbitMQ prints it in error texts: an Erlang term."""
    match value:
        case None:
            return "undefined"
        case bool():
            return str(value).lower()
        case str():
            return _binary_term(value.encode("utf-8", "surrogateescape"))
        case bytes() | bytearray():
            return _binary_term(bytes(value))
        case datetime():
            return str(_seconds(value))
        case Decimal():
            sign, digits, exponent = value.as_tuple()
            unscaled = int("".join(map(str, digits)))
            return f"{{{-int(exponent)},{-unscaled if sign else unscaled}}}"
        case list() | tuple():
            items = (f"{{{wire_type(item)},{erlang_term(item)}}}" for item in value)
            return f"[{','.join(items)}]"
        case Mapping():
            fields = (
                f"{{{erlang_term(name)},{wire_type(item)},{erlang_term(item)}}}"
                for name, item in value.items()
            )
            return f"[{','.join(fields)}]"
    return str(value)


_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\v": "\\v"}
_ESCAPES |= {"\b": "\\b", "\f": "\\f", "\x1b": "\\e"}


def _binary_term(data: bytes) -> str:
    """Return a binary as Erlang prints it: as text if all its bytes print in Latin-1."""
    if not data:
        return "<<>>"
    characters = data.decode("latin-1")
    if all(x in _ESCAPES or " " <= x <= "~" or x >= "\xa0" for x in characters):
        text = "".join(_ESCAPES.get(x, x) for x in characters)
        return f'<<"{text.encode("latin-1").decode("utf-8", "replace")}">>'
    return f"<<{','.join(map(str, data))}>>"
