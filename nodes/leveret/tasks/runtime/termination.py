"""Decides whether a terminate may interrupt a task's code, in every pool.

It stops a function once, unless the function has found out by itself. It never stops a hook.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

is_shielded: Final = ContextVar("leveret_is_shielded", default=False)
"""Whether the current code is a hook, or knows of the terminate. Each thread and coroutine of a
task has its own value, which those that it starts for its clean-up inherit."""


def take_stop() -> bool:
    """Return whether a terminate must stop the current code now. That is true at most once."""
    if is_shielded.get():
        return False
    is_shielded.set(True)
    return True


def may_interrupt(task_context: Any) -> bool:
    """Return whether to pass a cancellation on to the current code.

    Time limits and the worker's shutdown cancel it too, and they always may.
    """
    return task_context is None or not task_context.is_terminated or take_stop()
