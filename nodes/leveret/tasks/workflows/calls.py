"""Copies a step's arguments, and derives the name and the digest that a replay compares."""

from __future__ import annotations

import dataclasses
import inspect
import json
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from pathlib import PurePath
from types import CodeType, FunctionType
from typing import Any, Final
from uuid import UUID

from leveret.tasks.runtime.validation import convert_arguments

_ATOMS: Final = frozenset({str, int, float, bool, type(None)})
_PRINTABLE_TYPES: Final = (
    str,
    int,
    float,
    bytes,
    bytearray,
    date,
    time,
    timedelta,
    Decimal,
    UUID,
    PurePath,
    range,
)
_LOCALS: Final = ".<locals>."


def snapshot(function: object, args: Any, kwargs: Mapping[str, Any]) -> partial[Any]:
    """Return a call with copies of the arguments, including those of a `partial`.

    Raises:
        TypeError: `function` can't be called.
    """
    if not callable(function):
        raise TypeError(f"flow.call takes a function, a task or a workflow, not {function!r}")
    while isinstance(function, partial):
        args = (*function.args, *args)
        kwargs = {**function.keywords, **kwargs}
        function = function.func
    return partial(
        function, *map(copied, args), **{name: copied(one) for name, one in kwargs.items()}
    )


def copied(value: Any) -> Any:
    """Return a deep copy. Parts that can't be copied, such as connections, are shared."""
    if type(value) in _ATOMS or callable(value) or isinstance(value, BaseException):
        return value
    try:
        return deepcopy(value)
    except RecursionError:
        return value
    except Exception:  # noqa: BLE001 - an object may refuse in any way
        if type(value) in {list, tuple}:
            return type(value)(map(copied, value))
        return {key: copied(one) for key, one in value.items()} if type(value) is dict else value


def with_typed_arguments(call: partial[Any]) -> partial[Any]:
    """Convert plain arguments to the types with which a function's parameters are annotated."""
    if not inspect.isroutine(call.func):
        return call
    args, kwargs = convert_arguments(call.func, call.args, call.keywords)
    return partial(call.func, *args, **kwargs)


def accepts_arguments(call: partial[Any]) -> bool:
    """Return False if the arguments don't fit the function's parameters, so it can't begin."""
    if not inspect.isfunction(call.func) and not inspect.ismethod(call.func):
        return True
    try:
        inspect.signature(call.func, follow_wrapped=False).bind(*call.args, **call.keywords)
    except (TypeError, ValueError):
        return False
    return True


def short_name(function: Callable[..., object]) -> str:
    """Return the name under which a function's step is shown."""
    return getattr(function, "__name__", type(function).__name__)


def qualified_name(function: Callable[..., object], workflow: Callable[..., object]) -> str:
    """Return a function's name with its class and module, relative to the workflow's function.

    So a file can be renamed, and can be run as `__main__`.
    """
    named: Any = function if hasattr(function, "__qualname__") else type(function)
    name = named.__qualname__
    if inspect.ismethod(function):  # subclasses may share the method
        owner = function.__self__
        named = owner if isinstance(owner, type) else type(owner)
        name = f"{named.__qualname__}.{short_name(function)}"
    elif (code := _lambda_code(function)) is not None:
        name += f"({', '.join(sorted(_names_in(code) - {*code.co_varnames}))})"
    module = getattr(named, "__module__", None)
    if module and module != workflow.__module__:
        return f"{_public_module(module)}.{name}"
    scopes = name.split(_LOCALS)
    own_scopes = workflow.__qualname__.split(_LOCALS)
    while len(scopes) > 1 and own_scopes and scopes[0] == own_scopes.pop(0):
        del scopes[0]
    return ".".join(scopes)


def _public_module(module: str) -> str:
    """Drop the private submodules of a library, because they change between its versions."""
    return module.partition("._")[0]


def _lambda_code(function: object) -> CodeType | None:
    is_lambda = isinstance(function, FunctionType) and function.__name__ == "<lambda>"
    return function.__code__ if is_lambda else None  # type: ignore[attr-defined]


def _names_in(code: CodeType) -> set[str]:
    inner = (_names_in(one) for one in code.co_consts if isinstance(one, CodeType))
    return {*code.co_names, *code.co_freevars}.union(*inner)


def digest(arguments: str) -> str:
    """Return a digest of an `arguments_text` that is the same in each process."""
    return blake2b(arguments.encode(), digest_size=8).hexdigest()


def arguments_text(call: partial[Any]) -> str:
    """Return the data in a call's arguments as JSON, or "" if it can't be read."""
    arguments: list[object] = [call.args, call.keywords]
    if isinstance(call.func, FunctionType) and _lambda_code(call.func) is not None:
        arguments.append(call.func.__defaults__)
        for cell in call.func.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                arguments.append(cell.cell_contents)
    try:
        return json.dumps(_comparable(arguments))
    except Exception:  # noqa: BLE001 - a cycle, or a property of the user's class that raises
        return ""


def _comparable(value: Any) -> object:
    """Return a value as JSON data. Of an object that isn't data, only its class counts."""
    if type(value) in _ATOMS:
        return value
    if isinstance(value, Enum):
        return _comparable(value.value)
    if isinstance(value, list | tuple | deque):
        return [_comparable(one) for one in value]
    if isinstance(value, set | frozenset):
        return sorted(map(_comparable, value), key=repr)
    if isinstance(value, _PRINTABLE_TYPES):
        return str(value)
    fields = value if isinstance(value, dict) else _fields_of(value)
    if fields is None:
        return type(value).__name__
    return dict(sorted((str(_comparable(key)), _comparable(one)) for key, one in fields.items()))


def _fields_of(value: object) -> dict[str, object] | None:
    """Return the fields of a dataclass, a pydantic model, a struct or an attrs class."""
    kind: Any = type(value)
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    else:
        names = (
            getattr(kind, "model_fields", None)
            or getattr(kind, "__struct_fields__", None)
            or [field.name for field in getattr(kind, "__attrs_attrs__", ())]
        )
    return {name: getattr(value, name, None) for name in names} or None
