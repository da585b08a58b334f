"""One run of a task, wherever it runs: what is called around it, and how it ended.

What a task raises to tell its worker something (Retry, Ignore, Reject, a replacement) is an end as
any other, so that a worker, a test and `apply` judge alike.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from types import CoroutineType
from typing import Any, Final, NoReturn

import trio

from . import content, signals, states
from .current import running
from .exceptions import (
    Ignore,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    TaskPredicate,
    TimeLimitExceeded,
)
from .message import Request
from .runnable import Runnable
from .signature import Signature
from .within import ends, within_task

log = logging.getLogger("leveret.tasks.worker")

AnyTask = Any
REPLACED: Final = "REPLACED"


class Replaced(TaskPredicate):
    """Another signature runs in the task's place; made by `Task.replace`."""

    def __init__(self, sig: Signature) -> None:
        super().__init__(sig)
        self.sig = sig


@dataclass(frozen=True)
class Ended:
    """How a run ended. value: what the task gave, or raised."""

    state: str
    value: Any
    traceback: str | None = None
    runtime_s: float = 0.0

    @property
    def is_failure(self) -> bool:
        """Whether what it raised is told as its result."""
        return self.state == states.FAILURE


class _Replaceable:
    """A base class that `install_as_celery` can replace. Python doesn't allow that for `object`."""


class ExceptionInfo(_Replaceable):
    """The `einfo` of hooks and signals. `traceback` is the text, and `tb` is the object."""

    internal = False
    # Here, so that they hide the read-only properties of billiard's class.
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


class _Within:
    """While a task is the one that runs here."""

    __slots__ = ("_here", "_request", "_task", "_waits")

    def __init__(self, task: Runnable[..., Any, Any], request: Request) -> None:
        self._task, self._request = task, request

    def __enter__(self) -> None:
        self._here = running.set((self._task, self._request))
        self._waits = within_task.set(not self._request.is_eager)

    def __exit__(self, *_: object) -> None:
        running.reset(self._here)
        within_task.reset(self._waits)


def _begins(task: Runnable[..., Any, Any], request: Request) -> None:
    """Tell the handlers of signals, and the task's own hook."""
    if signals.task_prerun.receivers:
        call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
        signals.task_prerun.send(task, task=task, **call)
    task.before_start(request.id, request.args, request.kwargs)


tracers: Final[list[Callable[[Any, Request], Ended]]] = []
"""Runs tasks in place of `run_plainly`, if a tool asks for that by `app.trace`."""


def run(task: Runnable[..., Any, Any], request: Request) -> Ended:
    """Run a function's task; whatever it raises is in what is returned."""
    return (tracers[0] if tracers else run_plainly)(task, request)


def run_plainly(task: Runnable[..., Any, Any], request: Request) -> Ended:
    """Do as `run`, without a tool around it."""
    begun = time.perf_counter()
    with _Within(task, request):
        try:
            _begins(task, request)
            entry = task.entry
            request.is_entering = entry is task
            value = entry(*request.args, **request.kwargs)
            if type(value) is CoroutineType and not request.is_eager:
                _refuse_coroutine(value)
        except BaseException as error:
            if _is_for_others(request, error):
                raise
            return _told(task, request, _raised(task, request, error, begun))
        return _told(task, request, _returned(task, request, value, begun))


def _refuse_coroutine(coroutine: CoroutineType[Any, Any, Any]) -> NoReturn:
    """Fail a task that would otherwise count as done without having run."""
    coroutine.close()
    raise TypeError(
        f"the task returned the coroutine {coroutine.__qualname__}() without running it. Write "
        "the task, and every decorator's wrapper around it, with async def"
    )


async def run_async(task: Runnable[..., Any, Any], request: Request) -> Ended:
    """Run the task of an `async def`; cancelled, it is as if it had not begun."""
    begun = time.perf_counter()
    with _Within(task, request):
        try:
            _begins(task, request)
            entry = task.entry
            request.is_entering = entry is task
            value = await entry(*request.args, **request.kwargs)
        except BaseException as error:
            if _is_for_others(request, error):
                raise
            return _told(task, request, _raised(task, request, error, begun))
        return _told(task, request, _returned(task, request, value, begun))


async def run_in_loop(
    task: Runnable[..., Any, Any], request: Request, limits: tuple[float | None, float | None]
) -> Ended:
    """Do so within a hard and a soft limit of time."""
    given = [limit for limit in limits if limit is not None]
    if not given:
        return await run_async(task, request)
    with trio.move_on_after(min(given)):
        return await run_async(task, request)
    hard, soft = limits
    is_soft = soft is not None and (hard is None or soft <= hard)
    error = SoftTimeLimitExceeded(soft) if is_soft else TimeLimitExceeded(hard)
    return ended_from_outside(task, request, error)


