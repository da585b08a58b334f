"""The call that a task believes to be in: what tests of programs give it by hand."""

from __future__ import annotations

from contextvars import Token
from dataclasses import fields
from typing import Any, Final

from .message import Request
from .runnable import Runnable, running

_FIELDS: Final = frozenset(one.name for one in fields(Request))


class Context(Request):
    """A call with any attributes; those that no call has are its headers.

    Examples:
        >>> call = Context(id="1", customer="hare")
        >>> call.id, call.customer, call.get("colour", "brown")
        ('1', 'hare', 'brown')
    """

    def __init__(self, *told: Any, **values: Any) -> None:
        values = {**dict(*told), **values}
        super().__init__(**{name: values.pop(name) for name in _FIELDS & values.keys()})
        self.headers = {**values, **(self.headers or {})}


class RequestStack:
    """The calls that a task was given by hand; the last one is its `request`."""

    def __init__(self, task: Runnable[..., Any, Any]) -> None:
        self._task = task
        self._tokens: list[Token[Any]] = []

    def push(self, request: Request) -> None:
        """Have the task be in that call."""
        self._tokens.append(running.set((self._task, request)))

    def pop(self) -> None:
        """Have it be in the call before."""
        running.reset(self._tokens.pop())

    @property
    def top(self) -> Request | None:
        """The call that it is in."""
        now = running.get()
        return now[1] if now is not None and now[0] is self._task else None
