"""Checks that a program's handler or callback is of a kind whose body the client really runs."""

from __future__ import annotations

import inspect
from functools import partial
from typing import Final

from .errors import Misuse

USE_BLOCKING: Final = "Write it with async def, or use leveret.client.blocking.Consumer"
USE_TRIO: Final = (
    "Write it with def, or use leveret.client.Consumer on trio. In an asyncio program, wait for "
    "the coroutine in the handler: asyncio.run_coroutine_threadsafe(coroutine, loop).result()"
)
USE_DEF: Final = "Write it with def"


def check_callable(function: object, name: str) -> None:
    """Raise Misuse if `function` can't be called, or is a generator function."""
    if not callable(function):
        raise Misuse(f"{name} must be a function, not {type(function).__name__}")
    if any(
        inspect.isgeneratorfunction(one) or inspect.isasyncgenfunction(one)
        for one in _targets(function)
    ):
        raise Misuse(f"{name} contains yield, so calling it would not run it. Remove the yield")


def check_sync(function: object, name: str, advice: str = USE_DEF) -> None:
    """Raise Misuse as `check_callable` does, and also for an `async def`."""
    check_callable(function, name)
    if any(map(inspect.iscoroutinefunction, _targets(function))):
        raise Misuse(f"{name} is async, but nothing here can await it. {advice}")


def is_unfinished(result: object) -> bool:
    """Say whether a handler has returned work that has yet to run."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        return True
    # The result of `task.delay()` can be awaited, but the task is sent whether or not it is.
    return inspect.isawaitable(result) and not hasattr(type(result), "_await_is_optional")


def check_finished(result: object, advice: str) -> None:
    """Raise Misuse if `result` is unfinished."""
    if is_unfinished(result):
        if inspect.iscoroutine(result):
            result.close()  # prevents the warning that it was never awaited
        raise Misuse(
            f"the handler returned a {type(result).__name__} instead of finishing its work, so "
            f"the message was not acknowledged. {advice}"
        )


def _targets(function: object) -> tuple[object, object]:
    """Return the function behind any `partial`, and its class's `__call__`."""
    while isinstance(function, partial):
        function = function.func
    return function, type(function).__call__
