"""Signals: functions of the program that are called when something happens to its tasks.

    from leveret.tasks.signals import task_failure

    @task_failure.connect(sender=fetch)
    def alarm(sender, task_id, exception, **_):
        ...

Names and arguments are Celery's. A handler runs where the thing happens, so what it takes its time
for, its task waits for; one that raises is logged, and harms nothing. `sys.exit` is an error like
any other, but in the handlers of a start, which may decide that there is none.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, overload

from .parameters import signature_of

log = logging.getLogger(__name__)

Handler = Callable[..., object]
F = TypeVar("F", bound=Handler)


def _mark(target: object) -> Hashable:
    """What tells whether two are the same: names by their letters, others by identity."""
    if isinstance(target, str | bytes):
        return target
    bound = getattr(target, "__func__", None)
    return id(target) if bound is None else (id(getattr(target, "__self__", None)), id(bound))


class _Connection(NamedTuple):
    """A handler, and whose signals it is for. sender: None is anybody."""

    uid: Hashable
    sender: Hashable | None
    find: Callable[[], Handler | None]


class Signal:
    """Something that happens, and who wants to hear of it.

    Examples:
        >>> moved = Signal("moved")
        >>> @moved.connect(sender="hare")
        ... def told(sender: str, *, to: str, **_: object) -> str:
        ...     return f"{sender} is in the {to}"
        >>> [answer for _, answer in moved.send("hare", to="field")]
        ['hare is in the field']
        >>> moved.send("fox", to="wood")
        []
    """

    def __init__(self, name: str = "", *, may_exit: bool = False, **_: object) -> None:
        self.name = name
        self._may_exit = may_exit
        self.receivers: tuple[_Connection, ...] = ()
        """Replaced whole: who sends needs no lock."""
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return f"<Signal: {self.name}>"

    @overload
    def connect(self, handler: F, /, **options: Any) -> F: ...
    @overload
    def connect(self, /, **options: Any) -> Callable[[F], F]: ...

    def connect(
        self,
        handler: Any = None,
        /,
        sender: object = None,
        *,
        weak: bool = True,
        dispatch_uid: Hashable = None,
        **_: object,
    ) -> Any:
        """Have a function called; also as a decorator, with options or without.

        sender: only for this one, a task or its name. weak: it is forgotten with its last other
        reference, so a function within another one needs `weak=False`. dispatch_uid: a name under
        which a handler is connected once, however often its module is imported.
        """
        if handler is None:
            return partial(self.connect, sender=sender, weak=weak, dispatch_uid=dispatch_uid)
        find: Callable[[], Handler | None]
        if not weak:
            find = lambda: handler  # noqa: E731 - as the references beside it are called
        elif hasattr(handler, "__self__") and hasattr(handler, "__func__"):
            find = weakref.WeakMethod(handler)
        else:
            find = weakref.ref(handler)
        new = _Connection(
            _mark(handler) if dispatch_uid is None else dispatch_uid,
            None if sender is None else _mark(sender),
            find,
        )
        with self._lock:
            alive = [one for one in self.receivers if one.find() is not None]
            if not any(one[:2] == new[:2] for one in alive):
                alive.append(new)
            self.receivers = tuple(alive)
        return handler

    def disconnect(
        self,
        handler: Handler | None = None,
        sender: object = None,
        *,
        dispatch_uid: Hashable = None,
        **_: object,
    ) -> bool:
        """Have a function called no longer; whether it was."""
        uid = _mark(handler) if dispatch_uid is None else dispatch_uid
        wanted = (uid, None if sender is None else _mark(sender))
        with self._lock:
            before = self.receivers
            self.receivers = tuple(one for one in before if one[:2] != wanted)
            return len(before) != len(self.receivers)

    def has_listeners(self, sender: object = None) -> bool:
        """Whether somebody hears what this sender sends."""
        return bool(self._handlers(sender))

    def _handlers(self, sender: object) -> list[Handler]:
        mark = None if sender is None else _mark(sender)
        found = [one.find() for one in self.receivers if one.sender in {None, mark}]
        return [handler for handler in found if handler is not None]

    def send(self, sender: object = None, **said: object) -> list[tuple[Handler, object]]:
        """Call the handlers; return each with its answer, or with what it raised."""
        answers: list[tuple[Handler, object]] = []
        for handler in self._handlers(sender) if self.receivers else ():
            try:
                answer = handler(signal=self, sender=sender, **said)
            except (Exception, SystemExit) as error:
                if self._may_exit and isinstance(error, SystemExit):
                    log.error(  # noqa: TRY400
                        "the worker or scheduler will not start, because a %s handler raised "
                        "SystemExit. The handler is %r",
                        self.name,
                        handler,
                    )
                    raise
                log.exception(
                    "a handler of the signal %s raised an exception; the handler is %r",
                    self.name,
                    handler,
                )
                answer = error
            answers.append((handler, answer))
        return answers

    send_robust = send


class Once(Signal):
    """A signal of an app's start: each handler is called once, and may end the start by raising.

    Examples:
        >>> ready = Once("ready")
        >>> _ = ready.connect(lambda sender: print(sender))
        >>> _ = ready.send("farm"), ready.send("farm")
        farm
    """

    def connect(self, handler: Any = None, /, **options: Any) -> Any:
        options.setdefault("weak", False)
        if handler is None:
            return super().connect(**options)
        return super().connect(handler, **options)

    def send(self, sender: object = None, **said: object) -> list[tuple[Handler, object]]:
        handlers = self._handlers(sender)
        self.receivers = ()
        return [(handler, self._call(handler, sender, said)) for handler in handlers]

    def _call(self, handler: Handler, sender: object, said: dict[str, object]) -> object:
        """Pass Celery's keyword arguments, or only the sender if the handler doesn't take them."""
        named = {"signal": self, "sender": sender, "source": getattr(sender, "conf", None), **said}
        try:
            signature_of(handler).bind(**named)
        except (TypeError, ValueError):
            return handler(sender, **said)
        return handler(**named)


# Of who calls. sender: the task's name.
before_task_publish: Final = Signal("before_task_publish")
"""A message is about to leave: body (args, kwargs, embed), exchange, routing_key, headers,
properties, declare, retry_policy. Handlers may change `headers`, `properties` and the kwargs."""
after_task_publish: Final = Signal("after_task_publish")
"""The broker has it: body, exchange, routing_key, headers."""

# Of the place where a task runs. sender: the task.
task_prerun: Final = Signal("task_prerun")
"""It begins: task_id, task, args, kwargs."""
task_postrun: Final = Signal("task_postrun")
"""It has ended in any way: task_id, task, args, kwargs, retval, state."""
task_success: Final = Signal("task_success")
"""It gave a value: result."""
task_failure: Final = Signal("task_failure")
"""It raised: task_id, exception, args, kwargs, traceback, einfo."""
task_retry: Final = Signal("task_retry")
"""It is to run again: request, reason, einfo."""
state_updated: Final = Signal("state_updated")
"""It has called `update_state`: state, meta. Celery doesn't have this signal."""
task_internal_error: Final = Signal("task_internal_error")
"""A worker couldn't handle its message. sender: the task's name. task_id, request, exception."""

