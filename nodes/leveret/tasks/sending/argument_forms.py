"""Finds what tells arguments apart whose JSON is the same, such as `(1, 2)` and `[1, 2]`.

Unlike a type tag, this depends neither on modules nor on the order of dictionaries and sets.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from enum import Enum
from typing import Any

from leveret.client.type_tags import PLAIN_TYPES, fields_of
from leveret.tasks.protocol.time_zones import zone_name
from leveret.tasks.transport.unique_keys import key_text


def forms_in(task: str, value: Any, path: tuple[object, ...] = ()) -> Iterator[str]:
    """Yield the place and the form of each part that JSON would change. Plain data has none."""
    if form := _form_of(value):
        yield key_text(task, [path, form])
    kind: type = type(value)
    parts: Iterable[tuple[object, object]] = ()
    if (fields := fields_of(kind)) is not None:
        parts = ((name, getattr(value, name, None)) for name in fields)
    elif isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, list | tuple):
        parts = enumerate(value)
    elif isinstance(value, set | frozenset):
        parts = ((item, item) for item in value)
    for key, part in parts:
        if type(part) not in PLAIN_TYPES:
            yield from forms_in(task, part, (*path, key))


def _form_of(value: object) -> str | None:
    """Return the same form for values that arrive equal, such as a tuple and a named tuple."""
    if isinstance(value, dict):
        return None if all(isinstance(key, str) for key in value) else "keys"
    if isinstance(value, set | frozenset):
        return "set"
    if isinstance(value, datetime):
        return zone_name(value)
    if isinstance(value, Enum) and not isinstance(value, str | int | float):
        return f"enum {type(value).__name__}"
    return next((one.__name__ for one in (tuple, range, timedelta) if isinstance(value, one)), None)
