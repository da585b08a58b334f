"""The names that programs import from `celery.app.control`."""

from leveret.tasks.control import Control, Inspect, flatten_reply

__all__ = ["Control", "Inspect", "flatten_reply"]
