"""Runs a real worker for a test, against an in-memory broker."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import datetime, timedelta
from typing import Final, TypeVar
from unittest.mock import patch

import trio
from trio.testing import wait_all_tasks_blocked

from leveret.task_protocol import clock
from leveret.tasks import App
from leveret.tasks.endpoint.background import background_nursery
from leveret.tasks.worker import Worker

from .trio_thread import TrioThread
from .workflows import Kill, killing, skip_to_timers

HELD_S: Final = 0.2
"""How many real seconds a virtual clock waits for a busy thread before it jumps ahead.

The wait is limited because the thread may only be sleeping."""
T = TypeVar("T")


async def _run_in_thread_holding_clock(
    function: Callable[..., T], *args: object, **options: object
) -> T:
    """Run a function in a thread, and stop the virtual clock from jumping while it runs."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_all_tasks_blocked, HELD_S)
        value = await trio.to_thread.run_sync(function, *args, **options)  # type: ignore[arg-type]
        nursery.cancel_scope.cancel()
    return value


async def _wait_holding_clock(event: trio.Event) -> None:
    """Wait for a coroutine on asyncio, and stop the virtual clock from jumping while it runs."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_all_tasks_blocked, HELD_S)
        await event.wait()
        nursery.cancel_scope.cancel()


def worker(
    app: App, url: str, *, kill: Kill | None = None, skip_time: bool = False, **options: object
) -> _WorkerBlock:
    """Run a worker for `app` during an `async with` block. Options are those of `Worker`.

    Countdowns and schedules use trio's clock, so an hour takes no time with a virtual clock. Call
    tasks with `await task.send(…)`, or from other tasks.

    - `url`: the broker's URL, from `leveret.testing.broker`.
    - `kill`: simulate a worker crash at every step of a workflow, so that the workflow is replayed.
    - `skip_time`: when all workflows are waiting, the virtual clock jumps to the next workflow
      timer.

    On asyncio, the worker runs in a thread, with the real clock. In a test without an event loop,
    it does so too, and you enter it with a plain `with`.
    """
    return _WorkerBlock(_run_worker(app, url, kill, options, skip_time=skip_time))


class _WorkerBlock:
    """Runs a worker in the caller's loop if that is trio, and in a thread otherwise."""

    def __init__(self, manager: AbstractAsyncContextManager[Worker]) -> None:
        self._manager = manager
        self._thread = TrioThread(manager, "leveret worker")

    def __enter__(self) -> Worker:
        return self._thread.__enter__()

    def __exit__(self, *_: object) -> None:
        self._thread.__exit__()

    async def __aenter__(self) -> Worker:
        if not trio.lowlevel.in_trio_task():
            self._manager = self._thread
        return await self._manager.__aenter__()

    async def __aexit__(self, *error: object) -> bool | None:
        return await self._manager.__aexit__(*error)  # type: ignore[arg-type]


@asynccontextmanager
async def _run_worker(
    app: App, url: str, kill: Kill | None, options: dict[str, object], *, skip_time: bool
) -> AsyncGenerator[Worker]:
    # Use the clock object directly, so that task threads can read it too.
    loop_clock = trio.lowlevel.current_clock()
    epoch = clock.now() - timedelta(seconds=loop_clock.current_time())

    def now() -> datetime:
        return epoch + timedelta(seconds=loop_clock.current_time())

    app.conf.broker_url = url
    test_worker = Worker(app, **{"concurrency": 4, "heartbeats": False, **options})  # type: ignore[arg-type]  # as Worker says
    with (
        patch("leveret.task_protocol.clock.now", now),
        patch(
            "leveret.tasks.worker.pools.thread_pool.run_sync_in_thread",
            _run_in_thread_holding_clock,
        ),
        patch("leveret.tasks.endpoint.shared_loop.wait_for_job", _wait_holding_clock),
        # Make idle threads exit at once, because the virtual clock wouldn't wait for their timeout.
        patch("leveret.tasks.worker.pools.thread_pool.IDLE_TIMEOUT_S", 0),
        killing(kill),
    ):
        async with background_nursery() as nursery:
            skipping = trio.CancelScope()
            if skip_time:
                await nursery.start(skip_to_timers, test_worker, skipping)
            await nursery.start(test_worker.run)
            yield test_worker
            skipping.cancel()
            test_worker.stop()
