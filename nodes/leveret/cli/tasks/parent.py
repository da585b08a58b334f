"""The parent of a worker's process, which starts another one when a task has killed it.

It does nothing else, and has nothing of the project, so nothing of that can end it. Signals are for
the parent. Whoever ends a whole group of processes, such as systemd or Ctrl-C, also reaches the
worker itself, which takes only what its parent passes on: each signal counts once.
"""
# ruff: noqa: TID251 - it waits for a process, without a loop

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Final

import trio

from leveret.cli.exits import InternalFailure
from leveret.client import ClientError
from leveret.tasks.worker.processes import how_ended
from leveret.tasks.worker.record import Lost, Record
from leveret.tasks.worker.suspects import tell_dead

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP)
TOLD_WITHIN_S: Final = 2.0
"""How long a new process tries to tell other workers why the last one died."""
QUICK_S: Final = 60.0
FREE: Final = 3
PAUSE_MAX_S: Final = 30.0
"""A process that dies within `QUICK_S` is started at once for the first `FREE` times in a row, then
after a second, and twice as late each time."""


@dataclass
class Child:
    """What a worker's process has of its parent."""

    record: Record
    lost: Lost
    _orders: int

    @contextmanager
    def signals(self) -> Iterator[AsyncIterator[int]]:
        """Take signals from the parent, and none from anybody else."""
        for number in SIGNALS:
            # Not SIG_IGN, which the programs that tasks start would have, too.
            signal.signal(number, lambda *_: None)
        self.record.listen()
        yield self._passed_on()

    async def _passed_on(self) -> AsyncIterator[int]:
        while True:
            await trio.lowlevel.wait_readable(self._orders)
            numbers = os.read(self._orders, 64)
            for number in numbers or (signal.SIGTERM,):  # without a parent nobody can stop it
                yield number
            if not numbers:
                return


def with_parent() -> Child | None:
    """Go on in a new process, and in another one whenever that dies. The parent never returns.

    None: the program has threads by now, which a new process would lack, so there is no parent.
    """
    return None if threading.active_count() > 1 else _Parent().run()


class _Parent:
    def __init__(self) -> None:
        self._record = Record()
        self._pid = self._orders = 0
        self._is_over = self._is_renewed = False
        self._has_terminal = os.isatty(0)

    def run(self) -> Child:
        """Start processes until one ends in order, or a signal ends it."""
        handlers = {one: signal.getsignal(one) for one in SIGNALS}
        lost, quick = Lost(), 0
        while True:
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
            reads, self._orders = os.pipe()
            sys.stdout.flush()
            sys.stderr.flush()
            self._pid = os.fork()
            if not self._pid:
                os.close(self._orders)
                for number, handler in handlers.items():
                    signal.signal(number, handler)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
                return self._begun(lost, reads, quick)
            os.close(reads)
            for number, handler in handlers.items():
                # nohup is obeyed. A script's `&` ignores SIGINT, but Celery stops for it anyway.
                if number != signal.SIGHUP or handler != signal.SIG_IGN:
                    signal.signal(number, self._pass_on)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
            begun_at = time.monotonic()
            code, how = self._wait()
            os.close(self._orders)
            if self._is_over or (self._record.is_over and not self._is_renewed):
                sys.exit(code if self._record.is_over else 0)
            if not self._record.has_begun and not self._is_renewed and not lost.how:
                raise InternalFailure(f"the worker's process died while it was starting: {how}")
            is_quick = time.monotonic() - begun_at < QUICK_S and not self._is_renewed
            quick = quick + 1 if is_quick else 0
            lost = self._record.taken("" if self._is_renewed else how)
            self._is_renewed = False

    def _begun(self, lost: Lost, orders: int, quick: int) -> Child:
        """Go on in the new process."""
        pid = os.getpid()
        # What a task starts by a fork ends so, too, and is not the worker.
        atexit.register(lambda: self._record.end() if os.getpid() == pid else None)
        if (lost.suspects or lost.answers) and self._record.urls:

            async def tell() -> None:
                with trio.move_on_after(TOLD_WITHIN_S), suppress(ClientError):
                    await tell_dead(self._record.urls, lost)

            trio.run(tell)
        if quick > FREE:
            time.sleep(min(2 ** (quick - FREE - 1), PAUSE_MAX_S))
        return Child(self._record, lost, orders)

    def _pass_on(self, number: int, _frame: FrameType | None) -> None:
        """Have the worker stop: for good, or to begin again with SIGHUP from no terminal."""
        if number == signal.SIGHUP and not self._has_terminal and not self._is_over:
            self._is_renewed = True
        else:
            self._is_over, self._is_renewed = True, False
        number = signal.SIGTERM if number == signal.SIGHUP else number
        with suppress(OSError):  # it has just ended
            os.write(self._orders, bytes([number]))
            if not self._record.is_listening:
                os.kill(self._pid, signal.SIGTERM)

    def _wait(self) -> tuple[int, str]:
        """Wait for the end of the worker; return its exit code, and how it ended."""
        pid = 0
        while pid != self._pid:  # as the first process of a container it gets others, too
            pid, status = os.waitpid(-1, 0)
        code = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code, how_ended(code)
