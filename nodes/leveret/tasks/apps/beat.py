"""`app.Beat(loglevel="INFO").run()`."""

from __future__ import annotations

from typing import Any

from leveret.tasks.current import app_or_default

from . import as_flags


class Beat:
    """A scheduler whose options are those of `leveret beat`."""

    def __init__(self, app: Any = None, **options: object) -> None:
        self.app = app_or_default(app)
        self.options = options

    def run(self) -> None:
        """Send periodic tasks, like the command; never returns."""
        self.app.start(["beat", *as_flags(self.options)])
