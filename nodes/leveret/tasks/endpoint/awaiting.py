"""Waiting for a future from wherever a program runs: threads, trio, asyncio.

Results and confirms come in threads of their own, so a `concurrent.futures.Future` is what all
three worlds can wait for.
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
SLICES: Final = 100
"""Of work that is done in one turn of a loop: some hundredths of a second."""


async def until(future: Future[T]) -> T:
    """Return the future's result in a task of trio or asyncio. Cancelling does not end the future.

    Raises:
        Exception: what the future was failed with.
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

    def told(_: Future[T]) -> None:
        try:
            token.run_sync_soon(wake)
        except trio.RunFinishedError:
            return  # nobody waits any more

    def abort(_: Callable[[], Error]) -> trio.lowlevel.Abort:
        nonlocal is_waiting
        is_waiting = False
        return trio.lowlevel.Abort.SUCCEEDED

    future.add_done_callback(told)
    await trio.lowlevel.wait_task_rescheduled(abort)
    return future.result()


async def in_time(future: Future[T], timeout_s: float) -> T:
    """Do as `until` for so many seconds.

    Raises:
        TimeoutError: the future was not done.
    """
    if sniffio.current_async_library() != "trio":
        import asyncio  # noqa: PLC0415 - for programs that run it already

        async with asyncio.timeout(timeout_s):
            return await until(future)
    with trio.move_on_after(timeout_s):
        return await until(future)
    raise TimeoutError


async def in_thread(function: Callable[[], T]) -> T:
    """Return what a function that waits gives, while other tasks go on."""
    if sniffio.current_async_library() != "trio":
        import asyncio  # noqa: PLC0415 - for programs that run it already

        return await asyncio.to_thread(function)
    return await trio.to_thread.run_sync(function)


async def on_asyncio(function: Callable[[], Awaitable[T]]) -> T:
    """Await a coroutine for asyncio from trio. One loop in a thread runs all such coroutines."""
    import asyncio  # noqa: PLC0415 - for programs that use it

    async def run() -> Outcome[T]:
        return await acapture(function)  # SystemExit would end the loop

    future = asyncio.run_coroutine_threadsafe(run(), _asyncio_loop(os.getpid()))
    try:
        return (await until(future)).unwrap()
    except asyncio.CancelledError as error:
        raise RuntimeError("the coroutine was cancelled by its asyncio event loop") from error
    finally:
        future.cancel()


@cache
def _asyncio_loop(_pid: int) -> AbstractEventLoop:
    """Return the loop of a process. A forked child has lost the thread of its parent's loop."""
    import asyncio  # noqa: PLC0415 - for programs that use it

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="leveret asyncio", daemon=True).start()
    return loop


async def in_turns(slices: Generator[None, None, T]) -> T:
    """Return what comes of work that is cut into slices; other tasks go on between many of them."""
    while True:
        try:
            for _ in range(SLICES):
                next(slices)
        except StopIteration as end:
            value: T = end.value
            return value
        if sniffio.current_async_library() != "trio":
            import asyncio  # noqa: PLC0415 - for programs that run it already

            await asyncio.sleep(0)
        else:
            await trio.lowlevel.checkpoint()
