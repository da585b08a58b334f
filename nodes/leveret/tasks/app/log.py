"""`app.log`, and a formatter for the log of tasks, as in `celery.app.log`."""

from __future__ import annotations

import logging
import sys
from typing import Any, Final

from leveret.tasks import signals
from leveret.tasks.current import running
from leveret.tasks.utils.log import ColorFormatter, LoggingProxy, get_logger, mlevel, task_logger

__all__ = ["Logging", "TaskFormatter"]

FORMAT: Final = "[%(asctime)s: %(levelname)s/%(processName)s] %(message)s"


class TaskFormatter(ColorFormatter):
    """Knows `%(task_id)s` and `%(task_name)s`, which are `???` outside of a task.

    Examples:
        >>> record = logging.makeLogRecord({"msg": "ate the clover"})
        >>> TaskFormatter("[%(task_name)s] %(message)s", use_color=False).format(record)
        '[???] ate the clover'
    """

    def format(self, record: logging.LogRecord) -> str:
        now = running.get()
        for name, value in (("task_id", now and now[1].id), ("task_name", now and now[1].task)):
            record.__dict__.setdefault(name, value or "???")
        return super().format(record)


class Logging:
    """Sets up the log of a program that doesn't run `leveret worker` or `leveret beat`."""

    def __init__(self, app: Any) -> None:
        self.app = app

    def get_default_logger(self, name: str = "celery", **_: object) -> logging.Logger:
        """Return a logger."""
        return get_logger(name)

    def setup_logging_subsystem(
        self, loglevel: int | str | None = None, logfile: str | None = None, **_: object
    ) -> None:
        """Set the level, and add a handler if there is none, unless `setup_logging` does this."""
        level, form = mlevel(loglevel) or logging.WARNING, self.app.conf.worker_log_format or FORMAT
        said = {"loglevel": level, "logfile": logfile, "format": form, "colorize": False}
        if signals.setup_logging.send(**said):
            return
        logging.basicConfig(filename=logfile, format=form)
        logging.getLogger().setLevel(level)
        signals.after_setup_logger.send(logger=logging.getLogger(), **said)
        signals.after_setup_task_logger.send(logger=task_logger, **said)

    setup = setup_logging_subsystem

    def redirect_stdouts_to_logger(
        self,
        logger: logging.Logger,
        loglevel: int | str | None = None,
        *,
        stdout: bool = True,
        stderr: bool = True,
    ) -> LoggingProxy:
        """Send everything that the program prints to a logger."""
        proxy: Any = LoggingProxy(logger, loglevel)
        sys.stdout = proxy if stdout else sys.stdout
        sys.stderr = proxy if stderr else sys.stderr
        return proxy  # type: ignore[no-any-return]  # `sys` wants a whole file


class ChosenFormatter(logging.Formatter):
    """Formats lines by `worker_log_format`, and those of tasks by `worker_task_log_format`.

    otherwise: formats the lines for which the app has no format.
    """

    def __init__(self, conf: Any, otherwise: logging.Formatter) -> None:
        super().__init__()
        self._general, self._of_tasks = (
            TaskFormatter(form, use_color=False) if form else otherwise
            for form in (conf.worker_log_format, conf.worker_task_log_format)
        )

    def format(self, record: logging.LogRecord) -> str:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger is not task_logger:
            logger = logger.parent
        return (self._general if logger is None else self._of_tasks).format(record)
