"""The names that programs import from `celery.utils.graph`."""

from leveret.tasks.results.graph import CycleError, DependencyGraph

__all__ = ["CycleError", "DependencyGraph"]
