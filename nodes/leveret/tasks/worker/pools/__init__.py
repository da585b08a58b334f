"""The threads, processes and greenlets that run a worker's tasks."""

from .execution import (
    GEVENT,
    PREFORK,
    PROCESSES,
    SOLO,
    THREADS,
    THREADS_PER_SLOT,
    ExecutionPools,
    fail_abandoned_task,
)
from .processes import TimeLimits

__all__ = [
    "GEVENT",
    "PREFORK",
    "PROCESSES",
    "SOLO",
    "THREADS",
    "THREADS_PER_SLOT",
    "ExecutionPools",
    "TimeLimits",
    "fail_abandoned_task",
]
