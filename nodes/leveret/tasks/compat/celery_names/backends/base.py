"""The names that programs import from `celery.backends.base`."""

from leveret.tasks.app.backend import (
    Backend,
    BaseBackend,
    BaseDictBackend,
    KeyValueStoreBackend,
    get_current_task,
)

__all__ = ["Backend", "BaseBackend", "BaseDictBackend", "KeyValueStoreBackend", "get_current_task"]
