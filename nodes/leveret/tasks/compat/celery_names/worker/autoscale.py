"""The names that programs import from `celery.worker.autoscale`."""

from leveret.tasks.worker.pools.autoscale import Autoscaler

__all__ = ["Autoscaler"]
