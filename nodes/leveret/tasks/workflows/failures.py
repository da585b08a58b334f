"""Reports a failed step or run like a failed task: to the log, the tracer and `task_failure`."""

from __future__ import annotations

import logging
from traceback import format_exception
from typing import Any

import trio

from leveret.task_protocol.histories.records import split_history_queue_name
from leveret.tasks import signals
from leveret.tasks.app import trace
from leveret.tasks.execution.runner import ExceptionInfo
from leveret.tasks.protocol.message import Request
from leveret.tasks.runtime import hook_thread
from leveret.tasks.runtime.current import current_call

from .attempt import task_for_step
from .scheduler import Step
from .writer import RunWriter

log = logging.getLogger("leveret.tasks.workflows")


async def report_failed_run(writer: RunWriter, error: BaseException) -> None:
    """Report the error that has ended a run."""
    request = Request(*split_history_queue_name(writer.run), (), {})
    await _report(writer.app, request, "(a workflow run)", error)


async def report_failed_step(writer: RunWriter, step: Step, key: str, error: BaseException) -> None:
    """Report the error of a step's last attempt."""
    args, kwargs = (step.call.args, step.call.keywords) if step.call else ((), {})
    request = Request(step.name, key, args, kwargs)
    request.retries = step.failed_attempts
    workflow, run_id = split_history_queue_name(writer.run)
    await _report(writer.app, request, f"(step {step.step_id} of {workflow}[{run_id}])", error)


async def _report(app: Any, request: Request, what: str, error: BaseException) -> None:
    try:
        info = ExceptionInfo(error, "".join(format_exception(error)))
        trace.log_failure(request, f"{what} raised unexpected", error, info.traceback)
        if signals.task_failure.receivers or trace.has_tracer():  # these may block
            task = task_for_step(app, request.task)
            await trio.to_thread.run_sync(_notify, task, request, info, abandon_on_cancel=True)
    except (Exception, SystemExit):  # a handler or the error's `repr` must not stop the run
        log.exception("could not report the failure of %s[%s]", request.task, request.id)


def _notify(task: Any, request: Request, info: ExceptionInfo) -> None:
    current_call.set((task, request))
    call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
    try:
        trace.trace_failure(request, task, info.exception)
        signals.task_failure.send(
            task, **call, exception=info.exception, traceback=info.tb, einfo=info
        )
    finally:
        hook_thread.database.close_in_thread()
