"""Implements `app.log` and the log formatters, as in `celery.app.log`."""

from __future__ import annotations

import logging
import sys
from typing import Any, Final

from leveret.tasks import signals
from leveret.tasks.runtime.current import current_call
from leveret.tasks.utils.log import ColorFormatter, LoggingProxy, get_logger, mlevel, task_logger

__all__ = ["Logging", "TaskFormatter"]

DEFAULT_LOG_FORMAT: Final = "[%(asctime)s: %(levelname)s/%(processName)s] %(message)s"


class TaskFormatter(ColorFormatter):
    """A formatter that adds `%(task_id)s` and `%(task_name)s`, or `???` outside a task.

    Examples:
        >>> record = logging.makeLogRecord({"msg": "ate the clover"})
        >>> TaskFormatter("[%(task_name)s] %(message)s", use_color=False).format(record)
        '[???] ate the clover'
    """

    def format(self, record: logging.LogRecord) -> str:
        call = current_call.get()
        for name, value in (("task_id", call and call[1].id), ("task_name", call and call[1].task)):
            record.__dict__.setdefault(name, value or "???")
        return super().format(record)


class Logging:
    """Sets up logging for a program that doesn't run `leveret worker` or `leveret beat`."""

    def __init__(self, app: Any) -> None:
        self.app = app

    def get_default_logger(self, name: str = "celery", **_: object) -> logging.Logger:
        """Return the logger with the given name."""
        return get_logger(name)

    def setup_logging_subsystem(
        self, loglevel: int | str | None = None, logfile: str | None = None, **_: object
    ) -> None:
        """Set the root logger's level, and add a handler if it has none.

        If the `setup_logging` signal has a handler, only that handler is called.
        """
        level, log_format = (
            mlevel(loglevel) or logging.WARNING,
            self.app.conf.worker_log_format or DEFAULT_LOG_FORMAT,
        )
        details = {"loglevel": level, "logfile": logfile, "format": log_format, "colorize": False}
        if signals.setup_logging.send(**details):
            return
        logging.basicConfig(filename=logfile, format=log_format)
        logging.getLogger().setLevel(level)
        signals.after_setup_logger.send(logger=logging.getLogger(), **details)
        signals.after_setup_task_logger.send(logger=task_logger, **details)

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


class ConfiguredFormatter(logging.Formatter):
    """Formats records with `worker_log_format`, or `worker_task_log_format` for tasks.

    fallback: the formatter to use if the setting is empty.
    """

    def __init__(self, conf: Any, fallback: logging.Formatter) -> None:
        super().__init__()
        self._worker_formatter, self._task_formatter = (
            TaskFormatter(log_format, use_color=False) if log_format else fallback
            for log_format in (conf.worker_log_format, conf.worker_task_log_format)
        )

    def format(self, record: logging.LogRecord) -> str:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None and logger is not task_logger:
            logger = logger.parent
        return (self._worker_formatter if logger is None else self._task_formatter).format(record)
