"""Limits the wait for reading cached ends again, in case an operator has retried their calls.

That is rare, and the cache has an answer. So a call asks once, for all its results, and waits only
briefly. While a request that a caller has given up is unanswered, nobody asks or waits.
"""

from __future__ import annotations

import builtins
import os
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from leveret.tasks.exceptions import OperationalError

from . import deadlines
from .async_bridge import await_future_with_timeout

_NO_ANSWER: Final = builtins.TimeoutError, OperationalError
_current_call: Final[ContextVar[_Call | None]] = ContextVar("leveret_results_call", default=None)


class _Call:
    """A call that reads several results."""

    def __init__(self, list_ids: Callable[[], Iterable[str]]) -> None:
        self.list_ids: Callable[[], Iterable[str]] | None = list_ids
        """None after the call. Threads that it has started keep a copy of its context."""
        self.asked_ids: set[str] | None = None


@contextmanager
def refreshing_together(list_ids: Callable[[], Iterable[str]]) -> Generator[None]:
    """Let the block read the cached ends of these tasks again at most once, in one request."""
    if (outer := _current_call.get()) is not None and outer.list_ids is not None:
        yield
        return
    _current_call.set(call := _Call(list_ids))
    try:
        yield
    finally:
        call.list_ids = call.asked_ids = None


class EndRefresher:
    """Decides which ends an app reads again, and waits for that.

    is_stale: returns whether a new run may have replaced a task's cached end.
    """

    def __init__(self, is_stale: Callable[[str], bool]) -> None:
        self._is_stale = is_stale
        self._missed: tuple[int, Future[None]] | None = None
        """The last request that a caller has given up, and its process."""

    def refresh(self, task_id: str, start: Callable[[list[str]], Future[None]]) -> None:
        """Wait for the request that `start` makes, if one is due."""
        if ids := self._take_due_ids(task_id):
            request = start(ids)
            try:
                request.result(deadlines.REQUESTS_MIN_S)
            except _NO_ANSWER:
                return
            finally:
                self._note_if_missed(request)

    async def refresh_async(self, task_id: str, start: Callable[[list[str]], Future[None]]) -> None:
        """Like `refresh`, for trio and asyncio."""
        if ids := self._take_due_ids(task_id):
            request = start(ids)
            try:
                await await_future_with_timeout(request, deadlines.REQUESTS_MIN_S)
            except _NO_ANSWER:
                return
            finally:
                self._note_if_missed(request)

    def _take_due_ids(self, task_id: str) -> list[str]:
        if self._missed is not None:
            pid, request = self._missed
            if pid == os.getpid() and not request.done():
                return []
        if (call := _current_call.get()) is None or call.list_ids is None:
            return [task_id]
        if call.asked_ids is None:
            call.asked_ids = {task_id, *call.list_ids()}
            return sorted(filter(self._is_stale, call.asked_ids))
        return [] if task_id in call.asked_ids else [task_id]  # a callback may read any result

    def _note_if_missed(self, request: Future[None]) -> None:
        if not request.done():
            self._missed = os.getpid(), request
