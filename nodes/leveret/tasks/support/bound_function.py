"""The `__wrapped__` of a bound task in Celery mode."""

from __future__ import annotations

from types import MethodType
from typing import Any

from .introspection import signature_of


class BoundFunction:
    """A method, as in Celery. Programs for 1.2.0 and earlier pass it the task, or a mock of it."""

    def __init__(self, method: MethodType) -> None:
        self._method = method

    def __getattribute__(self, name: str) -> Any:
        # This includes `__class__`, so that `inspect` sees a method.
        return getattr(object.__getattribute__(self, "_method"), name)

    def __eq__(self, other: object) -> bool:
        return MethodType(self.__func__, self.__self__) == other

    def __hash__(self) -> int:
        return hash(MethodType(self.__func__, self.__self__))

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        function = self.__func__
        task = self.__self__

        def fits(*positional: object) -> bool:
            try:
                signature_of(function).bind(*positional, **kwargs)
            except TypeError:
                return False
            return True

        starts_with_task = args and args[0] is task
        if fits(*args) and (starts_with_task or not fits(task, *args)):
            return function(*args, **kwargs)
        return function(task, *args, **kwargs)
