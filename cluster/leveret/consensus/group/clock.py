"""The time of a log, which stamps its entries and decides when its messages expire."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

SLEW_RATE: Final = 1 / 20
"""The fraction by which a clock speeds up or slows down while it is being corrected."""
_SLOWEST_MS_PER_S: Final = 1000 * (1 - SLEW_RATE)


class GroupClock:
    """Follows the cluster's time, but slows down instead of going back."""

    __slots__ = ("_base_ms", "_clock_ms", "_log_base_ms", "_now_ms", "_now_s", "_read_s")

    def __init__(self, clock_ms: Callable[[], int], now_s: Callable[[], float]) -> None:
        """Follow `clock_ms`, which may jump. `now_s` is a monotonic clock."""
        self._clock_ms, self._now_s = clock_ms, now_s
        # The time is a base, which only rises, plus the monotonic clock at the slowest rate.
        self._base_ms = self._log_base_ms = -(1 << 63)
        self._now_ms, self._read_s = 0, -inf

    def now_ms(self) -> int:
        """Return the group's time in milliseconds."""
        now_s = self._now_s()
        if now_s != self._read_s:
            elapsed_ms = int(now_s * _SLOWEST_MS_PER_S)
            if (base_ms := self._clock_ms() - elapsed_ms) > self._base_ms:
                self._base_ms = base_ms
            self._now_ms, self._read_s = self._base_ms + elapsed_ms, now_s
        return self._now_ms

    def advance_to(self, timestamp_ms: int) -> None:
        """Advance the group's time to at least the timestamp of an applied entry."""
        self._log_base_ms = timestamp_ms - int(self._now_s() * _SLOWEST_MS_PER_S)
        if self._log_base_ms > self._base_ms:
            self._base_ms, self._read_s = self._log_base_ms, -inf

    def reset_to_log(self) -> None:
        """Forget the times that no entry has recorded, so that a new leader brings none along."""
        self._base_ms, self._read_s = self._log_base_ms, -inf
