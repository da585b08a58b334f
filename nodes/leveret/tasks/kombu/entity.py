"""Provides `Queue` and `Exchange` for programs that import `kombu.entity`."""

from __future__ import annotations

from leveret.tasks.routing import Exchange, Queue, binding

__all__ = ["Exchange", "Queue", "binding"]
