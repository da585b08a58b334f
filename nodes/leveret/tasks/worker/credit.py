"""How many messages a worker has ahead of those that it runs. Pure.

Without any, a worker waits for the broker between two tasks; with many, it keeps work from others
that are idle. So it has as much ahead as it does in a twentieth of a second: nothing for tasks of
seconds, hundreds for those of microseconds.
"""

from __future__ import annotations

from typing import Final

AHEAD_S: Final = 0.05
AHEAD_MAX: Final = 1_000
_WEIGHT: Final = 0.1
"""Of the newest run in the mean."""


class Credit:
    """Counts runs, and says how many messages may be unacknowledged.

    Examples:
        >>> credit = Credit(4)
        >>> credit.count
        4
        >>> for _ in range(100):
        ...     credit.ran(0.001)
        >>> credit.count > 100
        True
        >>> for _ in range(100):
        ...     credit.ran(10.0)
        >>> credit.count
        4
    """

    def __init__(self, concurrency: int, *, multiplier: int | None = None) -> None:
        self.concurrency = concurrency
        self._multiplier = multiplier
        self.held = 0
        """Messages that wait here and are not to run yet."""
        self._mean_s = AHEAD_S * concurrency

    def ran(self, runtime_s: float) -> None:
        """Note how long a task took."""
        if runtime_s > self._mean_s:
            # At once: what is ahead of a slow task waits long.
            self._mean_s = max(self._mean_s, runtime_s / 2)
        self._mean_s += (runtime_s - self._mean_s) * _WEIGHT

    @property
    def count(self) -> int:
        """Messages that the worker may have."""
        return self.held + self.concurrency + self.ahead

    @property
    def ahead(self) -> int:
        """Those of them that wait while every place is taken."""
        if self._multiplier is not None:
            return self.concurrency * (self._multiplier - 1)
        ahead = int(self.concurrency * AHEAD_S / max(self._mean_s, 1e-6))
        return min(ahead if ahead > 1 else 0, AHEAD_MAX)
