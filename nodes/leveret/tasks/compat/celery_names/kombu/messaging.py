"""Producers and consumers, as programs import them from `kombu.messaging`."""

from __future__ import annotations

from leveret.tasks.bootsteps import Consumer

from .connection import Producer

__all__ = ["Consumer", "Producer"]