def _is_for_others(request: Request, error: BaseException) -> bool:
    """Whether what a task raises is not its result.

    In a worker all but a cancellation is: `sys.exit`, or asyncio's CancelledError, end the task and
    not the worker. In a program's own place Ctrl-C, or the end of a test, goes through.
    """
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(trio.Cancelled) is not None
    if isinstance(error, trio.Cancelled):
        return True
    return request.is_eager and not isinstance(error, Exception | SystemExit)


def ended_from_outside(task: Runnable[..., Any, Any], request: Request, error: Exception) -> Ended:
    """Return the end of a run that a limit of time, or a crash, took from its place."""
    with _Within(task, request):
        return _told(task, request, _raised(task, request, error, time.perf_counter()))


def _told(task: AnyTask, request: Request, ended: Ended) -> Ended:
    """Tell the handlers of signals how a run ended."""
    call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
    if request.chain or request.callbacks or request.chord or ended.state != states.SUCCESS:
        request.keep_variables()  # before handlers of `task_postrun` reset them
    if ended.state == states.SUCCESS:
        if signals.task_success.receivers:
            signals.task_success.send(task, result=ended.value)
    elif ended.state == states.RETRY:
        if signals.task_retry.receivers:
            info = ExceptionInfo(ended.value, ended.traceback or "")
            signals.task_retry.send(task, request=request, reason=ended.value, einfo=info)
    elif ended.is_failure and signals.task_failure.receivers:
        error = ended.value
        said = {"exception": error, "traceback": error.__traceback__}
        info = ExceptionInfo(error, ended.traceback or "")
        signals.task_failure.send(task, **call, **said, einfo=info)
    if signals.task_postrun.receivers:
        signals.task_postrun.send(task, task=task, **call, retval=ended.value, state=ended.state)
    ends.pop(request.id, None)
    return ended


def _returned(task: AnyTask, request: Request, value: object, begun: float) -> Ended:
    if isinstance(request.again, Retry):  # retry(throw=False)
        return _raised(task, request, request.again, begun)
    ends[request.id] = states.SUCCESS, value, None
    try:
        task.on_success(value, request.id, request.args, request.kwargs)
        task.after_return(states.SUCCESS, value, request.id, request.args, request.kwargs, None)
    except (Exception, SystemExit) as error:
        if request.is_eager:
            return _raised(task, request, error, begun)
        # The task has done its work, so it must neither fail nor be retried.
        log.exception(
            "task %s[%s] succeeded, but one of its hooks (such as on_success) raised an exception",
            request.task,
            request.id,
        )
    return Ended(states.SUCCESS, value, runtime_s=time.perf_counter() - begun)


def _raised(task: AnyTask, request: Request, error: BaseException, begun: float) -> Ended:
    """Judge what a task raised, and tell its hooks."""
    error = task.autoretry(error)
    text = "".join(traceback.format_exception(type(error), error, _own(error.__traceback__)))
    runtime_s = time.perf_counter() - begun
    if isinstance(error, Ignore):
        return Ended(states.IGNORED, error, runtime_s=runtime_s)
    if isinstance(error, Reject) and error.requeue:  # else it never runs again, and has failed
        return Ended(states.REJECTED, error, runtime_s=runtime_s)
    if isinstance(error, Replaced):
        return Ended(REPLACED, error, runtime_s=runtime_s)
    info = ExceptionInfo(error, text)
    state = states.RETRY if isinstance(error, Retry) else states.FAILURE
    why = (isinstance(error, Retry) and error.exc) or error
    ends[request.id] = state, why, text
    try:
        if isinstance(error, Retry):
            task.on_retry(error.exc, request.id, request.args, request.kwargs, info)
        else:
            task.on_failure(error, request.id, request.args, request.kwargs, info)
            task.after_return(state, error, request.id, request.args, request.kwargs, info)
    except (Exception, SystemExit):  # noqa: BLE001 - told with the failure, which it must not hide
        text += f"\nand its hook raised:\n{traceback.format_exc()}"
    return Ended(state, error, text, runtime_s)


def _own(found: Any) -> Any:
    """The traceback from the task's own frame on."""
    return found.tb_next if found is not None and found.tb_next is not None else found


def told(error: BaseException) -> dict[str, Any]:
    """Return an exception as it stands in a result: by name, with arguments that JSON has."""
    if isinstance(error, Retry) and error.exc is not None:
        error = error.exc
    known = getattr(error, "told", None)
    if isinstance(known, dict):  # of a process from which it could not be brought
        return known
    arguments: list[Any] = []
    for argument in error.args:
        try:
            content.encode(argument, "json")
        except (TypeError, ValueError, RecursionError):
            arguments.append(repr(argument))
        else:
            arguments.append(argument)
    kind = type(error)
    return {"exc_type": kind.__qualname__, "exc_message": arguments, "exc_module": kind.__module__}
