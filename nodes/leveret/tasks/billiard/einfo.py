"""The type of `einfo`, as programs import it from `billiard.einfo`."""

from __future__ import annotations

from leveret.tasks.running import ExceptionInfo

__all__ = ["ExceptionInfo", "ExceptionWithTraceback"]


class ExceptionWithTraceback(Exception):
    """Celery wraps exceptions in this class, so integrations check for it. Leveret never does."""
