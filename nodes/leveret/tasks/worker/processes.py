"""Tasks in processes: for what computes, what leaks, and what has to be ended at its time.

Each child imports the app anew and runs one task at a time. One that dies, or is killed at a hard
time limit, costs the task that it ran, and is replaced.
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
from leveret.tasks.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError
from leveret.tasks.finding import find_app
from leveret.tasks.message import Request
from leveret.tasks.running import Ended, run, run_in_loop, told

log = logging.getLogger("leveret.tasks.worker")

_spawning = multiprocessing.get_context("spawn")
"""A fork would take the worker's loop, its threads and its sockets along."""

Limits = tuple[float | None, float | None]
"""Hard and soft limit of time, in seconds."""
TELL: Final = "tell"
LEAVE_S: Final = 2.0
"""How long children may take to end, with what the program does then."""
ENDED: Final = "ended"
LOG: Final = "log"
READY: Final = "ready"


def how_ended(code: int | None) -> str:
    """Return in words how a process ended.

    Examples:
        >>> how_ended(-9), how_ended(7)
        ('signal 9 (SIGKILL)', 'exit code 7')
    """
    if code is None or code >= 0:
        return f"exit code {code}"
    names = {one.value: f" ({one.name})" for one in signal.Signals}
    return f"signal {-code}{names.get(-code, '')}"


class _Child:
    """One process, and the pipe to it."""

    def __init__(self, app: str) -> None:
        self._pipe, end = _spawning.Pipe()
        level = logging.getLogger().level
        self.process = _spawning.Process(target=_serve, args=(app, end, level), daemon=True)
        self.process.start()
        end.close()
        self.runs = 0
        self.memory_kib = 0

    def get_ready(self) -> None:
        """Wait until it has imported the app.

        Raises:
            EOFError: it is gone.
        """
        while (said := self._pipe.recv())[0] != READY:
            logging.getLogger(said[1].name).handle(said[1])

    def run(self, request: Request, soft_s: float | None) -> Ended:
        """Have the child run a task; waits.

        Raises:
            EOFError: it is gone.
        """
        self.runs += 1
        tell = request.tell
        self._pipe.send((request.copy(tell=None), soft_s))
        while True:
            what, said = self._pipe.recv()
            if what == ENDED:
                ended, self.memory_kib, request.children, request.added = said
                assert isinstance(ended, Ended)
                return ended
            if what == LOG:
                logging.getLogger(said.name).handle(said)
            elif tell is not None:
                tell(*said)

    def lost(self) -> WorkerLostError:
        """Return why it is gone."""
        self.process.join(1)
        return WorkerLostError(f"Worker exited prematurely: {how_ended(self.process.exitcode)}")

    def leave(self) -> None:
        """Have it end by itself, since nobody sends it tasks any more."""
        self._pipe.close()

    def end(self) -> None:
        """Kill it."""
        self.process.kill()
        self.process.join()
        self._pipe.close()


class Processes:
    """Children for the functions of one worker; each is started when it is needed, or by `begin`.

    app: where they find the app, as behind `-A`. runs_max, memory_max_kib: a child that has run so
    many tasks, or has come to use so much, is replaced.
    """

    def __init__(
        self, app: str, *, runs_max: int | None = None, memory_max_kib: int | None = None
    ) -> None:
        self._app = app
        self._runs_max = runs_max or float("inf")
        self._memory_max_kib = memory_max_kib or float("inf")
        self._leaving: list[_Child] = []
        self._idle: deque[_Child] = deque()
        self._all: set[_Child] = set()
        self._threads = trio.CapacityLimiter(float("inf"))

    @property
    def pids(self) -> list[int]:
        """The process IDs of the children."""
        return sorted(child.process.pid or 0 for child in self._all)

    async def begin(self, count: int) -> None:
        """Start children for the first tasks; return when they have imported the app."""

        async def begin_one() -> None:
            with suppress(WorkerLostError):  # the first task will tell it
                self._idle.append(await self._start())

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(begin_one)

    async def run(self, request: Request, limits: Limits) -> Ended | Exception:
        """Run a task in a child, and return how it ended, or why the child is gone.

        Cancelled, the child is killed.
        """
        hard, soft = limits
        ended: Ended | None = None
        try:
            child = self._idle.popleft() if self._idle else await self._start()
        except WorkerLostError as error:
            return error
        try:
            with trio.move_on_after(float("inf") if hard is None else hard):
                ended = await trio.to_thread.run_sync(
                    child.run, request, soft, limiter=self._threads, abandon_on_cancel=True
                )
        except (EOFError, OSError):
            return child.lost()
        finally:
            if ended is None:
                self._all.discard(child)
                child.end()
            elif child.runs >= self._runs_max or child.memory_kib > self._memory_max_kib:
                self._let_go(child)
            else:
                self._idle.append(child)
        return TimeLimitExceeded(hard) if ended is None else ended

    def _let_go(self, child: _Child) -> None:
        self._all.discard(child)
        child.leave()
        self._leaving = [one for one in self._leaving if one.process.is_alive()]
        self._leaving.append(child)

    def keep(self, most: int) -> None:
        """Let go of children that are idle, if there are more than `most`."""
        while self._idle and len(self._all) > most:
            self._let_go(self._idle.popleft())

    async def _start(self) -> _Child:
        """Return a child that has imported the app, which is no part of a task's time.

        Raises:
            WorkerLostError: it ended meanwhile.
        """
        signals.worker_before_create_process.send(self)
        child: _Child = await trio.to_thread.run_sync(_Child, self._app, limiter=self._threads)
        self._all.add(child)
        is_ready = False
        try:
            await trio.to_thread.run_sync(
                child.get_ready, limiter=self._threads, abandon_on_cancel=True
            )
            is_ready = True
        except (EOFError, OSError):
            raise child.lost() from None
        finally:
            if not is_ready:
                self._all.discard(child)
                child.end()
        return child

    def close(self) -> None:
        """End all children; those that have no task may do so by themselves."""
        self.keep(0)
        deadline = time.monotonic() + LEAVE_S
        for child in self._leaving:
            child.process.join(max(deadline - time.monotonic(), 0))
        for child in {*self._all, *self._leaving}:
            child.end()
        self._leaving.clear()
        self._all.clear()
        self._idle.clear()


