"""Computes a worker's prefetch count from how long its tasks take.

Without prefetching, a worker waits for the broker between tasks. With too much, it keeps work from
idle workers. So it prefetches about 50 ms of work: nothing for tasks that take seconds, and
hundreds of messages for tasks that take microseconds.
"""

from __future__ import annotations

from typing import Final

PREFETCH_WORK_S: Final = 0.05
PREFETCH_EXTRA_MAX: Final = 1_000
_SMOOTHING_FACTOR: Final = 0.1
"""The weight of the latest run time in the moving average."""


class AdaptivePrefetch:
    """Tracks task run times, and computes how many messages may be unacknowledged.

    Examples:
        >>> credit = AdaptivePrefetch(4)
        >>> credit.count
        4
        >>> for _ in range(100):
        ...     credit.record_runtime(0.001)
        >>> credit.count > 100
        True
        >>> for _ in range(100):
        ...     credit.record_runtime(10.0)
        >>> credit.count
        4
    """

    def __init__(
        self, concurrency: int, *, async_concurrency: int = 0, multiplier: int | None = None
    ) -> None:
        self.concurrency = concurrency
        self._async_concurrency = async_concurrency
        self._multiplier = multiplier
        self.held_count = 0
        """The number of messages that the worker holds but can't run yet."""
        self._mean_runtime_s = PREFETCH_WORK_S * self.slot_count

    def record_runtime(self, runtime_s: float) -> None:
        """Add a task's run time to the moving average."""
        if runtime_s > self._mean_runtime_s:
            # Raise the average at once, because prefetched messages would wait a long time for slow
            # tasks.
            self._mean_runtime_s = max(self._mean_runtime_s, runtime_s / 2)
        self._mean_runtime_s += (runtime_s - self._mean_runtime_s) * _SMOOTHING_FACTOR

    def record_stall(self, gap_s: float) -> None:
        """Note that a slot becomes free only every `gap_s`, so the running tasks are slow."""
        self._mean_runtime_s = max(self._mean_runtime_s, gap_s * self.slot_count)

    @property
    def slot_count(self) -> int:
        """The number of tasks of all kinds that can run at once."""
        return self.concurrency + self._async_concurrency

    @property
    def count(self) -> int:
        """The prefetch count to set."""
        return self.held_count + self.slot_count + self.extra_count

    @property
    def extra_count(self) -> int:
        """The number of messages to prefetch beyond those that are running or held."""
        if self._multiplier is not None:
            return self.concurrency * (self._multiplier - 1)
        return self.short_task_count

    @property
    def short_task_count(self) -> int:
        """How many tasks the worker finishes in about `PREFETCH_WORK_S`, up to a limit."""
        ahead = int(self.slot_count * PREFETCH_WORK_S / max(self._mean_runtime_s, 1e-6))
        return min(ahead if ahead > 1 else 0, PREFETCH_EXTRA_MAX)
