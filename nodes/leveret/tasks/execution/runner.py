"""Runs a task once, with its hooks and signals, and returns the outcome.

Control exceptions (`Retry`, `Ignore`, `Reject`, `Replaced`) become outcomes too, so that workers,
tests and `apply` handle them in the same way.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from types import CoroutineType
from typing import Any, Final, NoReturn, cast

import trio

from leveret.tasks import signals, states
from leveret.tasks.endpoint.shared_loop import is_cancellation
from leveret.tasks.exceptions import (
    Ignore,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    TaskPredicate,
    TimeLimitExceeded,
)
from leveret.tasks.protocol import serialization
from leveret.tasks.protocol.message import Request
from leveret.tasks.results.join_guard import finishing_tasks, within_task
from leveret.tasks.runtime.async_library import TRIO, explain_wrong_library, run_on
from leveret.tasks.runtime.current import current_call
from leveret.tasks.runtime.runnable import RunnableTask
from leveret.tasks.signature import Signature

log = logging.getLogger("leveret.tasks.worker")

AnyTask = Any
REPLACED: Final = "REPLACED"
may_wait_for_tasks: Final = ContextVar("may_wait_for_tasks", default=False)
"""Whether the pool lets tasks call `result.get()`, as Celery's gevent pool does."""


class Replaced(TaskPredicate):
    """Raised by `Task.replace`, to run another signature instead of the task."""

    def __init__(self, sig: Signature) -> None:
        super().__init__(sig)
        self.sig = sig


class TaskKilled(BaseException):
    """Raised in a task to end it. Its hooks don't run, because the worker reports the reason."""


@dataclass(frozen=True)
class TaskOutcome:
    """The outcome of one run of a task. `value` is the return value or the exception."""

    state: str
    value: Any
    traceback: str | None = None
    runtime_s: float = 0.0

    @property
    def is_failure(self) -> bool:
        """Whether the task failed, so that its exception becomes its result."""
        return self.state == states.FAILURE


class _ExceptionInfoBase:
    """A placeholder base class that `install_as_celery` replaces with billiard's `ExceptionInfo`.

    Python can't change the bases of a class that inherits directly from `object`.
    """


class ExceptionInfo(_ExceptionInfoBase):
    """The `einfo` argument of task hooks and signals, which describes an exception.

    `traceback` is the formatted traceback, and `tb` is the traceback object.
    """

    internal = False
    # These class attributes shadow the read-only properties of billiard's class, so that they can
    # be set.
    exception: Any = None
    type: Any = None
    exc_info: Any = None

    def __init__(self, exception: BaseException, text: str) -> None:
        self.exception = exception
        self.type = type(exception)
        self.traceback = text
        self.tb = exception.__traceback__
        self.exc_info = self.type, exception, self.tb

    def __str__(self) -> str:
        return self.traceback


class _CurrentTaskScope:
    """A context manager that makes a task and its request current."""

    __slots__ = ("_call_token", "_join_guard_token", "_request", "_task")

    def __init__(self, task: RunnableTask[..., Any, Any], request: Request) -> None:
        self._task, self._request = task, request

    def __enter__(self) -> None:
        self._call_token = current_call.set((self._task, self._request))
        may_wait = self._request.is_eager or may_wait_for_tasks.get()
        self._join_guard_token = within_task.set(not may_wait)

    def __exit__(self, *_: object) -> None:
        current_call.reset(self._call_token)
        within_task.reset(self._join_guard_token)


def _call_fields(request: Request) -> dict[str, Any]:
    return {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}


def _before_run(task: RunnableTask[..., Any, Any], request: Request) -> None:
    """Send `task_prerun`, and call the task's `before_start` hook."""
    if signals.task_prerun.receivers:
        signals.task_prerun.send(task, task=task, **_call_fields(request))
    task.before_start(request.id, request.args, request.kwargs)


tracers: Final[list[Callable[[Any, Request], TaskOutcome]]] = []
"""The registered wrappers around running a task. `run_task` calls the first one. `app.trace` adds a
wrapper, so that tools such as Sentry can hook into task runs."""


def run_task(task: RunnableTask[..., Any, Any], request: Request) -> TaskOutcome:
    """Run a synchronous task. Its exceptions are captured in the outcome."""
    return (tracers[0] if tracers else run_untraced)(task, request)


