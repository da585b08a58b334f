"""Provides the task registry for programs that import `celery.app.registry`."""

from __future__ import annotations

from .base import TaskRegistry

__all__ = ["TaskRegistry"]
