"""Loggers for tasks: each line says in which task it was written.

from leveret.tasks.utils.log import get_task_logger

logger = get_task_logger(__name__)
"""

from __future__ import annotations

import logging
import multiprocessing.util
import sys
import threading
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any, Final

from leveret.tasks.current import running

base_logger: Final = logging.getLogger("celery")
"""The parent of all loggers that `get_logger` returns."""
task_logger: Final = logging.getLogger("celery.task")
"""The parent of all loggers of tasks: what is set for it is set for all of them."""
LOG_LEVELS: Final[dict[Any, Any]] = dict(logging.getLevelNamesMapping())
LOG_LEVELS.update((number, name) for name, number in list(LOG_LEVELS.items()))
"""Levels by name, and names by level."""


def mlevel(level: int | str | None) -> int | None:
    """Return the number of a level, which may be named."""
    return logging.getLevelNamesMapping()[level.upper()] if isinstance(level, str) else level


def get_logger(name: str) -> logging.Logger:
    """Return a logger below `base_logger`."""
    logger = logging.getLogger(name)
    if logger.parent is logging.root and logger is not base_logger:
        logger.parent = base_logger
    return logger


class _InTask(logging.Filter):
    """Adds `task_name` and `task_id` to what is written within a task."""

    def filter(self, record: logging.LogRecord) -> bool:
        now = running.get()
        if now is not None:
            record.task_name, record.task_id = now[1].task, now[1].id
        return True


_in_task: Final = _InTask()


def get_task_logger(name: str) -> logging.Logger:
    """Return a logger for the tasks of a module.

    Examples:
        >>> get_task_logger("farm").parent.name
        'celery.task'
    """
    logger = logging.getLogger(name)
    if logger is not task_logger:
        logger.parent = task_logger
    logger.addFilter(_in_task)
    return logger


class ColorFormatter(logging.Formatter):
    """Writes warnings and errors in colour, for a terminal."""

    COLORS: Final = {"DEBUG": 34, "WARNING": 33, "ERROR": 31, "CRITICAL": 35}

    def __init__(self, fmt: str | None = None, use_color: bool = True) -> None:  # noqa: FBT001, FBT002
        super().__init__(fmt)
        self.use_color = use_color

    def format(self, record: logging.LogRecord) -> str:
        text, color = super().format(record), self.COLORS.get(record.levelname)
        return f"\x1b[1;{color}m{text}\x1b[0m" if color and self.use_color else text


_is_in_sighandler: Final = threading.Event()


def set_in_sighandler(value: bool) -> None:  # noqa: FBT001 - as in Celery
    """Say whether this is a signal handler, where a log's lock may be taken already."""
    _is_in_sighandler.set() if value else _is_in_sighandler.clear()


@contextmanager
def in_sighandler() -> Generator[None]:
    """Have `LoggingProxy` write past the log meanwhile."""
    set_in_sighandler(value=True)
    try:
        yield
    finally:
        set_in_sighandler(value=False)


class LoggingProxy:
    """A file of which each line goes to a logger: for `sys.stdout`, for example."""

    mode = "w"
    closed = False

    def __init__(self, logger: logging.Logger, loglevel: int | str | None = None) -> None:
        self.logger = logger
        self.loglevel = mlevel(loglevel or logger.level) or logging.ERROR
        self._here = threading.local()

    def write(self, data: str) -> int:
        """Log a text; what the log itself writes meanwhile is dropped."""
        text = data.rstrip("\n")
        if _is_in_sighandler.is_set():
            print(text, file=sys.__stderr__)
        elif text and not self.closed and not getattr(self._here, "writes", False):
            self._here.writes = True
            try:
                self.logger.log(self.loglevel, text)
            finally:
                self._here.writes = False
        return len(data)

    def writelines(self, lines: Iterable[str]) -> None:
        """Log several texts."""
        for line in lines:
            self.write(line)

    def flush(self) -> None:
        """Nothing waits."""

    def close(self) -> None:
        """Log nothing more."""
        self.closed = True

    def isatty(self) -> bool:
        """Whether it is a terminal."""
        return False


def get_multiprocessing_logger() -> logging.Logger:
    """Return the logger of Python's `multiprocessing`."""
    return multiprocessing.util.get_logger()


def reset_multiprocessing_logger() -> None:
    """Have that logger made anew when it is needed."""
    multiprocessing.util._logger = None  # type: ignore[attr-defined]
