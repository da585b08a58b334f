"""Methods of the current app's `log`, as programs import them from `celery.log`."""

from __future__ import annotations

from .current import current_app
from .local import Proxy

get_default_logger = Proxy(lambda: current_app.log.get_default_logger)
setup_logging_subsystem = Proxy(lambda: current_app.log.setup_logging_subsystem)
redirect_stdouts_to_logger = Proxy(lambda: current_app.log.redirect_stdouts_to_logger)
