"""Aliases for parameters that Celery and earlier Leveret releases name differently."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


def keyword_aliases(**aliases: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Let a function take keyword arguments by other names.

    Examples:
        >>> @keyword_aliases(it="values")
        ... def total(values):
        ...     return sum(values)
        >>> total(it=[1, 2]), total(values=[1, 2])
        (3, 3)
    """

    def decorate(function: Callable[..., R]) -> Callable[..., R]:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> R:
            return function(*args, **{aliases.get(name, name): one for name, one in kwargs.items()})

        vars(call)["aliases"] = aliases
        return call

    return decorate
