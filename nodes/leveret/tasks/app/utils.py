"""The class of `app.conf`, as programs import it from `celery.app.utils`."""

from __future__ import annotations

from leveret.tasks.configuration import Configuration as Settings

__all__ = ["Settings"]