# In the child


class _Parent(QueueHandler):
    """What a child tells its parent: among it what tasks log, for the parent's log."""

    def __init__(self, pipe: Connection) -> None:
        super().__init__(pipe)  # type: ignore[arg-type]  # `enqueue` alone uses it
        self._pipe = pipe

    def enqueue(self, record: logging.LogRecord) -> None:
        self._pipe.send((LOG, record))

    def send(self, what: str, said: object) -> None:
        """Send something else; threads of the task may log meanwhile."""
        self.acquire()
        try:
            self._pipe.send((what, said))
        finally:
            self.release()


def _serve(app_name: str, pipe: Connection, level: int) -> None:
    """Run tasks until the parent is gone."""
    parent = _Parent(pipe)
    logging.getLogger().addHandler(parent)
    logging.getLogger().setLevel(level)
    # Systemd and Ctrl-C reach all processes of a group, but only the worker is to act: it lets
    # running tasks end. Not SIG_IGN, or programs that tasks start would ignore them, too.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    Thread(target=_end_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, _interrupt)
    app = find_app(app_name)
    app.import_modules()
    app.on_after_fork.send(app)
    signals.worker_process_init.send(None)
    parent.send(READY, None)
    with suppress(EOFError, BrokenPipeError):
        while True:
            request, soft_s = pipe.recv()
            request.tell = _teller(parent)
            task = app.tasks[request.task]
            signal.setitimer(signal.ITIMER_REAL, 0 if task.is_async else soft_s or 0)
            try:
                if task.is_async:
                    ended = trio.run(run_in_loop, task, request, (None, soft_s))
                else:
                    ended = run(task, request)
            except SoftTimeLimitExceeded as error:  # between the task and its end
                ended = Ended(states.FAILURE, error, f"{error}\n")
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
            request.tell = None
            memory_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            called = request.children, request.added
            parent.send(ENDED, (_portable(ended), memory_kib, *called))
    signals.worker_process_shutdown.send(None, pid=os.getpid(), exitcode=0)


def _end_with_parent() -> None:
    """Leave no task behind that nobody waits for: the broker gives it to another worker."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _interrupt(_signal: int, _frame: Any) -> None:
    raise SoftTimeLimitExceeded


def _teller(parent: _Parent) -> Callable[[str, Any], None]:
    return lambda state, meta: parent.send(TELL, (state, meta))


class _Untravelled(Exception):
    """Stands for an exception that cannot be pickled; it is told by the other one's name."""

    def __init__(self, error: BaseException | dict[str, Any]) -> None:
        self.told = error if isinstance(error, dict) else told(error)
        super().__init__(self.told)

    def __str__(self) -> str:
        return f"{self.told['exc_type']}: {self.told['exc_message']}"


def _portable(ended: Ended) -> Ended:
    """The end of a task as it can travel to the parent."""
    try:
        pickle.loads(pickle.dumps(ended))  # noqa: S301 - our own, of a moment ago
    except Exception as reason:  # noqa: BLE001 - a value may refuse in any way
        if not isinstance(ended.value, BaseException):
            error: BaseException = TypeError(
                "the task's return value cannot be sent from the task's process to the worker: "
                f"{reason}"
            )
            return Ended(states.FAILURE, error, f"{error}\n", ended.runtime_s)
        return Ended(ended.state, _Untravelled(ended.value), ended.traceback, ended.runtime_s)
    return ended
