"""Hooks that run in the worker itself, like those of `celery.worker.request.Request`.

Unlike the hooks of a task, they also see time limits. Set `Request` of a task class to a subclass.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from typing import Any, cast

from leveret.tasks import states
from leveret.tasks.configuration import named
from leveret.tasks.context import Context
from leveret.tasks.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from leveret.tasks.message import Request as Call
from leveret.tasks.running import Ended, ExceptionInfo

__all__ = ["Request"]

log = logging.getLogger("leveret.tasks.worker")


class Request:
    """One call of a task, with the attributes of `task.request`; `task` is the task itself."""

    def __init__(self, message: Any, *, task: Any, app: Any = None, **_: object) -> None:
        # Tests pass a message with `headers` and a decoded `body`, as Celery's worker does.
        self._call = message if type(message) is Call else _call_in(message)
        self.task = task
        self.app = app or getattr(task, "app", None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Called before the task starts."""

    def on_timeout(self, soft: bool, timeout: float | None) -> None:  # noqa: FBT001 - as in Celery
        """Called when a time limit has ended the task."""

    def on_success(self, failed__retval__runtime: tuple[int, Any, float], **_: object) -> None:
        """Called when the task has returned a value."""

    def on_retry(self, exc_info: ExceptionInfo) -> None:
        """Called when the task will run again."""

    def on_failure(
        self,
        exc_info: ExceptionInfo,
        send_failed_event: bool = True,  # noqa: FBT001, FBT002 - as in Celery
        return_ok: bool = False,  # noqa: FBT001, FBT002
    ) -> None:
        """Called when the task has failed, also if its process died."""


def _call_in(message: Any) -> Call:
    """Return the call that a message describes, if its body is decoded."""
    body = getattr(message, "body", None)
    if not isinstance(body, list | tuple):
        return cast("Call", message)
    args, kwargs, embed = body
    values = {**message.headers, **(embed or {}), "args": args, "kwargs": kwargs}
    return Context(values, hostname=socket.gethostname())


def accepted(task: Any, request: Call) -> Request | None:
    """Create the task's own `Request` for a call that starts; return None if that fails."""
    try:
        kind = named(task.Request) if isinstance(task.Request, str) else task.Request
        hooks: Request = kind(request, task=task, app=task.app, hostname=request.hostname)
        hooks.on_accepted(os.getpid(), time.monotonic())
    except Exception:
        log.exception(
            "the custom Request class of task %s failed in its constructor or in on_accepted()",
            task.name,
        )
        return None
    return hooks


def finished(hooks: Request, ended: Ended, limits: tuple[float | None, float | None]) -> None:
    """Call the hooks for the end of a call."""
    try:
        if ended.state == states.SUCCESS:
            hooks.on_success((0, ended.value, ended.runtime_s))
            return
        info = ExceptionInfo(ended.value, ended.traceback or "")
        if isinstance(ended.value, SoftTimeLimitExceeded | TimeLimitExceeded):
            is_soft = isinstance(ended.value, SoftTimeLimitExceeded)
            hooks.on_timeout(is_soft, limits[is_soft])
        if ended.state == states.RETRY:
            hooks.on_retry(info)
        elif ended.is_failure:
            hooks.on_failure(info)
    except Exception:
        log.exception("the Request class of task %s raised an exception", hooks.task.name)
