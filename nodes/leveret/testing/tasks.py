"""Workers under test: the real one, in the test's own loop, on a broker in memory."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from typing import Final, TypeVar
from unittest.mock import patch

import trio
from trio.testing import wait_all_tasks_blocked

from leveret.tasks import App, clock
from leveret.tasks.endpoint.awaiting import on_asyncio
from leveret.tasks.endpoint.beside import nursery_beside
from leveret.tasks.worker import Worker

from .workflows import Kill, killing, skip_to_timers

HELD_S: Final = 0.2
"""How long a virtual clock waits for a function in a thread, which may wait for the clock."""
T = TypeVar("T")


async def _in_thread(function: Callable[..., T], *args: object, **options: object) -> T:
    """Run a function in a thread; a clock that jumps when nothing happens does not know of it."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_all_tasks_blocked, HELD_S)
        value = await trio.to_thread.run_sync(function, *args, **options)  # type: ignore[arg-type]
        nursery.cancel_scope.cancel()
    return value


async def _on_asyncio(function: Callable[[], Awaitable[T]]) -> T:
    """Run a coroutine on asyncio, whose thread a virtual clock doesn't know either."""
    async with nursery_beside() as nursery:
        nursery.start_soon(wait_all_tasks_blocked, HELD_S)
        value = await on_asyncio(function)
        nursery.cancel_scope.cancel()
    return value


@asynccontextmanager
async def worker(
    app: App, url: str, *, kill: Kill | None = None, skip_time: bool = False, **options: object
) -> AsyncGenerator[Worker]:
    """Run a worker for `app` during an `async with` block. Options are those of `Worker`.

    Countdowns and schedules use trio's clock, so an hour takes no time with a virtual clock. Call
    tasks with `await task.send(…)`, or from other tasks.

    - `url`: the broker's URL, from `leveret.testing.broker`.
    - `kill`: each workflow run loses its worker at every step, and is replayed.
    - `skip_time`: when all runs are waiting, the virtual clock jumps to the next workflow timer.
    """
    # Of the loop's clock itself, which the threads of tasks may ask, too.
    passes = trio.lowlevel.current_clock()
    zero = clock.now() - timedelta(seconds=passes.current_time())

    def now() -> datetime:
        return zero + timedelta(seconds=passes.current_time())

    app.conf.broker_url = url
    made = Worker(app, **{"concurrency": 4, "heartbeats": False, **options})  # type: ignore[arg-type]  # as Worker says
    with (
        patch("leveret.tasks.clock.now", now),
        patch("leveret.tasks.worker.lanes.in_thread", _in_thread),
        patch("leveret.tasks.workflows.flow.on_asyncio", _on_asyncio),
        patch("leveret.tasks.worker.lanes.REST_S", 0),  # a virtual clock would not wait for them
        killing(kill),
    ):
        async with nursery_beside() as nursery:
            skipping = trio.CancelScope()
            if skip_time:
                await nursery.start(skip_to_timers, made, skipping)
            await nursery.start(made.run)
            yield made
            skipping.cancel()
            made.stop()
