"""Task IDs, which encode when and by which process a task was called.

An ID is a version 7 UUID: milliseconds since 1970, 26 unpredictable bits, and one of the process's
tags. The time shows where to start searching for a result, and the tags let a process fetch all its
own results at once. Released workers take the last 48 bits for the tag, so no more bits are free.
"""

from __future__ import annotations

import itertools
import os
import re
import secrets
from array import array
from hashlib import blake2b
from typing import Final, TypeVar
from uuid import UUID

from leveret.task_protocol import clock

T = TypeVar("T")
UUID_PATTERN: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_HALF_BITS: Final = 13
_HALF_MASK: Final = (1 << _HALF_BITS) - 1
_ROUNDS: Final = 8
_UUID7_PATTERN: Final = re.compile(
    "([0-9a-f]{8})-?([0-9a-f]{4})-?7[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}", re.IGNORECASE
)
_TAG_BYTES: Final = 6
TAG_LENGTH: Final = 2 * _TAG_BYTES
"""The number of hexadecimal digits at the end of an ID that are its tag."""

TAG_COUNT: Final = 128
"""The choice of a tag adds 7 unpredictable bits. A filter with all tags fits the smallest frame."""
_counter = itertools.count()


class _Secrets:
    """The random values from which one process makes its IDs."""

    def __init__(self) -> None:
        tag_bytes = secrets.token_bytes(_TAG_BYTES * TAG_COUNT)
        self.tags = tuple(tag_bytes.hex(" ", bytes_per_sep=_TAG_BYTES).split())
        self.tag_set = frozenset(self.tags)
        self.key = secrets.token_bytes(16)
        self.round_tables = [
            array("H", secrets.token_bytes(2 << _HALF_BITS)) for _ in range(_ROUNDS)
        ]


_secrets_by_pid: dict[int, _Secrets] = {}


def _own_secrets() -> _Secrets:
    pid = os.getpid()
    if pid not in _secrets_by_pid:
        for parent in set(_secrets_by_pid) - {pid}:  # A later child may get that PID again.
            _secrets_by_pid.pop(parent, None)
        _secrets_by_pid.setdefault(pid, _Secrets())
    return _secrets_by_pid[pid]


def process_tags() -> tuple[str, ...]:
    """Return the endings of this process's task IDs. They change after a fork."""
    return _own_secrets().tags


def process_tag() -> str:
    """Return the tag that names this process."""
    return _own_secrets().tags[0]


def id_text(id_: T | UUID) -> T | str:
    """Return an ID as messages have it: a `UUID` means its text. Other values stay as they are.

    Examples:
        >>> id_text(UUID(int=1)), id_text("order-7")
        ('00000000-0000-0000-0000-000000000001', 'order-7')
    """
    return str(id_) if isinstance(id_, UUID) else id_


def is_own_id(task_id: str) -> bool:
    """Return whether this process has made a task ID."""
    return task_id[-TAG_LENGTH:] in _own_secrets().tag_set


def new_id() -> str:
    """Return a new task ID.

    Examples:
        >>> new_id() != new_id()
        True
        >>> is_own_id(new_id())
        True
    """
    own = _own_secrets()
    count = next(_counter)
    digest = blake2b(b"%b%d" % (own.key, count)).digest()
    tag = own.tags[digest[0] % TAG_COUNT]
    bits = _shuffle(count, own.round_tables)
    # 12 bits follow the UUID's version, 7, and 14 bits follow its variant, 0b10.
    high = bits >> 14
    low = bits & 0x3FFF
    now_ms = int(clock.now().timestamp() * 1000)
    return f"{now_ms >> 16:08x}-{now_ms & 0xFFFF:04x}-7{high:03x}-{0x8000 | low:04x}-{tag}"


def _shuffle(count: int, round_tables: list[array[int]]) -> int:
    """Permute a counter with a secret Feistel network. Random values this short would collide."""
    left = (count >> _HALF_BITS) & _HALF_MASK
    right = count & _HALF_MASK
    for table in round_tables:
        left, right = right, left ^ (table[right] & _HALF_MASK)
    return (left << _HALF_BITS) | right


def new_untagged_id() -> str:
    """Return an ID with 74 unpredictable bits, for work whose results nobody fetches by tag."""
    return new_id()[:-TAG_LENGTH] + secrets.token_hex(_TAG_BYTES)


def id_upper_bound() -> str:
    """Return a string that sorts after all IDs so far. Those of one millisecond have no order."""
    time_part = new_id()[:14]
    return time_part + "8"  # every ID has its version, 7, at this position


def is_generated_id(id_: str) -> bool:
    """Return whether an ID is a random or time-based UUID, which no other call can have."""
    if _UUID7_PATTERN.fullmatch(id_):  # much faster, and nearly every call has such an ID
        return True
    try:
        return UUID(id_).version in {4, 7}
    except ValueError:
        return False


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
