"""What the channels of the blocking face use of their connection: its lock, and waiting."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager
from typing import Final, TypeVar

from leveret.client.attempts import Attempts
from leveret.client.core.connection import ConnectionCore, State
from leveret.client.core.outcome import Outcome
from leveret.client.errors import Misuse, TimedOut
from leveret.client.face import OUTPUT_MAX, ConnectionFace

from .transport import Transport

TICK_S: Final = 0.02
"""How long acknowledgements wait at most for company."""

T = TypeVar("T")


class _Together:
    """The block of `Traffic.together`. Every publish has one, and a generator would cost more."""

    __slots__ = ("_traffic", "_was_gathering")

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic

    def __enter__(self) -> None:
        traffic = self._traffic
        traffic._lock.acquire()
        self._was_gathering, traffic._is_gathering = traffic._is_gathering, True

    def __exit__(self, *_: object) -> None:
        traffic = self._traffic
        try:
            traffic._is_gathering = self._was_gathering
            traffic._flush()
        finally:
            traffic._lock.release()


class Traffic(ConnectionFace):
    """The part of `Connection` that its channels use."""

    def __init__(self, core: ConnectionCore, attempts: Attempts, timeout_s: float) -> None:
        super().__init__(core, attempts)
        self.timeout_s = timeout_s
        """Seconds that any one call may take."""
        self._lock = threading.RLock()
        core.wire.lock = self._lock
        self._thread: threading.Thread | None = None
        self._transport: Transport | None = None
        self._unsendable: OSError | None = None
        """Why the transport takes nothing more."""
        self._is_ticking = False
        self._is_gathering = False
        """Whoever holds the lock writes all that comes, in the end."""
        self._has_spoken = False
        self._pause = threading.Event()

    def together(self) -> AbstractContextManager[None]:
        """Send all messages that are published in the block with one write, at its end.

        This suits a few hundred short messages. Other calls wait meanwhile, so use only
        `Channel.publish_soon` in the block, and don't wait for anything.

        Examples:
            >>> with connect(url) as connection, connection.channel() as channel:
            ...     queue = channel.declare_queue(exclusive=True)
            ...     with connection.together():
            ...         sent = [channel.publish_soon(b"hare", queue.name) for _ in range(3)]
            ...     print([done.result(timeout=10) for done in sent])
            [None, None, None]
        """
        return _Together(self)

    def _is_locked_here(self) -> bool:
        """Whether this thread holds the lock, so that it must not wait for another one."""
        return self._lock._is_owned()  # type: ignore[attr-defined,no-any-return]  # as Condition

    def _wake(self) -> None:
        """The core has something to be written: at the latest at the next tick."""
        if not self._is_ticking and not self._is_gathering:
            self._is_ticking = True
            if self._transport is not None:
                self._transport.wake()

    def _flush(self) -> None:
        """Write what there is, as far as the socket takes it; under the lock."""
        self._ensure_thread()
        transport = self._transport
        if transport is None or self._is_gathering:
            return
        data = self._core.wire.take_output()
        if data:
            self._has_spoken = True
            try:
                transport.send(data)
            except OSError as error:
                # The broker's last words, which say more, may wait to be read.
                self._unsendable = error
                transport.wake()

    def _wait(self, outcome: Outcome[T], timeout_s: float | None = None) -> T:
        """The value of `outcome`, when it is done.

        Raises:
            ClientError: it failed. TimedOut: it is not done in time.
        """
        if not outcome.is_done:
            if threading.current_thread() is self._thread:
                raise Misuse(
                    "this method waits for the broker, so it would hang inside a callback. Call "
                    "it from another thread"
                )
            woken = threading.Lock()
            woken.acquire()
            with self._lock:
                if not outcome.is_done:
                    others = outcome.notify

                    def wake(done: Outcome[T]) -> None:
                        woken.release()
                        if others is not None:
                            others(done)

                    outcome.notify = wake
            limit_s = self.timeout_s if timeout_s is None else timeout_s
            if not outcome.is_done and not woken.acquire(
                timeout=-1 if limit_s == float("inf") else max(limit_s, 0)
            ):
                raise TimedOut(f"the broker did not answer within {limit_s:g} s")
        return outcome.result()

    def _wait_ready(self) -> None:
        """Wait until there is a broker to talk to.

        Raises:
            ClientError: the connection is closed.
        """
        while self._core.state is not State.READY:
            with self._lock:
                self._core.check()
                self._ensure_thread()
                ready = self._core.ready
            self._wait(ready)

    def _wait_unblocked(self) -> None:
        """Wait until the broker takes publishes."""
        while self._core.blocked is not None:
            outcome: Outcome[None] = Outcome()
            with self._lock:
                if self._core.blocked is None:
                    return
                self._core.unblocked.append(outcome)
            self._wait(outcome)

    def _wait_room(self) -> None:
        """Wait while too much waits to be written."""
        while (transport := self._transport) is not None and transport.unsent > OUTPUT_MAX:
            self._pause.wait(TICK_S)
            self._core.check()

    def _ensure_thread(self) -> None:
        if self._thread is None and not self._core.is_closed:
            self._thread = threading.Thread(target=self._keep, name="leveret.client", daemon=True)
            self._thread.start()

    def _keep(self) -> None:
        """What the connection's own thread does."""
        raise NotImplementedError
