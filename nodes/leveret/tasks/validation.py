"""Arguments and results that are pydantic's models: `@app.task(pydantic=True)`.

A caller passes plain values, `task.delay(order.model_dump(mode="json"))`, and gets some back.
"""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import Callable, Mapping
from types import NoneType
from typing import Any

from .current import current_task
from .exceptions import ImproperlyConfigured
from .parameters import signature_of


def validating(function: Callable[..., Any], options: Mapping[str, Any]) -> Callable[..., Any]:
    """Return a function that gets models where it is annotated with them, and gives plain values.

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
    written = {"mode": "json", **(options.get("pydantic_dump_kwargs") or {})}

    @functools.cache
    def models() -> dict[str, tuple[type[BaseModel], bool]]:
        """Of the arguments that are models, and of "return": which, and whether None may be there.

        Looked at by the first call, when all that the annotations name is defined.
        """
        try:
            hints = typing.get_type_hints(function)
        except (NameError, AttributeError, TypeError):
            hints = {name: one.annotation for name, one in signature.parameters.items()}
            hints["return"] = signature.return_annotation
        found = {name: _but_for_none(hint) for name, hint in hints.items()}
        return {
            name: (kind, may_be_none)
            for name, (kind, may_be_none) in found.items()
            if inspect.isclass(kind) and issubclass(kind, BaseModel)
        }

    def validated(args: Any, kwargs: Any) -> inspect.BoundArguments:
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

    def plain(value: Any) -> Any:
        kind, _ = models().get("return", (None, False))
        return value.model_dump(**written) if kind and isinstance(value, kind) else value

    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def run_async(*args: Any, **kwargs: Any) -> Any:
            bound = validated(args, kwargs)
            return plain(await function(*bound.args, **bound.kwargs))

        return run_async

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        bound = validated(args, kwargs)
        return plain(function(*bound.args, **bound.kwargs))

    return run


def _but_for_none(hint: Any) -> tuple[Any, bool]:
    """What an annotation allows if not None, and whether it allows that, too."""
    others = [one for one in typing.get_args(hint) if one is not NoneType]
    if len(others) == 1 and NoneType in typing.get_args(hint):
        return others[0], True
    return hint, False
