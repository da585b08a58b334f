"""Task IDs, which encode when and by which process a task was called.

An ID is a version 7 UUID: milliseconds since 1970, a counter, and a process tag instead of the last
random bits. The time shows where to start searching for a result, and the tag lets a process fetch
all its own results at once.
"""

from __future__ import annotations

import itertools
import os
import re
import secrets
import threading
from typing import Final

from leveret.task_protocol import clock

UUID_PATTERN: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_COUNTER_BITS: Final = 26
_UUID7_PATTERN: Final = re.compile(
    "([0-9a-f]{8})-?([0-9a-f]{4})-?7[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}", re.IGNORECASE
)
_lock = threading.Lock()
_pid_and_tag: tuple[int, str] = (0, "")
_counter = itertools.count()


def process_tag() -> str:
    """Return the 12 hex digits that end this process's task IDs. They change after a fork."""
    global _pid_and_tag  # noqa: PLW0603 - one a process, as its id
    if _pid_and_tag[0] != os.getpid():
        with _lock:
            _pid_and_tag = os.getpid(), secrets.token_hex(6)
    return _pid_and_tag[1]


def new_id() -> str:
    """Return a new task ID.

    Examples:
        >>> new_id() != new_id()
        True
        >>> new_id()[-12:] == process_tag()
        True
    """
    tag = process_tag()
    count = next(_counter) % (1 << _COUNTER_BITS)
    high, low = count >> 14, count & 0x3FFF
    now_ms = int(clock.now().timestamp() * 1000)
    return f"{now_ms >> 16:08x}-{now_ms & 0xFFFF:04x}-7{high:03x}-{0x8000 | low:04x}-{tag}"


def is_celery_address(reply_to: str) -> bool:
    """Return whether Celery has made up a reply address. Leveret's addresses have a prefix."""
    return UUID_PATTERN.fullmatch(reply_to) is not None


def timestamp_of(task_id: str) -> float | None:
    """Return when a task was called, in seconds since 1970; None if its ID isn't a UUIDv7.

    Examples:
        >>> abs(timestamp_of(new_id()) - time.time()) < 60
        True
        >>> timestamp_of("order-7") is None
        True
    """
    match = _UUID7_PATTERN.fullmatch(task_id)
    return None if match is None else int(match[1] + match[2], 16) / 1000