# Of a worker. sender: the task, or the worker for messages that are none.
task_received: Final = Signal("task_received")
"""A message has come: request."""
task_revoked: Final = Signal("task_revoked")
"""It does not run, or was ended: request, terminated, signum, expired."""
task_unknown: Final = Signal("task_unknown")
"""There is no such task here: name, id, message, exc."""
task_rejected: Final = Signal("task_rejected")
"""A message that is no task, or may not be read: message, exc."""

# The life of a worker. sender: the worker, but for the first two: its name.
celeryd_init: Final = Signal("celeryd_init", may_exit=True)
"""Before it is made, with the place to change its settings: instance, conf, options."""
celeryd_after_setup: Final = Signal("celeryd_after_setup", may_exit=True)
"""It is made, and does not consume yet: instance, conf."""
worker_init: Final = Signal("worker_init", may_exit=True)
"""It starts."""
worker_ready: Final = Signal("worker_ready")
"""It takes tasks."""
worker_shutting_down: Final = Signal("worker_shutting_down")
"""It takes no more: sig, how, exitcode."""
worker_shutdown: Final = Signal("worker_shutdown")
"""It has ended."""
worker_process_init: Final = Signal("worker_process_init")
"""In a process for tasks, before its first one."""
worker_before_create_process: Final = Signal("worker_before_create_process")
"""A process for tasks is about to be started."""
worker_process_shutdown: Final = Signal("worker_process_shutdown")
"""In a process for tasks, before it ends: pid, exitcode."""
heartbeat_sent: Final = Signal("heartbeat_sent")
"""Monitors were told that the worker lives."""
import_modules: Final = Signal("import_modules")
"""A worker imports the modules with tasks. sender: the app."""

# Periodic tasks. sender: what sends them.
beat_init: Final = Signal("beat_init", may_exit=True)
"""`leveret beat` starts."""
beat_embedded_init: Final = Signal("beat_embedded_init")
"""A worker with -B starts."""

# The log of a worker.
setup_logging: Final = Signal("setup_logging")
"""Who connects to it sets up the log, and we do not: loglevel, logfile, format, colorize."""
after_setup_logger: Final = Signal("after_setup_logger")
"""The log is set up: logger, loglevel, logfile, format, colorize."""
after_setup_task_logger: Final = Signal("after_setup_task_logger")
"""Likewise for the logger of tasks."""

# Of Celery's pool for eventlet. Here `-P eventlet` runs functions in threads, so nobody sends them.
eventlet_pool_started: Final = Signal("eventlet_pool_started")
eventlet_pool_preshutdown: Final = Signal("eventlet_pool_preshutdown")
eventlet_pool_postshutdown: Final = Signal("eventlet_pool_postshutdown")
eventlet_pool_apply: Final = Signal("eventlet_pool_apply")
