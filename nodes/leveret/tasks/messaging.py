"""Provides `establish_connection` for programs that import `celery.messaging`."""

from __future__ import annotations

from .local import Proxy
from .runtime.current import current_app

establish_connection = Proxy(lambda: current_app.connection)
