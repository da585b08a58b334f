"""Per-worker rate limits: `10/m` starts ten tasks of a type per minute, evenly spaced."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from leveret.task_protocol.work_reports import RATE_LIMIT, WorkReport
from leveret.tasks.config.rates import parse_rate

from .held_messages import RequeueMessage

if TYPE_CHECKING:
    from .attempt import Attempt
    from .limit_waits import LimitWaits


class RateLimiter:
    """Starts the tasks of one type at a fixed rate, in order of arrival."""

    def __init__(self, rate: object) -> None:
        self._next_start_at = 0.0
        self._lock = trio.Lock()
        """A lock that makes tasks start in order of arrival. The next task to start holds it."""
        self.set_rate(rate)

    def set_rate(self, rate: object) -> None:
        """Change the rate.

        Raises:
            ImproperlyConfigured: the rate is invalid.
        """
        per_second = parse_rate(rate)
        self._rate = str(rate)
        self._interval_s = 1 / per_second if per_second else 0.0

    async def wait_until_allowed(self, attempt: Attempt, waits: LimitWaits) -> None:
        """Wait until the rate allows this task to start.

        Raises:
            RequeueMessage: the connection was lost, so the next task starts instead.
        """
        if self._interval_s:
            arrived_at = trio.current_time()
            async with self._lock:
                start_at = max(self._next_start_at, arrived_at)
                limit = WorkReport(RATE_LIMIT, attempt.queue, attempt.task.name, self._rate)
                with waits.measure(limit, shortest_s=0):
                    await trio.sleep_until(start_at)
                if attempt.delivery.is_stale:
                    raise RequeueMessage
                self._next_start_at = start_at + self._interval_s