def run_untraced(task: RunnableTask[..., Any, Any], request: Request) -> TaskOutcome:
    """Run a synchronous task without any tracer, and return its outcome."""
    started_at = time.perf_counter()
    with _CurrentTaskScope(task, request):
        try:
            _before_run(task, request)
            entry = task.entry
            request.is_called_by_worker = entry is task
            args, kwargs = task._convert_arguments(request.args, request.kwargs)
            value = entry(*args, **kwargs)
            if type(value) is CoroutineType and not request.is_eager:
                _refuse_coroutine(value)
        except BaseException as error:
            if _should_propagate(request, error):
                raise
            return _send_outcome_signals(
                task, request, _handle_exception(task, request, error, started_at)
            )
        return _send_outcome_signals(
            task, request, _handle_return(task, request, value, started_at)
        )


def _refuse_coroutine(coroutine: CoroutineType[Any, Any, Any]) -> NoReturn:
    """Raise TypeError for a synchronous task that returned a coroutine.

    Otherwise the task would count as successful although its code never ran.
    """
    coroutine.close()
    raise TypeError(
        f"the task returned the coroutine {coroutine.__qualname__}() without running it. Write "
        "the task, and every decorator's wrapper around it, with async def"
    )


async def run_async_task(task: AnyTask, request: Request) -> TaskOutcome:
    """Run an `async def` task on its library. Cancellation propagates, and produces no outcome."""
    if task.app._lifespan.needs_start:  # an eager call, or a task that is isolated in a process
        await task.app._lifespan.start()
    library = task._choose_async_library(task.app.conf)
    return await run_on(library, partial(_run_in_current_loop, task, request, library))


async def _run_in_current_loop(
    task: RunnableTask[..., Any, Any], request: Request, library: str
) -> TaskOutcome:
    started_at = time.perf_counter()
    with _CurrentTaskScope(task, request):
        try:
            _before_run(task, request)
            entry = task.entry
            request.is_called_by_worker = entry is task
            args, kwargs = task._convert_arguments(request.args, request.kwargs)
            value = await entry(*args, **kwargs)
        except BaseException as error:
            if _should_propagate(request, error):
                raise
            explain_wrong_library(error, library)
            return _send_outcome_signals(
                task, request, _handle_exception(task, request, error, started_at)
            )
        return _send_outcome_signals(
            task, request, _handle_return(task, request, value, started_at)
        )


async def run_with_time_limits(
    task: RunnableTask[..., Any, Any], request: Request, limits: tuple[float | None, float | None]
) -> TaskOutcome:
    """Run an `async def` task under `limits`, the hard and soft time limit in seconds."""
    if limits == (None, None):
        return await run_async_task(task, request)
    with trio.move_on_after(min(limit for limit in limits if limit is not None)):
        return await run_async_task(task, request)
    hard, soft = limits
    is_soft = soft is not None and (hard is None or soft <= hard)
    error = SoftTimeLimitExceeded(soft) if is_soft else TimeLimitExceeded(hard)
    if task._choose_async_library(cast("Any", task).app.conf) == TRIO:
        return fail_externally(task, request, error)
    # The hooks may block, and the shared loop may be blocked.
    return await trio.to_thread.run_sync(fail_externally, task, request, error)


async def call_async_task(task: AnyTask, /, *args: Any, **kwargs: Any) -> Any:
    """Call an `async def` task directly, without its hooks, on its library."""
    return await run_on(task._choose_async_library(task.app.conf), partial(task, *args, **kwargs))


def _should_propagate(request: Request, error: BaseException) -> bool:
    """Return whether an exception should propagate instead of becoming the task's result.

    In a worker, only the worker's own cancellation and `TaskKilled` propagate: `sys.exit` and any
    other `CancelledError` fail the task, not the worker. In eager mode, exceptions such as
    `KeyboardInterrupt` propagate too.
    """
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(trio.Cancelled) is not None
    if isinstance(error, trio.Cancelled | TaskKilled) or is_cancellation(error):
        return True
    return request.is_eager and not isinstance(error, Exception | SystemExit)


def fail_externally(
    task: RunnableTask[..., Any, Any], request: Request, error: Exception
) -> TaskOutcome:
    """Run the hooks and return the outcome for a task killed by a time limit or a crash."""
    with _CurrentTaskScope(task, request):
        return _send_outcome_signals(
            task, request, _handle_exception(task, request, error, time.perf_counter())
        )


