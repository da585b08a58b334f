"""Where tasks run: `async def` in the worker's own loop, functions in threads or processes.

A time limit ends an `async def` by cancellation: its `finally` blocks run. In a thread the soft
limit is raised within the function, but not while that waits for a socket; at the hard one the
worker goes on without it, since Python cannot end a thread. So a function with a limit has a
process, if the worker can have any.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

import trio

from leveret.tasks import states
from leveret.tasks.exceptions import (
    Reject,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from leveret.tasks.message import Request
from leveret.tasks.running import Ended, ended_from_outside, run, run_in_loop
from leveret.tasks.task import Task

from . import lanes
from .processes import Limits, Processes
from .scaling import PLACES_MAX

__all__ = ["PROCESSES", "THREADS", "THREADS_EACH", "Limits", "Pools"]

THREADS: Final = "threads"
PROCESSES: Final = "processes"
THREADS_EACH: Final = 10
"""For each place: that many may be given up, and still run, before none is left."""


class Pools:
    """The places of one worker.

    concurrency: tasks at a time, in all of them together. processes: for tasks that are to have
    one of their own, which are those of the pool "processes" and those with a limit of time;
    None: they run in threads, too. functions: where functions run that do not say.
    """

    def __init__(
        self, concurrency: int, *, processes: Processes | None = None, functions: str = THREADS
    ) -> None:
        self._processes = processes
        self._functions = functions
        self._slots = trio.CapacityLimiter(concurrency)
        self._threads = trio.CapacityLimiter(THREADS_EACH * concurrency)
        """Threads that were given up at a hard limit do not hold the others' place."""
        self._alone = trio.CapacityLimiter(min(concurrency, os.cpu_count() or 1))
        """Each has a process for itself, and memory may be what is short."""
        self._only = trio.CapacityLimiter(1)
        self.runs_here = False
        """Tasks run in the worker's own process, at least some."""

    @property
    def running(self) -> int:
        """Tasks that run now."""
        return self._slots.borrowed_tokens

    @property
    def has_processes(self) -> bool:
        """Whether tasks may have processes of their own."""
        return self._processes is not None

    @property
    def is_of_processes(self) -> bool:
        """Whether functions run in processes by default."""
        return self._functions == PROCESSES

    def alone(self, runs: int) -> trio.CapacityLimiter:
        """Return what a task holds that runs alone because it may kill its process.

        runs: how often it has begun. If that didn't help to find who is to blame, because all
        processes died together, one such task runs at a time.
        """
        return self._alone if runs < 2 else self._only

    def place(self) -> trio.CapacityLimiter:
        """Return what a task holds while it runs: `async with pools.place()`."""
        return self._slots

    def resize(self, by: int) -> int:
        """Have more places, or fewer; return how many there are."""
        places = int(self._slots.total_tokens) + by
        self._slots.total_tokens = min(max(places, 1), PLACES_MAX)
        self._threads.total_tokens = THREADS_EACH * self._slots.total_tokens
        return int(self._slots.total_tokens)

    def open_lanes(self, nursery: trio.Nursery) -> lanes.Lanes:
        """Return threads for the functions that `shares_threads` names."""
        return lanes.Lanes(nursery, self._slots, self._threads)

    def shares_threads(self, task: Task[..., Any, Any], limits: Limits) -> bool:
        """Whether a task is a function that may run in the thread that ran the one before."""
        return not task.is_async and limits == (None, None)

    def has_process(self, task: Task[..., Any, Any], limits: Limits) -> bool:
        """Whether a task runs in a process of the worker's and not in the worker's own."""
        if task.is_async:
            return False
        pool = task.pool or (self._functions if limits == (None, None) else PROCESSES)
        return pool == PROCESSES and self._processes is not None

    async def begin(self, tasks: Iterable[Task[..., Any, Any]], limits: Limits) -> None:
        """Have processes ready, if functions run in them, since to start one takes long.

        limits: of tasks that do not say.
        """
        tasks = list(tasks)
        self.runs_here = self._functions == THREADS or any(task.is_async for task in tasks)
        hard, soft = limits
        if self._processes is not None and any(
            self.has_process(task, (task.time_limit or hard, task.soft_time_limit or soft))
            for task in tasks
        ):
            await self._processes.begin(min(int(self._slots.total_tokens), os.cpu_count() or 1))

    async def run(
        self,
        task: Task[..., Any, Any],
        request: Request,
        limits: Limits,
        *,
        lost_again: bool = False,
        is_alone: bool = False,
    ) -> Ended:
        """Run a task that has its place, and return how it ended.

        lost_again: one whose process died is given back, and nobody is told of a failure. is_alone:
        it has a process of its own, whatever it says.
        """
        if self._processes is not None and (is_alone or self.has_process(task, limits)):
            ended = await self._processes.run(request, limits)
            if lost_again and isinstance(ended, WorkerLostError):
                return Ended(states.REJECTED, Reject(ended, requeue=True))
            return ended if isinstance(ended, Ended) else await given_up(task, request, ended)
        if task.is_async:
            return await run_in_loop(task, request, limits)
        return await self._run_in_thread(task, request, limits)

    async def _run_in_thread(
        self, task: Task[..., Any, Any], request: Request, limits: Limits
    ) -> Ended:
        hard, soft = limits
        if hard is None and soft is None:
            return await lanes.in_thread(
                run, task, request, limiter=self._threads, abandon_on_cancel=True
            )
        interruption = _Interruption()
        ended: Ended | None = None
        with trio.move_on_after(float("inf") if hard is None else hard):
            async with trio.open_nursery() as nursery:
                if soft is not None:
                    nursery.start_soon(_interrupt_after, interruption, soft)
                ended = await lanes.in_thread(
                    partial(interruption.run, task, request),
                    limiter=self._threads,
                    abandon_on_cancel=True,
                )
                nursery.cancel_scope.cancel()
        return ended or await given_up(task, request, TimeLimitExceeded(hard))


async def given_up(task: Task[..., Any, Any], request: Request, error: Exception) -> Ended:
    """Return the end of a function that is given up; its hooks may wait, so they have a thread."""
    return await trio.to_thread.run_sync(ended_from_outside, task, request, error)


class _Interruption:
    """Raises the soft limit within a thread, as long as that runs this task."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread: int | None = None

    def run(self, task: Task[..., Any, Any], request: Request) -> Ended:
        self._thread = threading.get_ident()
        try:
            return run(task, request)
        finally:
            with self._lock:
                self._thread = None

    def interrupt(self) -> None:
        with self._lock:
            if self._thread is not None:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(self._thread), ctypes.py_object(SoftTimeLimitExceeded)
                )


async def _interrupt_after(interruption: _Interruption, soft_s: float) -> None:
    await trio.sleep(soft_s)
    interruption.interrupt()
