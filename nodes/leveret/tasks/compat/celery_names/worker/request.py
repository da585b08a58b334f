"""The names that programs import from `celery.worker.request`."""

from leveret.tasks.worker.pools.request_hooks import Request

__all__ = ["Request"]
