"""Concurrent workflow steps, modelled on trio's nurseries."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Self

from outcome import Error, Outcome

from .errors import Cancelled
from .scheduler import CANCELLED_MESSAGE, Branch, BranchScheduler, NurseryJoin, suspend_branch


class Nursery:
    """Runs concurrent branches of a workflow, and waits for all of them.

    If one branch fails, the others are cancelled.
    """

    def __init__(self, scheduler: BranchScheduler) -> None:
        self._scheduler = scheduler
        self._join = NurseryJoin()
        self._errors: list[Exception] = []
        self._branch_count = 0
        self._is_closed = False
        self._is_cancelling_block = False
        """Whether the code in the block is being cancelled, because a branch has failed."""

    def start_soon(self, function: Callable[..., Awaitable[Any]], /, *args: Any) -> None:
        """Start `function(*args)` as a concurrent branch.

        `function` must be an `async def`, and is usually `flow.call`.
        """
        if self._is_closed:
            raise RuntimeError("this nursery is closed: use it only inside its `async with` block")
        coroutine = function(*args) if inspect.iscoroutinefunction(function) else None
        if coroutine is None:
            raise TypeError(
                f"start_soon() needs an async function, but got {function!r}. Run anything else "
                "through flow.call, as in start_soon(flow.call, my_task)"
            )
        self._branch_count += 1
        branch = Branch(f"{self._step_id}.{self._branch_count}", coroutine, self._on_branch_done)
        self._join.branches[branch] = None
        self._scheduler.start_branch(branch)
        if self._errors or self._join.is_cancelled:
            self._scheduler.cancel_branch(branch)

    async def __aenter__(self) -> Self:
        self._parent, self._step_id = self._scheduler.running_branch, self._scheduler.next_step_id()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._is_cancelling_block:
            self._parent.is_cancel_pending = False  # the block has ended anyway
        if isinstance(error, Exception):
            self._record_failure(error)
        elif error is not None:
            return  # the coroutine is closed, and nobody waits any more
        if self._join.branches:
            await suspend_branch(self._join)
        self._is_closed = True
        failures = [one for one in self._errors if not isinstance(one, Cancelled)]
        if failures:
            raise ExceptionGroup("one or more concurrent steps of the workflow failed", failures)
        if self._errors or self._join.is_cancelled:
            raise Cancelled(CANCELLED_MESSAGE)

    def _on_branch_done(self, branch: Branch, outcome: Outcome[Any]) -> None:
        del self._join.branches[branch]
        if isinstance(outcome, Error):
            assert isinstance(outcome.error, Exception)
            self._record_failure(outcome.error)
        if not self._join.branches and self._parent.waiting_for is self._join:
            self._scheduler.resume_after_join(self._parent)

    def _record_failure(self, error: Exception) -> None:
        is_first = not self._errors
        self._errors.append(error)
        if is_first:
            for branch in list(self._join.branches):
                self._scheduler.cancel_branch(branch)
            if (
                self._parent.waiting_for is not self._join
                and self._parent is not self._scheduler.current_branch
            ):
                self._is_cancelling_block = not self._parent.is_cancel_pending
                self._scheduler.interrupt(self._parent)
