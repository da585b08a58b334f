"""The `App` class and the other names that programs import from `celery.app`."""

from __future__ import annotations

from leveret.tasks.runtime.context import pop_current_task, push_current_task
from leveret.tasks.runtime.current import app_or_default, current_app, disable_trace, enable_trace

from .base import (
    INCLUDE_ENV_VARIABLE,
    MAIN_MODULE_NAMES,
    URL_ENV_VARIABLES,
    App,
    AppPickler,
    Celery,
    periodic_task,
    shared_task,
)

__all__ = [
    "INCLUDE_ENV_VARIABLE",
    "MAIN_MODULE_NAMES",
    "URL_ENV_VARIABLES",
    "App",
    "AppPickler",
    "Celery",
    "app_or_default",
    "bugreport",
    "default_app",
    "disable_trace",
    "enable_trace",
    "periodic_task",
    "pop_current_task",
    "push_current_task",
    "shared_task",
]

default_app = current_app


def bugreport(app: App | None = None) -> str:
    """Return versions and settings to include in a bug report."""
    return str(app_or_default(app).bugreport())
