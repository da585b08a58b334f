"""The class of tasks in Django projects: every task here has `delay_on_commit`."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from leveret.tasks.task import Task

__all__ = ["DjangoTask", "Task"]

DjangoTask = Task


def __getattr__(name: str) -> Any:
    """Return Django's `transaction`, which tests patch here. Only then is Django needed."""
    if name != "transaction":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("django.db.transaction")
