"""Gives an `async def` task or step a thread for its hooks and signal handlers.

Django's ORM refuses to run on an event loop, and keeps its connection and tenant per thread.
Tracers wrap a blocking call. So with these, an async task runs like a plain one, in a thread of its
own, and only its coroutine goes to the loop. asgiref passes contexts and cancellation between them.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cache
from importlib.util import find_spec
from typing import Any, Final, TypeVar

from leveret.tasks import signals

from . import thread_locals
from .async_library import ASYNCIO

T = TypeVar("T")

_THREAD_NAME: Final = "leveret.tasks hooks"
_HOOKS: Final = ("before_start", "on_success", "on_failure", "on_retry", "after_return")
_SIGNALS: Final = (
    *(signals.task_prerun, signals.task_postrun, signals.before_task_publish),
    *(signals.task_success, signals.task_failure, signals.task_retry),
)
_is_abandoned: Final[ContextVar[threading.Event | None]] = ContextVar("abandoned", default=None)


class Database:
    """Manages the database connections of async tasks. Without Django, it does nothing."""

    is_used = False
    own_receiver_count = 0
    """The number of signal handlers that need no hook thread."""

    def shared(self) -> AbstractContextManager[None]:
        """Return a scope for a coroutine that shares the connections of the other coroutines."""
        return nullcontext()

    def for_hook_thread(self, *, has_locals: bool) -> AbstractContextManager[None]:
        """Return a scope for a coroutine whose hooks have run in the current thread."""
        del has_locals
        return nullcontext()

    def close_in_thread(self) -> None:
        """Close the connections of the current thread, which is about to end."""


database = Database()
"""Django's worker set-up replaces it."""


def is_needed(task: Any, library: str, *, is_traced: bool = False) -> bool:
    """Return whether an async task should have a hook thread, and can have one."""
    if library != ASYNCIO or not (is_traced or database.is_used) or not _is_available():
        return False
    return (
        is_traced
        or sum(len(one.receivers) for one in _SIGNALS) > database.own_receiver_count
        or not all(
            str(getattr(getattr(task, name), "__module__", "")).startswith("leveret.tasks.")
            for name in _HOOKS
        )
    )


@cache
def _is_available() -> bool:
    # Under gevent or eventlet, the thread would be a greenlet in the loop's own thread.
    is_patched = not threading.get_ident.__module__.startswith("_thread")
    return not is_patched and find_spec("asgiref") is not None


def is_current() -> bool:
    """Return whether the current thread is a hook thread."""
    return threading.current_thread().name.startswith(_THREAD_NAME)


async def run(function: Callable[[], T]) -> T:
    """Call a function in a new hook thread. Call this from asyncio."""
    from asgiref.sync import sync_to_async  # noqa: PLC0415 - Django brings it

    thread, is_abandoned = ThreadPoolExecutor(1, _THREAD_NAME), threading.Event()
    _is_abandoned.set(is_abandoned)
    try:
        return await sync_to_async(function, thread_sensitive=False, executor=thread)()
    finally:
        is_abandoned.set()
        thread.submit(database.close_in_thread)
        thread.shutdown(wait=False)


def wait_for(function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any) -> T:
    """Run an async function on the loop, with what the hooks have set up in the current thread."""
    from asgiref.sync import async_to_sync  # noqa: PLC0415 - likewise

    values = thread_locals.current_values()
    scope = database.for_hook_thread(has_locals=bool(values))

    async def call() -> T:
        if (is_abandoned := _is_abandoned.get()) and is_abandoned.is_set():
            raise sys.modules["asyncio"].CancelledError
        with scope:
            return await function(*args, **kwargs)

    return async_to_sync(thread_locals.run_with)(values, call())
