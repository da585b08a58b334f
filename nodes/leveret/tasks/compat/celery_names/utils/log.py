"""The names that programs import from `celery.utils.log`."""

from leveret.tasks.app.task_logger import (
    LOG_LEVELS,
    ColorFormatter,
    LoggingProxy,
    base_logger,
    get_logger,
    get_multiprocessing_logger,
    get_task_logger,
    in_sighandler,
    mlevel,
    reset_multiprocessing_logger,
    set_in_sighandler,
    task_logger,
)

__all__ = [
    "LOG_LEVELS",
    "ColorFormatter",
    "LoggingProxy",
    "base_logger",
    "get_logger",
    "get_multiprocessing_logger",
    "get_task_logger",
    "in_sighandler",
    "mlevel",
    "reset_multiprocessing_logger",
    "set_in_sighandler",
    "task_logger",
]
