"""Waits of a program's main thread that don't miss a signal.

Python runs signal handlers only in the main thread, between bytecodes. A signal doesn't end a wait
if it arrives just before the wait, or in another thread. So long waits are split into short ones.
"""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final, TypeVar

SIGNAL_CHECK_INTERVAL_S: Final = 1.0

T = TypeVar("T")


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
