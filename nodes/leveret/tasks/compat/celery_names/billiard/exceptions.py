"""The exceptions that Celery shares with `billiard.exceptions`."""

from __future__ import annotations

from leveret.tasks.exceptions import (
    SoftTimeLimitExceeded,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)

__all__ = ["SoftTimeLimitExceeded", "Terminated", "TimeLimitExceeded", "WorkerLostError"]
