"""The class of signals, for programs that define their own."""

from __future__ import annotations

from leveret.tasks.signals import Signal

__all__ = ["Signal"]
