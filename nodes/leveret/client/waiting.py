"""Cheap ways for trio tasks to wait, without events, locks or cancel scopes."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import trio

from .core.outcome import Outcome
from .errors import Misuse

if TYPE_CHECKING:
    from collections.abc import Callable

    from outcome import Error

T = TypeVar("T")


async def wait_for(outcome: Outcome[T], on_cancel: Callable[[], None] | None = None) -> T:
    """Wait for `outcome` and return its value. Several tasks may wait for the same outcome.

    This is a checkpoint. `on_cancel` is called if the wait is cancelled.

    Raises:
        ClientError: the outcome failed.
    """
    if outcome.is_done:
        await trio.lowlevel.checkpoint()
        return outcome.result()
    try:
        task = trio.lowlevel.current_task()
    except RuntimeError:
        raise wrong_thread_error() from None

    previous_callback = outcome.notify
    is_waiting = True

    def wake(done: Outcome[T]) -> None:
        if is_waiting:
            trio.lowlevel.reschedule(task)
        if previous_callback is not None:
            previous_callback(done)

    def abort(_: Callable[[], Error]) -> trio.lowlevel.Abort:
        nonlocal is_waiting
        is_waiting = False
        if outcome.notify is wake:
            outcome.notify = previous_callback
        if on_cancel is not None:
            on_cancel()
        return trio.lowlevel.Abort.SUCCEEDED

    outcome.notify = wake
    await trio.lowlevel.wait_task_rescheduled(abort)
    return outcome.result()


class ParkingSpot:
    """Lets a single task sleep until it is woken. A wake-up without a waiter has no effect."""

    __slots__ = ("_task",)

    def __init__(self) -> None:
        self._task: trio.lowlevel.Task | None = None

    @property
    def has_waiter(self) -> bool:
        """Whether a task is waiting to be woken."""
        return self._task is not None

    def wake(self) -> None:
        """Wake the waiting task, if there is one."""
        task = self._task
        if task is not None:
            self._task = None
            trio.lowlevel.reschedule(task)

    async def wait(self) -> None:
        """Wait until `wake` is called. This is a trio checkpoint."""
        assert self._task is None
        self._task = trio.lowlevel.current_task()

        def abort(_: Callable[[], Error]) -> trio.lowlevel.Abort:
            self._task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)


def wrong_thread_error() -> Misuse:
    """Return the error for using a connection from the wrong thread or trio run."""
    return Misuse(
        "this connection was opened in another thread or another trio.run(). Call it through "
        "trio.from_thread.run(), or use leveret.client.blocking, which works from any thread"
    )
