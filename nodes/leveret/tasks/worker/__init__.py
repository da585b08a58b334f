"""Workers, which consume task messages, run the tasks, and report the results."""

from .embedded import WorkController
from .worker import Worker

__all__ = ["WorkController", "Worker"]
