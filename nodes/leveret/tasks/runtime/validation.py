"""Pydantic models as task arguments and results: `@app.task(pydantic=True)`.

Callers pass plain values, as in `task.delay(order.model_dump(mode="json"))`, and get plain values
back.
"""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import Callable, Mapping
from types import NoneType
from typing import Any

from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.support.introspection import signature_of

from .current import current_task


def with_pydantic_validation(
    function: Callable[..., Any], options: Mapping[str, Any]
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
        try:
            hints = typing.get_type_hints(function)
        except (NameError, AttributeError, TypeError):
            hints = {name: one.annotation for name, one in signature.parameters.items()}
            hints["return"] = signature.return_annotation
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
    others = [one for one in typing.get_args(hint) if one is not NoneType]
    if len(others) == 1 and NoneType in typing.get_args(hint):
        return others[0], True
    return hint, False
