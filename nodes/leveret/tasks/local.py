"""Objects that stand for others, as programs import them from `celery.local`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any

from .current import Current


class Proxy(Current):
    """Stands for what a function returns, which it calls for each use.

    Examples:
        >>> Proxy(str.upper, ("hare",)).lower()
        'hare'
    """

    def __init__(
        self,
        local: Callable[..., Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(partial(local, *(args or ()), **(kwargs or {})))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._find()(*args, **kwargs)


class PromiseProxy(Proxy):
    """Stands for what a function returns, which it calls once, at the first use."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        object.__setattr__(self, "_find", cache(self._find))
