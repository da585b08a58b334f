"""A connection of the current app, as programs import it from `celery.messaging`."""

from __future__ import annotations

from .current import current_app
from .local import Proxy

establish_connection = Proxy(lambda: current_app.connection)
