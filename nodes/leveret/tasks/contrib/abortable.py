"""Tasks that look from time to time whether they are still wanted.

@app.task(bind=True, base=AbortableTask)
def count(self):
    for number in range(1_000_000):
        if self.is_aborted():
            return number

count.delay().abort()
"""

from __future__ import annotations

from typing import Any, Final, ParamSpec, TypeVar

from leveret.tasks.result import AsyncResult
from leveret.tasks.task import Task

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

ABORTED: Final = "ABORTED"


class AbortableAsyncResult(AsyncResult[T]):
    """The result of a task that can be asked to end."""

    def is_aborted(self) -> bool:
        """Whether somebody has called `abort`."""
        return any(state == ABORTED for state, _ in self.history)

    def abort(self) -> None:
        """Ask the task to end; it does when it looks.

        Raises:
            ImproperlyConfigured: there are no results, by which the task would hear of it.
        """
        self.app.keep_result(self.id, None, ABORTED)


class AbortableTask(Task[P, R, T]):
    """The base class of such tasks."""

    def AsyncResult(self, task_id: str) -> AbortableAsyncResult[T]:  # noqa: N802 - Celery's name
        """Return the result of one of its calls."""
        return AbortableAsyncResult(task_id, app=self.app)

    def apply_async(self, *args: Any, **options: Any) -> Any:
        """Do as `Task.apply_async`; the result can be aborted."""
        made = super().apply_async(*args, **options)
        return self.AsyncResult(made.id) if type(made) is self.app.AsyncResult else made

    def is_aborted(self, *, task_id: str | None = None) -> bool:
        """Whether the call that runs is wanted no more. This asks the broker."""
        return self.AsyncResult(task_id or self.request.id).is_aborted()
