"""Tries out at the sender whether a typed value will arrive as it is."""

# ruff: noqa: ANN401 - values of any type
from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, time
from typing import Any

from .restoring import Restorer, restore
from .type_tags import (
    PLAIN_TYPES,
    Tag,
    changed_error,
    class_name,
    container_tag,
    describe,
    fields_of,
)
from .typed_values import (
    convert,
    to_plain,
)


def tag_of(value: object) -> Tag | None:
    """Return a value's tag. It notes which of the typed values in it wouldn't survive.

    Raises:
        TypeError, ValueError: a typed value can't be serialized.
    """
    kind: type = type(value)
    if kind in PLAIN_TYPES or fields_of(kind) is None:
        return container_tag(value, tag_of) or describe(value)
    tag, data = describe(value), to_plain(value)
    assert tag is not None
    try:
        restored = Restorer({class_name(one): one for one in _classes_of(value)}).restore(
            data, tag, [kind]
        )
    except Exception as error:  # noqa: BLE001 - a validator may raise anything
        try:
            convert(data, kind)
        except Exception:  # noqa: BLE001
            return tag._replace(change=str(error)[:200], is_invalid=True)
        return tag._replace(change=str(error)[:200])
    change = find_change(value, restored)
    if not change and getattr(value, "__pydantic_private__", None):
        change = _find_private_change(value, restored, lambda: restore(data, tag, kind))
    return tag._replace(change=change) if change else tag


def _classes_of(value: Any) -> Iterator[type]:
    """Yield the classes in a value, if it has a generic class that the receiver may specialize."""
    pending, is_generic = [value], False
    found: set[type] = set()
    while pending:
        one = pending.pop()
        kind: type = type(one)
        if kind in PLAIN_TYPES:
            continue
        found.add(kind)
        is_generic = is_generic or bool(getattr(kind, "__parameters__", ()))
        if isinstance(one, dict):
            pending += *one, *one.values()
        elif isinstance(one, list | tuple | set | frozenset):
            pending += one
        else:
            pending += [getattr(one, name, None) for name in fields_of(kind) or ()]
    yield from found if is_generic else ()


def refuse_changes(tag: Tag | None) -> None:
    """Raise ValueChanged if a tagged value would arrive as something else, unnoticed."""
    if tag is not None:
        if tag.change and not tag.is_invalid:
            raise changed_error(tag)
        for part in tag.parts:
            refuse_changes(part)


# Comparing values


def find_change(sent: Any, received: Any, path: str = "") -> str:
    """Return where and how `received` differs from `sent`, or "". It never shows a value."""
    kind: type = type(sent)
    where = path.lstrip(".") or "it"
    pairs: Iterable[tuple[str, object, object]]
    if kind not in PLAIN_TYPES and (fields := fields_of(kind)) is not None:
        if type(received) is not kind and kind not in _generic_origin(type(received)):
            return f"{where} becomes {type(received).__name__} instead of {kind.__name__}"
        ignored = {
            name
            for name, one in getattr(sent, "__dataclass_fields__", {}).items()
            if not one.compare
        }
        names = [one for one in (*fields, "__pydantic_extra__") if one not in ignored]
        pairs = (
            (f".{name}", getattr(sent, name, None), getattr(received, name, None)) for name in names
        )
    elif isinstance(sent, dict) and isinstance(received, dict):
        if sent.keys() != received.keys():
            return f"the keys of {where} change"
        pairs = ((f"[{key!r}]", item, received[key]) for key, item in sent.items())
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        if len(sent) != len(received):
            return f"the length of {where} changes"
        pairs = (
            (f"[{index}]", *pair) for index, pair in enumerate(zip(sent, received, strict=True))
        )
    elif _is_equal(sent, received):
        return ""
    elif hasattr(sent, "get_secret_value"):
        return f"{where} is a secret, which is masked unless a field_serializer reveals it"
    elif type(received) is kind:
        return f"{where} gets another value"
    else:
        return f"{where} becomes {type(received).__name__} instead of {kind.__name__}"
    return next(filter(None, (find_change(a, b, path + step) for step, a, b in pairs)), "")


def _generic_origin(kind: type) -> tuple[object, ...]:
    return (getattr(kind, "__pydantic_generic_metadata__", {}).get("origin"),)


def _is_equal(sent: Any, received: Any) -> bool:
    is_alike = type(sent) is type(received)
    try:
        if sent == received:
            return True
        if is_alike and isinstance(sent, datetime | time):  # `==` fails around a change of clocks
            return bool(sent.isoformat() == received.isoformat())
        is_nan = sent != sent and received != received  # noqa: PLR0124
        return is_alike and (
            is_nan or not any("__eq__" in vars(one) for one in type(sent).__mro__[:-1])
        )
    except Exception:  # noqa: BLE001 - arrays, for example, have no truth value
        return is_alike


def _find_private_change(sent: Any, received: Any, restore_again: Callable[[], Any]) -> str:
    """Compare a model's private attributes, except those that differ in each instance anyway."""
    first = received.__pydantic_private__ or {}
    for name, value in sent.__pydantic_private__.items():
        if value != first.get(name) and first.get(name) == restore_again().__pydantic_private__.get(
            name
        ):
            return f"the private attribute {name} isn't sent"
    return ""
