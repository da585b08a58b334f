"""Helpers that let trio or asyncio code wait for threads.

Results and confirms arrive in background threads as `concurrent.futures.Future` objects, which
threads, trio and asyncio can all wait for.
"""

from __future__ import annotations

import os
import threading
from functools import cache
from typing import TYPE_CHECKING, Final, TypeVar

import sniffio
import trio
from outcome import acapture

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Awaitable, Callable, Generator
    from concurrent.futures import Future

    from outcome import Error, Outcome

T = TypeVar("T")
STEPS_PER_CHECKPOINT: Final = 100
"""The number of generator steps to run before yielding to the event loop. They take some tens of
milliseconds."""


async def await_future(future: Future[T]) -> T:
    """Await a future under trio or asyncio. Cancelling the wait doesn't cancel the future.

    Raises:
        Exception: the future's exception.
    """
    if sniffio.current_async_library() != "trio":
        import asyncio  # noqa: PLC0415 - for programs that run it already

        return await asyncio.shield(asyncio.wrap_future(future))
    if future.done():
        await trio.lowlevel.checkpoint()
        return future.result()
    task = trio.lowlevel.current_task()
    token = trio.lowlevel.current_trio_token()
    is_waiting = True

    def wake() -> None:
        nonlocal is_waiting
        if is_waiting:
            is_waiting = False
            trio.lowlevel.reschedule(task)

    def on_done(_: Future[T]) -> None:
        try:
            token.run_sync_soon(wake)
        except trio.RunFinishedError:
            return  # nobody waits any more

    def abort(_: Callable[[], Error]) -> trio.lowlevel.Abort:
        nonlocal is_waiting
        is_waiting = False
        return trio.lowlevel.Abort.SUCCEEDED

    future.add_done_callback(on_done)
    await trio.lowlevel.wait_task_rescheduled(abort)
    return future.result()


async def await_future_with_timeout(future: Future[T], timeout_s: float) -> T:
    """Await a future under trio or asyncio for at most `timeout_s` seconds.

    Raises:
        TimeoutError: the future was not done.
    """
    if sniffio.current_async_library() != "trio":
        import asyncio  # noqa: PLC0415 - for programs that run it already

        async with asyncio.timeout(timeout_s):
            return await await_future(future)
    with trio.move_on_after(timeout_s):
        return await await_future(future)
    raise TimeoutError


async def run_in_thread(function: Callable[[], T]) -> T:
    """Run a blocking function in a thread, under trio or asyncio."""
    if sniffio.current_async_library() != "trio":
        import asyncio  # noqa: PLC0415 - for programs that run it already

        return await asyncio.to_thread(function)
    return await trio.to_thread.run_sync(function)


async def run_on_asyncio(function: Callable[[], Awaitable[T]]) -> T:
    """Run an asyncio coroutine from trio, and return its result.

    All such coroutines share one asyncio event loop in a background thread.
    """
    import asyncio  # noqa: PLC0415 - for programs that use it

    async def run() -> Outcome[T]:
        return await acapture(function)  # SystemExit would end the loop

    future = asyncio.run_coroutine_threadsafe(run(), _asyncio_loop(os.getpid()))
    try:
        return (await await_future(future)).unwrap()
    except asyncio.CancelledError as error:
        raise RuntimeError("the coroutine was cancelled by its asyncio event loop") from error
    finally:
        future.cancel()


@cache
def _asyncio_loop(_pid: int) -> AbstractEventLoop:
    """Return this process's background asyncio loop, starting it on first use.

    The loop is cached by process ID, because a forked child doesn't inherit its parent's threads.
    """
    import asyncio  # noqa: PLC0415 - for programs that use it

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="leveret asyncio", daemon=True).start()
    return loop


async def run_cooperatively(work: Generator[None, None, T]) -> T:
    """Run a resumable generator to its end, yielding to the event loop regularly."""
    while True:
        try:
            for _ in range(STEPS_PER_CHECKPOINT):
                next(work)
        except StopIteration as end:
            value: T = end.value
            return value
        if sniffio.current_async_library() != "trio":
            import asyncio  # noqa: PLC0415 - for programs that run it already

            await asyncio.sleep(0)
        else:
            await trio.lowlevel.checkpoint()