def _send_outcome_signals(task: AnyTask, request: Request, outcome: TaskOutcome) -> TaskOutcome:
    """Send the signals for the task's outcome, and return the outcome."""
    if request.chain or request.callbacks or request.chord or outcome.state != states.SUCCESS:
        request.save_context()  # before handlers of `task_postrun` reset them
    if outcome.state == states.SUCCESS:
        if signals.task_success.receivers:
            signals.task_success.send(task, result=outcome.value)
    elif outcome.state == states.RETRY:
        if signals.task_retry.receivers:
            info = ExceptionInfo(outcome.value, outcome.traceback or "")
            signals.task_retry.send(task, request=request, reason=outcome.value, einfo=info)
    elif outcome.is_failure and signals.task_failure.receivers:
        error = outcome.value
        details = {"exception": error, "traceback": error.__traceback__}
        info = ExceptionInfo(error, outcome.traceback or "")
        signals.task_failure.send(task, **_call_fields(request), **details, einfo=info)
    if signals.task_postrun.receivers:
        signals.task_postrun.send(
            task, task=task, **_call_fields(request), retval=outcome.value, state=outcome.state
        )
    finishing_tasks.pop(request.id, None)
    return outcome


def _handle_return(
    task: AnyTask, request: Request, value: object, started_at: float
) -> TaskOutcome:
    if isinstance(request.pending_retry, Retry):  # retry(throw=False)
        return _handle_exception(task, request, request.pending_retry, started_at)
    finishing_tasks[request.id] = states.SUCCESS, value, None
    try:
        task.on_success(value, request.id, request.args, request.kwargs)
        task.after_return(states.SUCCESS, value, request.id, request.args, request.kwargs, None)
    except (Exception, SystemExit) as error:
        if request.is_eager:
            return _handle_exception(task, request, error, started_at)
        # The task has done its work, so it must neither fail nor be retried.
        log.exception(
            "task %s[%s] succeeded, but one of its hooks (such as on_success) raised an exception",
            request.task,
            request.id,
        )
    return TaskOutcome(states.SUCCESS, value, runtime_s=time.perf_counter() - started_at)


def _handle_exception(
    task: AnyTask, request: Request, error: BaseException, started_at: float
) -> TaskOutcome:
    """Convert a task's exception to an outcome, and call its failure or retry hooks."""
    error = task.autoretry(error)
    traceback_text = "".join(
        traceback.format_exception(type(error), error, _strip_runner_frame(error.__traceback__))
    )
    runtime_s = time.perf_counter() - started_at
    if isinstance(error, Ignore):
        return TaskOutcome(states.IGNORED, error, runtime_s=runtime_s)
    if isinstance(error, Reject) and error.requeue:  # without requeue, it counts as a failure
        return TaskOutcome(states.REJECTED, error, runtime_s=runtime_s)
    if isinstance(error, Replaced):
        return TaskOutcome(REPLACED, error, runtime_s=runtime_s)
    info = ExceptionInfo(error, traceback_text)
    state = states.RETRY if isinstance(error, Retry) else states.FAILURE
    cause = (isinstance(error, Retry) and error.exc) or error
    finishing_tasks[request.id] = state, cause, traceback_text
    try:
        if isinstance(error, Retry):
            task.on_retry(error.exc, request.id, request.args, request.kwargs, info)
        else:
            task.on_failure(error, request.id, request.args, request.kwargs, info)
            task.after_return(state, error, request.id, request.args, request.kwargs, info)
    except (Exception, SystemExit):  # noqa: BLE001 - appended to the traceback, so it doesn't hide the failure
        traceback_text += f"\nand its hook raised:\n{traceback.format_exc()}"
    return TaskOutcome(state, error, traceback_text, runtime_s)


def _strip_runner_frame(tb: Any) -> Any:
    """Drop our own first frame, so that the traceback starts in the task."""
    return tb.tb_next if tb is not None and tb.tb_next is not None else tb


def exception_to_dict(error: BaseException) -> dict[str, Any]:
    """Serialize an exception for a result: its type name and JSON-compatible arguments."""
    if isinstance(error, Retry) and error.exc is not None:
        error = error.exc
    serialized = getattr(error, "serialized_exception", None)
    if isinstance(serialized, dict):  # a stand-in for an exception that couldn't leave its process
        return serialized
    arguments: list[Any] = []
    for argument in error.args:
        try:
            serialization.encode(argument, "json")
        except (TypeError, ValueError, RecursionError):
            arguments.append(repr(argument))
        else:
            arguments.append(argument)
    error_class = type(error)
    return {
        "exc_type": error_class.__qualname__,
        "exc_message": arguments,
        "exc_module": error_class.__module__,
    }
