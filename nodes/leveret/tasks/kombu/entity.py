"""Queues and exchanges, as programs import them from `kombu.entity`."""

from __future__ import annotations

from leveret.tasks.routing import Exchange, Queue, binding

__all__ = ["Exchange", "Queue", "binding"]
