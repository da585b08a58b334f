"""A wall clock that doesn't jump when the system clock does.

TTLs and delays use this clock, so they keep their length when an operator or NTP sets the time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from leveret.actors import current_turn

SLEW_RATE: Final = 1 / 20
"""The fraction by which the clock speeds up or slows down to converge on the system clock."""
JUMP_MAX_MS: Final = 600_000
"""The largest forward jump of the system clock that is smoothed out. A larger jump is applied at
once, because it means that the machine was suspended or has just had its time set."""


class SteadyClock:
    """A clock that follows the system clock gradually, and never goes backwards."""

    def __init__(self, wall_clock_ms: Callable[[], int]) -> None:
        """Follow the system clock `wall_clock_ms`, which may jump."""
        self._wall_clock_ms = wall_clock_ms
        self._turn = current_turn()
        self._last_read_s = trio.current_time()
        self._time_ms: float = wall_clock_ms()

    def now_ms(self) -> int:
        """Return the milliseconds since 1970. The result never decreases."""
        read_s = self._turn.now_s()
        # Fast path for repeated calls within one event loop iteration.
        if read_s == self._last_read_s and self._turn.is_running:
            return int(self._time_ms)
        elapsed_ms = (read_s - self._last_read_s) * 1000
        self._last_read_s = read_s
        self._time_ms += elapsed_ms
        offset_ms = self._wall_clock_ms() - self._time_ms
        if offset_ms <= JUMP_MAX_MS:
            offset_ms = min(max(offset_ms, -elapsed_ms * SLEW_RATE), elapsed_ms * SLEW_RATE)
        self._time_ms += offset_ms
        return int(self._time_ms)
