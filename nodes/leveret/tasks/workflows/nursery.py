"""Steps side by side, as in a nursery of trio."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Self

from outcome import Error, Outcome

from .errors import Cancelled
from .scheduler import CANCELLED, Branch, Join, Scheduler, wait


class Nursery:
    """Branches of a run. Its block waits for all of them. If one fails, it cancels the others."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._join = Join()
        self._errors: list[Exception] = []
        self._count = 0
        self._is_closed = False
        self._interrupts = False
        """Whether the code in the block is being cancelled, because a branch has failed."""

    def start_soon(self, function: Callable[..., Awaitable[Any]], /, *args: Any) -> None:
        """Begin a branch: an `async def`, most often `flow.call`."""
        if self._is_closed:
            raise RuntimeError("this nursery is closed: use it only inside its `async with` block")
        coroutine = function(*args) if inspect.iscoroutinefunction(function) else None
        if coroutine is None:
            raise TypeError(
                f"start_soon() needs an async function, but got {function!r}. Run anything else "
                "through flow.call, as in start_soon(flow.call, my_task)"
            )
        self._count += 1
        branch = Branch(f"{self._place}.{self._count}", coroutine, self._ended)
        self._join.branches[branch] = None
        self._scheduler.start(branch)
        if self._errors or self._join.is_cancelled:
            self._scheduler.cancel_branch(branch)

    async def __aenter__(self) -> Self:
        self._parent, self._place = self._scheduler.branch, self._scheduler.next_place()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._interrupts:
            self._parent.is_to_cancel = False  # the block has ended anyway
        if isinstance(error, Exception):
            self._fail(error)
        elif error is not None:
            return  # the coroutine is closed, and nobody waits any more
        if self._join.branches:
            await wait(self._join)
        self._is_closed = True
        failures = [one for one in self._errors if not isinstance(one, Cancelled)]
        if failures:
            raise ExceptionGroup("one or more concurrent steps of the workflow failed", failures)
        if self._errors or self._join.is_cancelled:
            raise Cancelled(CANCELLED)

    def _ended(self, branch: Branch, outcome: Outcome[Any]) -> None:
        del self._join.branches[branch]
        if isinstance(outcome, Error):
            assert isinstance(outcome.error, Exception)
            self._fail(outcome.error)
        if not self._join.branches and self._parent.waits is self._join:
            self._scheduler.joined(self._parent)

    def _fail(self, error: Exception) -> None:
        is_first = not self._errors
        self._errors.append(error)
        if is_first:
            for branch in list(self._join.branches):
                self._scheduler.cancel_branch(branch)
            if self._parent.waits is not self._join and self._parent is not self._scheduler.current:
                self._interrupts = not self._parent.is_to_cancel
                self._scheduler.interrupt(self._parent)
