"""The current app and task, as packages import them from `celery._state`."""

from __future__ import annotations

from typing import Any

from . import current
from .current import current_app, current_task, set_current

__all__ = [
    "current_app",
    "current_task",
    "get_current_app",
    "get_current_task",
    "get_current_worker_task",
    "set_current",
    "set_default_app",
]

get_current_app = current_app._get_current_object
get_current_task = get_current_worker_task = current_task._get_current_object


def set_default_app(app: Any) -> None:
    """Have an app be the current one as long as the program has made none."""
    current._made.append(app)
