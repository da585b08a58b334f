"""The ids of tasks: they tell when and by which process a task was called.

A UUID of version 7: milliseconds since 1970, a counter, and the process in place of the last random
bits. So who looks for a result knows from when on, and a process asks for its own results at once.
"""

from __future__ import annotations

import itertools
import os
import re
import secrets
import threading
from typing import Final

from . import clock

_COUNTER_BITS: Final = 26
_VERSION_7: Final = re.compile(
    "([0-9a-f]{8})-?([0-9a-f]{4})-?7[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}", re.IGNORECASE
)
_lock = threading.Lock()
_process: tuple[int, str] = (0, "")
_counter = itertools.count()


def process_mark() -> str:
    """Return the twelve digits at the end of all ids of this process; a forked child has others."""
    global _process  # noqa: PLW0603 - one a process, as its id
    if _process[0] != os.getpid():
        with _lock:
            _process = os.getpid(), secrets.token_hex(6)
    return _process[1]


def new_id() -> str:
    """Return the id of a call that is made now.

    Examples:
        >>> new_id() != new_id()
        True
        >>> new_id()[-12:] == process_mark()
        True
    """
    mark = process_mark()
    count = next(_counter) % (1 << _COUNTER_BITS)
    high, low = count >> 14, count & 0x3FFF
    now_ms = int(clock.now().timestamp() * 1000)
    return f"{now_ms >> 16:08x}-{now_ms & 0xFFFF:04x}-7{high:03x}-{0x8000 | low:04x}-{mark}"


def called_at(task_id: str) -> float | None:
    """Return when a task was called, in seconds since 1970; None if its id does not tell.

    Examples:
        >>> abs(called_at(new_id()) - time.time()) < 60
        True
        >>> called_at("order-7") is None
        True
    """
    found = _VERSION_7.fullmatch(task_id)
    return None if found is None else int(found[1] + found[2], 16) / 1000
