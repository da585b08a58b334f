"""Provides the task registry for programs that import `celery.app.registry`."""

from __future__ import annotations

from leveret.tasks.app.base import TaskRegistry

__all__ = ["TaskRegistry"]
