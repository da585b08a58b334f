"""Provides the current app's `send_task` for programs that import `celery.execute`."""

from __future__ import annotations

from .local import Proxy
from .runtime.current import current_app

send_task = Proxy(lambda: current_app.send_task)
