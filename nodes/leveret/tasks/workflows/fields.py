"""The fields of dataclasses, pydantic models, msgspec structs and attrs classes."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import FunctionType
from typing import Any, Final

import msgspec

_CONTAINERS: Final = (list, tuple, set, frozenset, dict)


def field_names(kind: Any) -> list[str]:
    """Return the names of a class's fields. Any other class has none."""
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(
        getattr(kind, "model_fields", None)
        or getattr(kind, "__struct_fields__", None)
        or [field.name for field in getattr(kind, "__attrs_attrs__", ())]
    )


@lru_cache(maxsize=1024)
def field_defaults(kind: Any) -> dict[str, object]:
    """Return the default of each field. That of a required field is the library's placeholder.

    A field is left out if its factory may have an effect, or return another value each time.
    """
    defaults = {}
    for name, default, factory in _declared_defaults(kind):
        if not callable(factory):
            defaults[name] = default
        elif _is_constant(factory):
            with suppress(Exception):  # it needs arguments
                defaults[name] = factory()
    return defaults


def _declared_defaults(kind: Any) -> Iterator[tuple[str, object, object]]:
    """Yield the name, the default and the factory of each field."""
    if dataclasses.is_dataclass(kind):
        for field in dataclasses.fields(kind):
            yield field.name, field.default, field.default_factory
    elif issubclass(kind, msgspec.Struct):
        # `msgspec.structs.fields` would fail on an annotation that it can't resolve.
        values = reversed(kind.__struct_defaults__)
        for name, value in zip(reversed(kind.__struct_fields__), values, strict=False):
            yield name, value, getattr(value, "factory", None)
    elif hasattr(kind, "model_fields"):
        for name, info in kind.model_fields.items():
            yield name, info.default, info.default_factory
    else:
        for attribute in getattr(kind, "__attrs_attrs__", ()):
            yield attribute.name, attribute.default, getattr(attribute.default, "factory", None)


def _is_constant(factory: object) -> bool:
    if isinstance(factory, FunctionType):  # such as `lambda: ["en"]`
        return not (factory.__code__.co_names or factory.__closure__)
    return isinstance(factory, type) and (
        issubclass(factory, _CONTAINERS) or bool(field_names(factory))
    )
