"""Provides `Task` and `Context` for programs that import `celery.app.task`."""

from __future__ import annotations

from leveret.tasks.runtime.context import Context
from leveret.tasks.task import Task

__all__ = ["Context", "Task"]
