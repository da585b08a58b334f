"""Workers: they take the messages of tasks, run them, and tell how they ended."""

from .embedded import WorkController
from .worker import Worker

__all__ = ["WorkController", "Worker"]
