"""The application, and what programs import from `celery.app`."""

from __future__ import annotations

from leveret.tasks.current import (
    app_or_default,
    current_app,
    disable_trace,
    enable_trace,
    pop_current_task,
    push_current_task,
)

from .base import ALSO, MAIN, URLS, App, AppPickler, Celery, periodic_task, shared_task

__all__ = [
    "ALSO",
    "MAIN",
    "URLS",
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
    """Return versions and settings, for a question or a report."""
    return str(app_or_default(app).bugreport())
