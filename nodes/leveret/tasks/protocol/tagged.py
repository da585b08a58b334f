"""Plain data that remembers the type tags with which it has arrived.

A worker often passes a value on without knowing its class: in a retry, to the next task of a chain,
or to a chord's body. So decoded data keeps its tags until `untag` gives it to the user's code.
What needs no annotation, such as a tuple or a set, is rebuilt at once if the tags are exact.
"""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any, Final
from uuid import UUID

from leveret.client.type_tags import (
    LEAVES,
    NUMBER_KEYS,
    SEQUENCES,
    Tag,
    container_tag,
    describe,
    is_builtin,
)
from leveret.client.typed_values import convert

from .enum_paths import find_member, has_path, require_member
from .time_zones import has_zone, restore_zone

SERIALIZED_WITH_TYPE: Final = (date, time, UUID, Decimal)
"""The classes that the serializers restore without an annotation, except in dictionary keys."""


class Tagged:
    """Decoded data that stands for a typed value."""

    tag: Tag


class _Dict(Tagged, dict[Any, Any]): ...


class _List(Tagged, list[Any]): ...


class _Str(Tagged, str): ...  # noqa: SLOT000 - it needs the attribute


class _Int(Tagged, int): ...


class _Float(Tagged, float): ...


_TAGGED_CLASSES: Final = {dict: _Dict, list: _List, str: _Str, int: _Int, float: _Float}
_CONTAINERS: Final = {dict, *SEQUENCES.values()}
SIGNATURE_KEYS: Final = {"task", "args", "kwargs", "options"}
_PLAIN_CLASSES: Final = {tagged: plain for plain, tagged in _TAGGED_CLASSES.items()}


def has_typed_parts(tag: Tag | None) -> bool:
    """Return whether a container's tag says more than that some keys are numbers."""
    return tag is not None and any(part and part.kind not in NUMBER_KEYS for part in tag.parts)


def attach(data: Any, tag: Tag | None) -> Any:
    """Return decoded data that remembers `tag`."""
    if tag is None or type(data) not in _TAGGED_CLASSES:
        return data
    if type(data) not in _CONTAINERS and (tag.kind == "dict" or tag.kind in SEQUENCES):
        return data  # it shares the tag of the containers beside it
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


def rebuild(data: Any, tag: Tag | None) -> Any:
    """Like `attach`, for exact tags: only models, structs and dataclasses stay plain data."""
    if tag is None:
        return data
    if type(data) is list and tag.kind in SEQUENCES:
        items = list(map(rebuild, data, tag.items(len(data)))) if tag.parts else data
        with suppress(TypeError):  # the items of a set are still dictionaries
            if len(sequence := SEQUENCES[tag.kind](items)) == len(items):
                return sequence
    elif type(data) is dict and tag.kind == "dict":
        tags = iter(tag.items(2 * len(data)))
        return {
            _rebuild_key(key, next(tags)): rebuild(item, next(tags)) for key, item in data.items()
        }
    elif type(data) is list and tag.kind == "range":
        step = data[1] - data[0] if len(data) > 1 else 1
        return range(data[0], data[0] + step * len(data), step) if data else range(0)
    elif tag.kind in LEAVES:
        return None if data is None else _rebuild_leaf(data, tag)
    elif has_path(tag) and (member := find_member(data, tag)) is not None:
        return member
    return attach(data, tag)


def _rebuild_leaf(data: object, tag: Tag) -> object:
    if has_zone(tag):
        return restore_zone(convert(data, datetime), tag)
    return convert(data, LEAVES[tag.kind])


def _rebuild_key(key: Any, tag: Tag | None) -> Any:
    """Rebuild a key, which JSON has turned into text."""
    if tag is None or (type(key) is not str and tag.kind in {"constant", *NUMBER_KEYS}):
        return key
    if tag.kind in NUMBER_KEYS:
        return NUMBER_KEYS[tag.kind](key)
    return json.loads(key) if tag.kind == "constant" else rebuild(key, tag)


def untag(value: Any) -> tuple[Any, Tag | None]:
    """Return a value without the tags that it has arrived with, and their combined tag."""
    if is_builtin(value) or (tag := _received_tag(value)) is None:
        return value, None
    return _without_tags(value, needs_members=False), tag


def unconverted(value: Any) -> Any:
    """Return a value without its tags, for code that has no annotation to convert it by.

    Raises:
        ValueChanged: it would have an enum's value in place of the member.
    """
    if is_builtin(value) or _received_tag(value) is None:
        return value
    return _without_tags(value, needs_members=True)


def _received_tag(value: object) -> Tag | None:
    if isinstance(value, Tagged):
        return value.tag
    if isinstance(value, Enum) and not isinstance(value, str | int):  # `rebuild` has found it
        return describe(value)
    tag = container_tag(value, _received_tag) if type(value) in _CONTAINERS else None
    return tag if has_typed_parts(tag) else None


def _without_tags(value: Any, *, needs_members: bool) -> Any:
    kind = _PLAIN_CLASSES.get(type(value), type(value))
    if needs_members and isinstance(value, Tagged) and has_path(value.tag):
        return require_member(kind(value), value.tag)
    if kind not in _CONTAINERS:
        return kind(value) if isinstance(value, Tagged) else value
    strip = partial(_without_tags, needs_members=needs_members)
    if kind is not dict:
        return kind(map(strip, value))
    if value.keys() >= SIGNATURE_KEYS:  # its arguments are for another task
        return dict(value)
    return {strip(key): strip(item) for key, item in value.items()}
