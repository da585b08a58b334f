"""A process pool for tasks that are CPU-bound, leak memory, or must be killed on time.

Each child imports the app and runs one task at a time. If a child dies or is killed at a hard time
limit, only its task is lost, and the child is replaced.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import pickle
import resource
import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from logging.handlers import QueueHandler
from multiprocessing.connection import Connection
from threading import Thread
from typing import Any, Final

import trio

from leveret.tasks import signals, states
from leveret.tasks.app.loader import find_app
from leveret.tasks.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError
from leveret.tasks.execution.runner import (
    TaskOutcome,
    exception_to_dict,
    run_task,
    run_with_time_limits,
)
from leveret.tasks.protocol.message import Request

log = logging.getLogger("leveret.tasks.worker")

_spawn_context = multiprocessing.get_context("spawn")
"""Children are spawned instead of forked, so that they don't inherit the worker's event loop,
threads and sockets."""

TimeLimits = tuple[float | None, float | None]
"""The hard and the soft time limit, in seconds."""
STATE_MESSAGE: Final = "tell"
EXIT_TIMEOUT_S: Final = 2.0
"""How long children may take to exit, including the program's shutdown handlers."""
OUTCOME_MESSAGE: Final = "ended"
LOG_MESSAGE: Final = "log"
READY_MESSAGE: Final = "ready"


def describe_exit(code: int | None) -> str:
    """Describe a process's exit code in words.

    Examples:
        >>> describe_exit(-9), describe_exit(7)
        ('signal 9 (SIGKILL)', 'exit code 7')
    """
    if code is None or code >= 0:
        return f"exit code {code}"
    names = {one.value: f" ({one.name})" for one in signal.Signals}
    return f"signal {-code}{names.get(-code, '')}"


class _ChildProcess:
    """A child process and the pipe to it."""

    def __init__(self, app_path: str) -> None:
        self._pipe, child_end = _spawn_context.Pipe()
        level = logging.getLogger().level
        self.process = _spawn_context.Process(
            target=_child_main, args=(app_path, child_end, level), daemon=True
        )
        self.process.start()
        child_end.close()
        self.task_count = 0
        self.memory_kib = 0

    def wait_ready(self) -> None:
        """Block until the child has imported the app.

        Raises:
            EOFError: the child has died.
        """
        while (payload := self._pipe.recv())[0] != READY_MESSAGE:
            logging.getLogger(payload[1].name).handle(payload[1])

    def run(self, request: Request, soft_s: float | None) -> TaskOutcome:
        """Run a task in the child, and block until it has finished.

        Raises:
            EOFError: the child has died.
        """
        self.task_count += 1
        report_state = request.report_state
        self._pipe.send((request.copy(report_state=None), soft_s))
        while True:
            kind, payload = self._pipe.recv()
            if kind == OUTCOME_MESSAGE:
                outcome, self.memory_kib, request.children, request.added_to_chord = payload
                assert isinstance(outcome, TaskOutcome)
                return outcome
            if kind == LOG_MESSAGE:
                logging.getLogger(payload.name).handle(payload)
            elif report_state is not None:
                report_state(*payload)

    def worker_lost_error(self) -> WorkerLostError:
        """Return an error that describes how the child died."""
        self.process.join(1)
        return WorkerLostError(f"Worker exited prematurely: {describe_exit(self.process.exitcode)}")

    def request_exit(self) -> None:
        """Close the pipe, which makes the child exit."""
        self._pipe.close()

    def kill(self) -> None:
        """Kill the child, and wait for it."""
        self.process.kill()
        self.process.join()
        self._pipe.close()


class ProcessPool:
    """A worker's child processes, which are started on demand or by `prestart`.

    app: the app's import path, as for `-A`.
    runs_max, memory_max_kib: a child is replaced after this many tasks, or above this memory use.
    """

    def __init__(
        self, app: str, *, runs_max: int | None = None, memory_max_kib: int | None = None
    ) -> None:
        self._app_path = app
        self._runs_max = runs_max or float("inf")
        self._memory_max_kib = memory_max_kib or float("inf")
        self._exiting_children: list[_ChildProcess] = []
        self._idle_children: deque[_ChildProcess] = deque()
        self._children: set[_ChildProcess] = set()
        self._thread_limiter = trio.CapacityLimiter(float("inf"))

    @property
    def pids(self) -> list[int]:
        """The process IDs of the children."""
        return sorted(child.process.pid or 0 for child in self._children)

    async def prestart(self, count: int) -> None:
        """Start children for the first tasks; return when they have imported the app."""

        async def start_one() -> None:
            with suppress(WorkerLostError):  # the first task will report the error
                self._idle_children.append(await self._start_child())

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(start_one)

    async def run(self, request: Request, limits: TimeLimits) -> TaskOutcome | Exception:
        """Run a task in a child. Return its outcome, or an error if the child died or was killed.

        Cancellation kills the child.
        """
        hard, soft = limits
        outcome: TaskOutcome | None = None
        try:
            child = (
                self._idle_children.popleft() if self._idle_children else await self._start_child()
            )
        except WorkerLostError as error:
            return error
        try:
            with trio.move_on_after(float("inf") if hard is None else hard):
                outcome = await trio.to_thread.run_sync(
                    child.run, request, soft, limiter=self._thread_limiter, abandon_on_cancel=True
                )
        except (EOFError, OSError):
            return child.worker_lost_error()
        finally:
            if outcome is None:
                self._children.discard(child)
                child.kill()
            elif child.task_count >= self._runs_max or child.memory_kib > self._memory_max_kib:
                self._retire(child)
            else:
                self._idle_children.append(child)
        return TimeLimitExceeded(hard) if outcome is None else outcome

    def _retire(self, child: _ChildProcess) -> None:
        self._children.discard(child)
        child.request_exit()
        self._exiting_children = [one for one in self._exiting_children if one.process.is_alive()]
        self._exiting_children.append(child)

    def shrink_to(self, size: int) -> None:
        """Retire idle children while there are more than `size` children."""
        while self._idle_children and len(self._children) > size:
            self._retire(self._idle_children.popleft())

    async def _start_child(self) -> _ChildProcess:
        """Start a child and wait for it to import the app. Time limits don't include this.

        Raises:
            WorkerLostError: the child died while starting.
        """
        signals.worker_before_create_process.send(self)
        child: _ChildProcess = await trio.to_thread.run_sync(
            _ChildProcess, self._app_path, limiter=self._thread_limiter
        )
        self._children.add(child)
        is_ready = False
        try:
            await trio.to_thread.run_sync(
                child.wait_ready, limiter=self._thread_limiter, abandon_on_cancel=True
            )
            is_ready = True
        except (EOFError, OSError):
            raise child.worker_lost_error() from None
        finally:
            if not is_ready:
                self._children.discard(child)
                child.kill()
        return child

    def close(self) -> None:
        """Stop all children. Idle ones get time to exit cleanly, and the rest are killed."""
        self.shrink_to(0)
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        for child in self._exiting_children:
            child.process.join(max(deadline - time.monotonic(), 0))
        for child in {*self._children, *self._exiting_children}:
            child.kill()
        self._exiting_children.clear()
        self._children.clear()
        self._idle_children.clear()


