"""Provides the remote control classes for programs that import `celery.app.control`."""

from __future__ import annotations

from leveret.tasks.control import Control, Inspect, flatten_reply

__all__ = ["Control", "Inspect", "flatten_reply"]
