"""Plain data that remembers the type tags with which it has arrived.

A worker often passes a value on without knowing its class: in a retry, to the next task of a chain,
or to a chord's body. So decoded data keeps its tags until `untag` gives it to the user's code.
"""

from __future__ import annotations

from datetime import date, time
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from leveret.client.round_trips import tag_of
from leveret.client.type_tags import PLAIN_TYPES, Tag, container_tag, is_builtin
from leveret.client.typed_values import is_typed_class

SERIALIZED_WITH_TYPE: Final = (date, time, UUID, Decimal)
"""The classes that the serializers restore without an annotation, except in dictionary keys."""


class _Tagged:
    tag: Tag


class _Dict(_Tagged, dict[Any, Any]): ...


class _List(_Tagged, list[Any]): ...


class _Str(_Tagged, str): ...  # noqa: SLOT000 - it needs the attribute


class _Int(_Tagged, int): ...


class _Float(_Tagged, float): ...


_TAGGED_CLASSES: Final = {dict: _Dict, list: _List, str: _Str, int: _Int, float: _Float}
_SIGNATURE_KEYS: Final = {"task", "args", "kwargs", "options"}
_PLAIN_CLASSES: Final = {tagged: plain for plain, tagged in _TAGGED_CLASSES.items()}


def tag_to_send(value: object, own_formats: tuple[type, ...] = ()) -> Tag | None:
    """Return the tag of the typed values and the tagged data in `value`, or None if it has none.

    own_formats: the classes that aren't serialized as typed values.
    """

    def describe(one: Any) -> Tag | None:
        if type(one) in PLAIN_TYPES or isinstance(one, (*SERIALIZED_WITH_TYPE, *own_formats)):
            return None
        if isinstance(one, _Tagged):
            return one.tag
        if is_typed_class(type(one)):
            return None if hasattr(one, "__json__") else tag_of(one)
        tag = container_tag(one, describe)
        if isinstance(one, dict) and any(isinstance(key, SERIALIZED_WITH_TYPE) for key in one):
            keys = {id(key) for key in one}
            return container_tag(one, lambda it: tag_of(it) if id(it) in keys else describe(it))
        return tag if tag is not None and any(map(_is_typed, tag.parts)) else None

    return describe(value)


def _is_typed(tag: Tag | None) -> bool:
    return tag is not None and tag.kind not in {"int", "float"}


def attach(data: Any, tag: Tag | None) -> Any:
    """Return decoded data that remembers `tag`."""
    if tag is None or type(data) not in _TAGGED_CLASSES:
        return data
    needs_own_tag = True
    if tag.kind == "dict" and isinstance(data, dict):
        tags = tag.items(2 * len(data))
        key_tags = tags[::2]
        value_tags = tags[1::2]
        data = {key: attach(data[key], one) for key, one in zip(data, value_tags, strict=True)}
        needs_own_tag = any(key_tags)
    elif tag.kind in {"list", "tuple"} and isinstance(data, list):
        data = list(map(attach, data, tag.items(len(data))))
        needs_own_tag = tag.kind != "list"
    if needs_own_tag:
        data = _TAGGED_CLASSES[type(data)](data)
        data.tag = tag
    return data


def untag(value: Any) -> tuple[Any, Tag | None]:
    """Return a value without the tags that it has arrived with, and their combined tag."""
    if is_builtin(value) or (tag := _received_tag(value)) is None:
        return value, None
    return _without_tags(value), tag


def _received_tag(value: object) -> Tag | None:
    if isinstance(value, _Tagged):
        return value.tag
    tag = container_tag(value, _received_tag) if type(value) in {dict, list, tuple} else None
    return tag if tag is not None and any(map(_is_typed, tag.parts)) else None


def _without_tags(value: Any) -> Any:
    kind = _PLAIN_CLASSES.get(type(value), type(value))
    if kind is dict:
        if value.keys() >= _SIGNATURE_KEYS:  # its arguments are for another task
            return dict(value)
        return {key: _without_tags(item) for key, item in value.items()}
    if kind is list or kind is tuple:
        return kind(map(_without_tags, value))
    return kind(value) if isinstance(value, _Tagged) else value
