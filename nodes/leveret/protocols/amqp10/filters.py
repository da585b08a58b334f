"""The filters in the source of a link, which say what messages its client wants.

Filters by properties and in SQL become the consumer's *selector*. A queue's leader applies it, so
that other consumers get the remaining messages. For a stream, the consumer's own node applies it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from leveret.broker.stream_arguments import FILTER, MATCH_UNFILTERED, OFFSET

from .errors import INVALID_FIELD, RESOURCE_LIMIT, Failure
from .messages import fields_of
from .sql import SqlError, compile_sql
from .tables import put
from .values import Described, decode, encode

if TYPE_CHECKING:
    from leveret.amqp.fields import Value
    from leveret.broker.queues.seams import Selector

    from .sql import Fields

    Wants = Callable[[Fields], bool]

FIELDS_MAX: Final = 16
"""Of one filter by properties."""
_ARGUMENTS: Final = {
    "rabbitmq:stream-offset-spec": OFFSET,
    "rabbitmq:stream-filter": FILTER,
    "rabbitmq:stream-match-unfiltered": MATCH_UNFILTERED,
}
_BY_FIELDS: Final[dict[object, str]] = {
    "amqp:properties-filter": "p",
    0x173: "p",
    "amqp:application-properties-filter": "a",
    0x174: "a",
}
"""The sections whose fields are compared, by descriptor."""
_SQL: Final[tuple[object, ...]] = ("amqp:sql-filter", 0x120)
_JMS: Final[tuple[object, ...]] = ("apache.org:selector-filter:string", 0x0000468C_00000004)
_SELECTOR_KEYS: Final = ("jms-selector", "selector", "sql-filter")
"""The keys under which clients send a selector."""
_OF_EVENT_HUBS: Final = "amqp.annotation.x-opt-"
"""Azure's client always sends such a selector, to say where it wants to begin in a stream."""
SHOWN_MAX: Final = 500
"""Characters of a filter that operators see."""
FILTERS_MAX: Final = 8
"""Of one link: the leader of a queue has to apply all of them to each message."""


def take_stream_filters(
    given: Mapping[object, object], arguments: dict[str, Value]
) -> dict[object, object]:
    """Add the filters that only streams have to the consumer's `arguments`, and return them."""
    taken: dict[object, object] = {}
    for name, wanted in given.items():
        if isinstance(name, str) and name in _ARGUMENTS:
            put(
                arguments,
                _ARGUMENTS[name],
                wanted.value if isinstance(wanted, Described) else wanted,
            )
            taken[name] = wanted
    return taken


def take_selector(
    given: Mapping[object, object], now_ms: Callable[[], int], *, is_stream: bool = False
) -> tuple[dict[object, object], bytes | None]:
    """Return the filters by properties and in SQL, and their selector if there are any.

    Raises:
        Failure: there are too many filters, or one is invalid. Without it, the link would take
            messages that are meant for other consumers.
    """
    if len(given) > FILTERS_MAX:
        raise Failure(RESOURCE_LIMIT, f"a link can have at most {FILTERS_MAX} filters")
    taken: dict[object, Described] = {}
    for name, wanted in given.items():
        descriptor, value = wanted if isinstance(wanted, Described) else (None, wanted)
        if value is None or (is_stream and str(value).startswith(_OF_EVENT_HUBS)):
            continue
        try:
            if _part(descriptor, value, now_ms) is not None:
                taken[name] = Described(descriptor, value)
        except SqlError as error:
            raise _invalid(name, str(error)) from None
        if name in _SELECTOR_KEYS and name not in taken:
            raise _invalid(name, f"its descriptor must be {_JMS[0]} or {_SQL[0]}")
    if not taken:
        return {}, None
    # A queue remembers what didn't match a selector. If time matters, each link starts afresh.
    is_timed = any(isinstance(one.value, str) and "UTC" in one.value for one in taken.values())
    return {**taken}, encode([list(taken.values()), now_ms() if is_timed else None])


def compile_selector(source: bytes, now_ms: Callable[[], int]) -> Selector:
    """Return the test for stored messages that `take_selector` has described as `source`."""
    filters, *_ = decode(source)[0]
    # A node of another release may send a filter that is unknown here. It matches nothing.
    parts: list[Wants] = [_nothing]
    with suppress(SqlError):
        parts = [_part(one.descriptor, one.value, now_ms) or _nothing for one in filters]

    def wants(record: memoryview) -> bool:
        fields = fields_of(record)
        return all(part(fields) for part in parts)

    return wants


def shown_filters(taken: Mapping[object, object]) -> dict[str, str]:
    """Return the filters of a link as texts for operators."""
    return {
        str(name)[:SHOWN_MAX]: str(one.value if isinstance(one, Described) else one)[:SHOWN_MAX]
        for name, one in taken.items()
    }


def _invalid(name: object, reason: str) -> Failure:
    return Failure(INVALID_FIELD, f"the filter '{name!s:.100}' is invalid: {reason:.300}")


def _nothing(_: Fields) -> bool:
    return False


def _part(descriptor: object, value: object, now_ms: Callable[[], int]) -> Wants | None:
    """Return what one filter means; None if its descriptor is unknown.

    Raises:
        SqlError: it is invalid.
    """
    if not isinstance(descriptor, int | str):
        return None
    if descriptor in _SQL + _JMS:
        if not isinstance(value, str):
            raise SqlError("its value must be a string")
        return compile_sql(value, now_ms, is_jms=descriptor in _JMS)
    section = _BY_FIELDS.get(descriptor)
    if section is None:
        return None
    if not isinstance(value, dict) or not 0 < len(value) <= FIELDS_MAX:
        raise SqlError(f"its value must be a map with 1 to {FIELDS_MAX} fields")
    if not all(isinstance(name, str) for name in value):
        raise SqlError("the names of its fields must be strings or symbols")
    if any(isinstance(one, list | dict | Described) for one in value.values()):
        raise SqlError("the values of its fields must not be lists, maps or described values")
    wanted = {
        (section, name.replace("-", "_") if section == "p" else str(name)): one
        for name, one in value.items()
    }
    return lambda fields: all(_fits(one, fields.get(place)) for place, one in wanted.items())


def _fits(wanted: Any, found: object) -> bool:  # noqa: ANN401 - whatever AMQP has
    """Say whether a field is as wanted: equal, or a text that begins (`&p:`) or ends (`&s:`) so."""
    if wanted is None:
        return True
    if isinstance(wanted, str) and wanted.startswith("&"):
        if not isinstance(found, str):
            return False
        if wanted.startswith("&p:"):
            return found.startswith(wanted[3:])
        if wanted.startswith("&s:"):
            return found.endswith(wanted[3:])
        wanted = wanted[1:] if wanted.startswith("&&") else wanted
    return isinstance(found, bool) is isinstance(wanted, bool) and bool(found == wanted)
