"""What happens around each run of a task, where tools expect it: in `celery.app.trace`.

Sentry replaces `build_tracer`. Projects replace the `LOG_` texts, or configure the two loggers by
Celery's names, for example to keep results out of the log.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

from leveret.tasks import states
from leveret.tasks.message import Request, shortened
from leveret.tasks.running import Ended, run_plainly, tracers

__all__ = ["build_tracer", "task_has_custom"]

Tracer = Callable[[str, Any, Any, Any], Any]

logger = logging.getLogger("celery.app.trace")
strategy_logger = logging.getLogger("celery.worker.strategy")

LOG_RECEIVED = "task %(name)s[%(id)s] received"
LOG_SUCCESS = "task %(name)s[%(id)s] succeeded in %(runtime).4fs: %(return_value)s"
LOG_FAILURE = "task %(name)s[%(id)s] %(description)s: %(exc)s"
LOG_RETRY = "task %(name)s[%(id)s] retry: %(exc)s"


def _log(
    to: logging.Logger,
    text: str,
    request: Request,
    level: int = logging.INFO,
    error: BaseException | None = None,
    **more: object,
) -> None:
    """Log a line about a call. As in Celery, handlers find its values in `record.data`."""
    if to.isEnabledFor(level):
        data = {
            "id": request.id,
            "name": request.shadow or request.task,
            "hostname": request.hostname,
            "args": request.argsrepr,
            "kwargs": request.kwargsrepr,
            **more,
        }
        to.log(level, text, data, exc_info=error, extra={"data": data})


def log_received(request: Request) -> None:
    """Log that a worker has received a call."""
    if strategy_logger.isEnabledFor(logging.INFO):
        _log(strategy_logger, LOG_RECEIVED, request, eta=request.eta)


def log_end(request: Request, task: Any, ended: Ended) -> None:
    """Log how a call has ended."""
    value = ended.value
    if ended.state == states.SUCCESS:
        if logger.isEnabledFor(logging.INFO):
            shown = shortened(value, task.resultrepr_maxsize)
            _log(logger, LOG_SUCCESS, request, runtime=ended.runtime_s, return_value=shown)
    elif ended.state == states.RETRY:
        _log(logger, LOG_RETRY, request, exc=value)
    elif ended.is_failure and not isinstance(value, tuple(task.throws)):
        if value.__traceback__ is None and ended.traceback:
            value.add_note(ended.traceback)  # it was raised in another process
        said: dict[str, Any] = {"exc": repr(value), "traceback": ended.traceback}
        _log(
            logger,
            LOG_FAILURE,
            request,
            logging.ERROR,
            value,
            description="raised unexpected",
            **said,
        )
    else:
        _log(
            logger, LOG_FAILURE, request, description=f"ended in the state {ended.state}", exc=value
        )


def task_has_custom(task: Any, attr: str) -> bool:
    """Whether a task's class has a method of its own in place of ours."""
    found = getattr(type(task), attr, None)
    return not str(getattr(found, "__module__", "")).startswith("leveret.tasks")


def build_tracer(name: str, task: Any, *_: Any, **__: Any) -> Tracer:
    """Return what runs a task: a function of its id, its arguments and its request."""
    del name

    def trace_task(uuid: str, args: Any, kwargs: Any, request: Any) -> Ended:
        del uuid, args, kwargs  # the request has them
        return run_plainly(task, request)

    return trace_task


_built: Final[WeakKeyDictionary[Any, Tracer]] = WeakKeyDictionary()


_own: Final = build_tracer


def _run(task: Any, request: Request) -> Ended:
    if build_tracer is _own:
        return run_plainly(task, request)
    if task not in _built:
        _built[task] = build_tracer(task.name, task)
    ended: Ended = _built[task](request.id, request.args, request.kwargs, request)
    return ended


tracers.append(_run)
