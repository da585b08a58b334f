"""Waits that share a call's time limit, and don't miss a signal.

Python runs signal handlers only in the main thread, between bytecodes. A signal doesn't end a wait
if it arrives just before the wait, or in another thread. So long waits are split into short ones.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from queue import Empty, SimpleQueue
from typing import Final, TypeVar

from leveret.client.errors import TimedOut

SIGNAL_CHECK_INTERVAL_S: Final = 1.0

T = TypeVar("T")

_limit: Final = ContextVar("leveret_time_limit", default=(math.inf, math.inf))
"""The deadline of the current call, and the timeout that it comes from."""
_NO_LIMIT: Final = nullcontext()


def time_limit(timeout_s: float) -> AbstractContextManager[None]:
    """Make a block's waits for the broker share one timeout. Run no code of the user in it."""
    return _NO_LIMIT if timeout_s == math.inf else _limited(timeout_s)


@contextmanager
def _limited(timeout_s: float) -> Generator[None]:
    outer = _limit.get()
    try:
        _limit.set(min(outer, (time.monotonic() + timeout_s, timeout_s)))
        yield
    finally:
        _limit.set(outer)


def time_left(timeout_s: float) -> float:
    """Return how long a wait with this timeout may take within the current `time_limit`."""
    return max(min(timeout_s, _limit.get()[0] - time.monotonic()), 0)


def timed_out_error(timeout_s: float) -> TimedOut:
    """Return the error for a wait that has used up its `time_left`."""
    expired_s = timeout_s if time_left(math.inf) else _limit.get()[1]
    return TimedOut(f"the broker did not answer within {expired_s:g} s")


def wait_for_lock(lock: threading.Lock, timeout_s: float) -> bool:
    """Acquire `lock`, and return False if the time ran out."""
    deadline = time.monotonic() + timeout_s
    while timeout_s > SIGNAL_CHECK_INTERVAL_S:
        if lock.acquire(timeout=SIGNAL_CHECK_INTERVAL_S):
            return True
        timeout_s = deadline - time.monotonic()
    return lock.acquire(timeout=max(timeout_s, 0))


def wait_for_item(source: SimpleQueue[T], timeout_s: float = math.inf) -> T:
    """Return the next item of `source`.

    Raises:
        Empty: no item arrived in time.
    """
    deadline = time.monotonic() + timeout_s
    while timeout_s > SIGNAL_CHECK_INTERVAL_S:
        with suppress(Empty):
            return source.get(timeout=SIGNAL_CHECK_INTERVAL_S)
        timeout_s = deadline - time.monotonic()
    return source.get(timeout=max(timeout_s, 0))
