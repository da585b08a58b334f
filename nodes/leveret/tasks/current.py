"""The app and the task that code without a name for them means: `current_app`, `current_task`."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from .message import Request
from .runnable import running

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextvars import Token

    from .endpoint import Endpoint
    from .runnable import Runnable

__all__ = [
    "Current",
    "app_or_default",
    "current_app",
    "current_task",
    "disable_trace",
    "enable_trace",
    "is_current",
    "pop_current_task",
    "push_current_task",
    "running",
    "set_current",
    "set_default",
]

log = logging.getLogger(__name__)

_apps: Final[list[Endpoint]] = []
_defaults: Final[list[Callable[[], Endpoint]]] = []
_made: Final[list[Endpoint]] = []
"""The app that was made because there was none; the program's own app takes its place."""


class Current:
    """Stands for what is current when it is used: `current_app.tasks`; `current_app()` gives it."""

    def __init__(self, find: Callable[[], Any]) -> None:
        object.__setattr__(self, "_find", find)

    def __call__(self) -> Any:
        return self._find()

    _get_current_object = __call__  # packages use Celery's name

    @property  # type: ignore[misc]  # for isinstance
    def __class__(self) -> Any:
        return type(self._find())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._find(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._find(), name, value)

    def __eq__(self, other: object) -> bool:
        return bool(self._find() == (other() if type(other) is Current else other))

    def __hash__(self) -> int:
        return hash(self._find())

    def __bool__(self) -> bool:
        return self._find() is not None

    def __repr__(self) -> str:
        return repr(self._find())


def set_current(app: Endpoint) -> None:
    """Make an app the current one."""
    _apps[:] = [app]


def is_current(app: Endpoint) -> bool:
    """Whether an app is the current one."""
    return any(one is app for one in (_apps or _made)[-1:])


def set_default(make: Callable[[], Endpoint]) -> None:
    """Have an app made in this way when one is needed and there is none."""
    _defaults.append(make)


def _app() -> Endpoint:
    if not _apps and not _made:
        _made.append(_defaults[-1]())
    return (_apps or _made)[-1]


def _task() -> Runnable[..., Any, Any] | None:
    now = running.get()
    return None if now is None else now[0]


current_app: Final = Current(_app)
"""The app that was made last, or set with `set_current`; without any a new one."""
current_task: Final = Current(_task)
"""The task that runs here, false outside of one: `current_task.request.id`."""

_pushed: Final[list[Token[Any]]] = []


def push_current_task(task: Runnable[..., Any, Any]) -> None:
    """Have a task be the current one, until `pop_current_task`."""
    _pushed.append(running.set((task, Request(task=task.name, called_directly=True))))


def pop_current_task() -> None:
    """End what `push_current_task` has begun."""
    running.reset(_pushed.pop())


_traces: Final[list[bool]] = [False]


def app_or_default(app: Any = None) -> Any:
    """Return an app, or the current one for None."""
    if app is None and _traces[0]:
        log.warning(
            "app_or_default() was called without an app; falling back to the current app",
            stack_info=True,
        )
    return current_app() if app is None else app


def enable_trace() -> None:
    """Log where `app_or_default` has to take the current app."""
    _traces[0] = True


def disable_trace() -> None:
    """Undo `enable_trace`."""
    _traces[0] = False
