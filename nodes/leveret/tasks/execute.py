"""`send_task` of the current app, as programs import it from `celery.execute`."""

from __future__ import annotations

from .current import current_app
from .local import Proxy

send_task = Proxy(lambda: current_app.send_task)
