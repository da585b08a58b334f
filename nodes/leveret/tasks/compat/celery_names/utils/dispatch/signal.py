"""Provides the `Signal` class for programs that import `celery.utils.dispatch.signal`."""

from __future__ import annotations

from leveret.tasks.signals import Signal

__all__ = ["Signal"]
