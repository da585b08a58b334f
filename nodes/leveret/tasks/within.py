"""What code that a task calls may do with results: wait for others, and read the task's own one."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from . import clock
from .endpoint.replies import Meta

within_task: Final[ContextVar[bool]] = ContextVar("within_task", default=False)
"""Whether this code runs in a task of a worker, where waiting for another task can lock up."""
ends: Final[dict[str, tuple[str, Any, str | None]]] = {}
"""State, value and traceback of tasks whose hooks and signal handlers run at the moment.

The worker stores a result after these, but with Celery they find it stored.
"""


@contextmanager
def allow_join_result() -> Generator[None]:
    """Allow `get` inside a task. This deadlocks unless another worker runs the awaited task."""
    token = within_task.set(False)
    try:
        yield
    finally:
        within_task.reset(token)


def check_may_wait(*, is_forbidden: bool) -> None:
    """Refuse to wait within a task.

    Raises:
        RuntimeError: this is one, and it is forbidden there.
    """
    if is_forbidden and within_task.get():
        raise RuntimeError(
            "Never call result.get() within a task: if no worker is free to run the other task, "
            "this one waits forever. Connect the tasks with a chain or chord instead. To wait "
            "anyway, use `with allow_join_result():`"
        )


def end_of(task_id: str) -> Meta | None:
    """Return how a task ended, if its hooks or signal handlers run at the moment."""
    found = ends.get(task_id)
    if found is None:
        return None
    state, value, text = found
    now = clock.now()
    return Meta(task_id, state, value, text, date_done=now, history=[(state, now)])