# Code that runs in the child process


class _ParentPipe(QueueHandler):
    """The child's end of the pipe. As a log handler, it also forwards log records."""

    def __init__(self, pipe: Connection) -> None:
        super().__init__(pipe)  # type: ignore[arg-type]  # only `enqueue` uses it
        self._pipe = pipe

    def enqueue(self, record: logging.LogRecord) -> None:
        self._pipe.send((LOG_MESSAGE, record))

    def send(self, kind: str, payload: object) -> None:
        """Send a message under the handler's lock, because the task's threads may be logging."""
        self.acquire()
        try:
            self._pipe.send((kind, payload))
        finally:
            self.release()


def _child_main(app_name: str, pipe: Connection, log_level: int) -> None:
    """Run tasks until the parent closes the pipe."""
    parent = _ParentPipe(pipe)
    logging.getLogger().addHandler(parent)
    logging.getLogger().setLevel(log_level)
    # Systemd and Ctrl-C signal the whole process group, but only the worker should react, so that
    # running tasks can finish. Don't use SIG_IGN, because subprocesses of tasks would inherit it.
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(signal_number, lambda *_: None)
    Thread(target=_exit_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, _raise_soft_limit)
    app = find_app(app_name)
    app.import_modules()
    app.on_after_fork.send(app)
    signals.worker_process_init.send(None)
    parent.send(READY_MESSAGE, None)
    with suppress(EOFError, BrokenPipeError):
        while True:
            request, soft_s = pipe.recv()
            request.report_state = _state_reporter(parent)
            task = app.tasks[request.task]
            signal.setitimer(signal.ITIMER_REAL, 0 if task.is_async else soft_s or 0)
            try:
                if task.is_async:
                    outcome = trio.run(run_with_time_limits, task, request, (None, soft_s))
                else:
                    outcome = run_task(task, request)
            except SoftTimeLimitExceeded as error:  # raised just after the task returned
                outcome = TaskOutcome(states.FAILURE, error, f"{error}\n")
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
            request.report_state = None
            memory_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            called = request.children, request.added_to_chord
            parent.send(OUTCOME_MESSAGE, (_make_picklable(outcome), memory_kib, *called))
    signals.worker_process_shutdown.send(None, pid=os.getpid(), exitcode=0)


def _exit_with_parent() -> None:
    """Wait for the parent process to die, then exit, because the broker will redeliver the task."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _raise_soft_limit(_signal: int, _frame: Any) -> None:
    raise SoftTimeLimitExceeded


def _state_reporter(parent: _ParentPipe) -> Callable[[str, Any], None]:
    return lambda state, meta: parent.send(STATE_MESSAGE, (state, meta))


class _UnpicklableError(Exception):
    """Replaces an exception that can't be pickled. Results show the original's name."""

    def __init__(self, error: BaseException | dict[str, Any]) -> None:
        self.serialized_exception = error if isinstance(error, dict) else exception_to_dict(error)
        super().__init__(self.serialized_exception)

    def __str__(self) -> str:
        return (
            f"{self.serialized_exception['exc_type']}: {self.serialized_exception['exc_message']}"
        )


def _make_picklable(outcome: TaskOutcome) -> TaskOutcome:
    """Return the outcome in a form that can be pickled for the parent."""
    try:
        pickle.loads(pickle.dumps(outcome))  # noqa: S301 - we have just pickled it
    except Exception as reason:  # noqa: BLE001 - pickling may raise anything
        if not isinstance(outcome.value, BaseException):
            error: BaseException = TypeError(
                "the task's return value cannot be sent from the task's process to the worker: "
                f"{reason}"
            )
            return TaskOutcome(states.FAILURE, error, f"{error}\n", outcome.runtime_s)
        return TaskOutcome(
            outcome.state, _UnpicklableError(outcome.value), outcome.traceback, outcome.runtime_s
        )
    return outcome
