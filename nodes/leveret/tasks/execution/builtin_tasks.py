"""Celery's built-in tasks, which every worker has."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from .runner import call_async_task

if TYPE_CHECKING:
    from leveret.tasks.runtime.runnable import RunnableTask


def call_blocking(task: RunnableTask[..., Any, Any], *args: Any, **kwargs: Any) -> Any:
    """Call a task from a worker thread. An `async def` task runs on its event loop."""
    if not task.is_async:
        return task._bind(*args, **kwargs)()
    return trio.from_thread.run(partial(call_async_task, task, *args, **kwargs))


def _map(self: Any, task: Any, it: Iterable[Any]) -> list[Any]:
    run = self.app.tasks[task["task"]]
    args = task["args"]
    kwargs = task["kwargs"]
    return [call_blocking(run, value, *args, **kwargs) for value in it]


def _starmap(self: Any, task: Any, it: Iterable[Sequence[Any]]) -> list[Any]:
    run = self.app.tasks[task["task"]]
    args = task["args"]
    kwargs = task["kwargs"]
    return [call_blocking(run, *values, *args, **kwargs) for values in it]


def _accumulate(_self: Any, *args: Any, index: int | None = None) -> Any:
    return list(args) if index is None else args[index]


def _backend_cleanup(self: Any) -> None:
    self.app.backend.cleanup()


BUILTIN_TASKS: Final[dict[str, Callable[..., Any]]] = {
    "celery.map": _map,
    "celery.starmap": _starmap,
    "celery.accumulate": _accumulate,
    "celery.backend_cleanup": _backend_cleanup,
}
