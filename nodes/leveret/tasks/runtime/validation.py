"""Converts the arguments and the result of a task to the types that its annotations name.

Annotations are often loose, so by default only those count that need a conversion: see
`_needs_conversion`. Celery's option `pydantic=True` has rules of its own.
"""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any, Final
from uuid import UUID

from leveret.client import typed_values
from leveret.client.typed_values import ValidationError
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.support.introspection import signature_of

_SERIALIZED_WITH_TYPE: Final = (date, time, UUID, Decimal)
"""The classes that the serializers restore without an annotation, except in dictionary keys."""


class TypeConverter:
    """Converts plain data for one function's parameters and return value.

    strict: check every annotation, even `int`.
    """

    def __init__(self, function: Callable[..., Any], *, strict: bool = False) -> None:
        self._is_strict = strict
        self._converters: dict[str, typed_values.Converter] = {}
        for name, annotation in typed_values.annotations_of(function).items():
            with suppress(Exception):  # an annotation may be any object
                if strict or _needs_conversion(annotation):
                    self._converters[name] = _converter(annotation, strict=strict)
        self._result_converter = self._converters.pop("return", None)
        self.converts_arguments = bool(self._converters)
        parameters = signature_of(function).parameters if self._converters else {}
        names = {one.kind: name for name, one in parameters.items()}
        self._var_positional = names.get(inspect.Parameter.VAR_POSITIONAL, "")
        self._var_keyword = names.get(inspect.Parameter.VAR_KEYWORD, "")
        self._names = parameters.keys()
        self._positional = [n for n, one in parameters.items() if one.kind < one.VAR_POSITIONAL]

    def arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the converted arguments.

        Raises:
            ValidationError: an argument doesn't fit its annotation.
        """
        if not self.converts_arguments:
            return args, kwargs
        names = self._positional + [self._var_positional] * len(args)
        return tuple(map(self._convert, names, args)), {
            name: self._convert(name if name in self._names else self._var_keyword, value)
            for name, value in kwargs.items()
        }

    def result(self, value: object) -> Any:
        """Return the converted result. One that doesn't fit stays as it is, so it isn't lost."""
        if self._result_converter is not None:
            with suppress(ValidationError):
                return self._result_converter(value)
        return value

    def _convert(self, name: str, value: object) -> object:
        convert = self._converters.get(name)
        if convert is None:
            return value
        try:
            return convert(value)
        except ValidationError as error:
            if self._is_strict or (value is not None and _is_plain(value)):
                raise error.inside(name) from None
            return value  # None, a test's mock, or an object from pickle


@functools.lru_cache(maxsize=1024)
def _converter_for(function: Callable[..., Any]) -> TypeConverter:
    return TypeConverter(function)


def convert_arguments(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Convert the arguments for any function. See `TypeConverter.arguments`."""
    return _converter_for(function).arguments(args, kwargs)


def convert_result(function: Callable[..., Any], value: object) -> Any:
    """Convert the result of any function. See `TypeConverter.result`."""
    return _converter_for(function).result(value)


def _converter(annotation: object, *, strict: bool) -> typed_values.Converter:
    convert = typed_values.converter(annotation)
    if strict or timedelta not in typed_values.classes_in(annotation):
        return convert
    # Celery can't send a timedelta, so its programs pass the seconds.
    return lambda value: value if isinstance(value, int | float) else convert(value)


def _needs_conversion(annotation: object) -> bool:
    """Return whether the values of this annotation lose their type when they are serialized."""
    return _has_typed_keys(annotation) or any(
        typed_values.is_typed_class(kind)
        and not issubclass(kind, _SERIALIZED_WITH_TYPE)
        and not hasattr(kind, "__json__")  # it has a format of its own
        for kind in typed_values.classes_in(annotation)
    )


def _has_typed_keys(annotation: object) -> bool:
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    is_mapping = isinstance(origin, type) and issubclass(origin, Mapping)
    return (is_mapping and any(map(typed_values.is_typed, parts[:1]))) or any(
        map(_has_typed_keys, parts)
    )


def _is_plain(value: object) -> bool:
    """Return whether a value has only the types that JSON or MessagePack produce."""
    if isinstance(value, dict):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return isinstance(value, (str, int, float, bytes, NoneType, *_SERIALIZED_WITH_TYPE))


def with_pydantic_validation(
    function: Callable[..., Any], options: Mapping[str, Any], current_task: Callable[[], Any]
) -> Callable[..., Any]:
    """Wrap `function` to validate its model arguments and to dump a returned model.

    options: `pydantic_strict`, `pydantic_context` and `pydantic_dump_kwargs` of the task.

    Raises:
        ImproperlyConfigured: pydantic is not installed.
    """
    try:
        from pydantic import BaseModel  # noqa: PLC0415 - optional
    except ImportError:
        raise ImproperlyConfigured(
            "tasks with pydantic=True need the package pydantic: pip install pydantic"
        ) from None
    signature = signature_of(function)
    dump_options = {"mode": "json", **(options.get("pydantic_dump_kwargs") or {})}

    @functools.cache
    def models() -> dict[str, tuple[type[BaseModel], bool]]:
        """Return (model, is optional) for each model parameter, and for "return".

        This runs on the first call, when all names in the annotations are defined.
        """
        hints = typed_values.annotations_of(function)
        found = {name: _unwrap_optional(hint) for name, hint in hints.items()}
        return {
            name: (model_class, may_be_none)
            for name, (model_class, may_be_none) in found.items()
            if inspect.isclass(model_class) and issubclass(model_class, BaseModel)
        }

    def validate_arguments(args: Any, kwargs: Any) -> inspect.BoundArguments:
        task = current_task()
        context = {
            **(options.get("pydantic_context") or {}),
            "celery_app": task and task.app,
            "celery_task_name": task and task.name,
        }
        bound = signature.bind(*args, **kwargs)
        for name in models().keys() & bound.arguments.keys():
            value, (model, may_be_none) = bound.arguments[name], models()[name]
            if value is not None or not may_be_none:
                bound.arguments[name] = model.model_validate(
                    value, strict=bool(options.get("pydantic_strict")), context=context
                )
        return bound

    def dump(value: Any) -> Any:
        model_class, _ = models().get("return", (None, False))
        return (
            value.model_dump(**dump_options)
            if model_class and isinstance(value, model_class)
            else value
        )

    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def run_async(*args: Any, **kwargs: Any) -> Any:
            bound = validate_arguments(args, kwargs)
            return dump(await function(*bound.args, **bound.kwargs))

        return run_async

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        bound = validate_arguments(args, kwargs)
        return dump(function(*bound.args, **bound.kwargs))

    return run


def _unwrap_optional(hint: Any) -> tuple[Any, bool]:
    """Return (X, True) for `X | None`, and (hint, False) for any other annotation."""
    if typing.get_origin(hint) is typing.Annotated:
        return _unwrap_optional(typing.get_args(hint)[0])
    others = [one for one in typing.get_args(hint) if one is not NoneType]
    if len(others) == 1 and NoneType in typing.get_args(hint):
        return _unwrap_optional(others[0])[0], True
    return hint, False
