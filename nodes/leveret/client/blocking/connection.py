"""The blocking face of a connection: its thread, its locks, and what becomes of it in a fork.

Threads of the program call the core under one lock, and write what comes of it themselves, as far
as the socket takes it; so a publish costs no change of threads on its way out. The connection's
own thread reads, and does what is due at a time: heartbeats, new attempts, acknowledgements that
nobody has flushed. It holds the lock only while the core is at work, never while it waits.
"""

from __future__ import annotations

import atexit
import logging
import os
import secrets
import ssl
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from random import Random
from typing import Self

from leveret.client.address import Address, Target, parse_url
from leveret.client.attempts import Attempts, log_loss
from leveret.client.core.connection import ConnectionCore, State, closed_by_program
from leveret.client.core.outcome import Outcome
from leveret.client.errors import ClientError, ConnectionLost, TimedOut
from leveret.client.face import CLOSE_WITHIN_S, SILENCE_MAX
from leveret.client.reasons import reason_of
from leveret.client.results import ConnectionStatistics, statistics_of

from .channel import Channel
from .message import Message
from .traffic import TICK_S, Traffic
from .transport import Transport, dial

log = logging.getLogger("leveret.client")


def connect(
    url: str | Sequence[str] = "amqp://guest:guest@localhost:5672/",
    *,
    robust: bool = True,
    tls: ssl.SSLContext | None = None,
    name: str = "",
    timeout_s: float = float("inf"),
    give_up_after_s: float = float("inf"),
    rng: Random | None = None,
) -> Connection:
    """Open a connection to a broker. Close it with `close`, or use `with`.

    Any call that takes longer than `timeout_s` raises `TimedOut`. The other arguments are those of
    `leveret.client.connect`.

    Raises:
        InvalidUrl: the URL is malformed.
        ConnectFailed: no address could be reached. The error lists the reasons.
        AuthenticationRefused: the credentials are wrong.
        VirtualHostRefused: the user can't use the virtual host.

    Examples:
        >>> with connect(url) as connection:
        ...     channel = connection.channel()
        ...     queue = channel.declare_queue("hello")
        ...     channel.publish(b"Hello, hare!", "hello")
    """
    connection = Connection(
        parse_url(url, tls=tls, name=name),
        is_robust=robust,
        timeout_s=timeout_s,
        give_up_after_s=give_up_after_s,
        rng=rng or Random(),  # noqa: S311 - for back-off
    )
    connection._open()
    return connection


class Connection(Traffic):
    """A connection; make it with `connect`. Any number of threads may use it.

    Examples:
        >>> with connect(url) as connection:
        ...     print(connection.is_connected)
        True
    """

    def __init__(
        self,
        target: Target,
        *,
        is_robust: bool,
        timeout_s: float,
        give_up_after_s: float,
        rng: Random,
    ) -> None:
        core = ConnectionCore(
            Message, is_robust=is_robust, publisher=secrets.token_hex(12), wake=self._wake
        )
        attempts = Attempts(target, rng, give_up_after_s=give_up_after_s)
        super().__init__(core, attempts, timeout_s)
        self._target = target
        self._login = target.login
        _connections.add(self)

    def _open(self) -> None:
        try:
            self._wait_ready()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection for good.

        Examples:
            >>> connection = connect(url)
            >>> connection.close()
            >>> connection.channel()
            Traceback (most recent call last):
            leveret.client.errors.ConnectionClosed: the connection was closed by the ...
        """
        core = self._core
        ended: Outcome[None] = Outcome()
        with self._lock:
            if not core.is_closed:
                core.ended.append(ended)
                core.close()
                self._flush()
        if not core.is_closed:
            with suppress(TimedOut):  # it has had its time
                self._wait(ended, CLOSE_WITHIN_S)
        with self._lock:
            core.end(closed_by_program())
            self._pause.set()
            if self._transport is not None:
                self._transport.wake()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(CLOSE_WITHIN_S)

    def channel(
        self,
        *,
        confirms: bool = True,
        transactional: bool = False,
        publisher: tuple[str, int] | None = None,
    ) -> Channel:
        """Return a new channel. Use it as a context manager, which closes it at the end.

        - `confirms`: `publish` waits until the broker has stored the message, and raises otherwise.
        - `transactional`: publishes and acknowledgements take effect at `commit`. Such a channel
          has no confirms.
        - `publisher`: a publisher's name, and the number of its first message. Leveret stores each
          number of a name only once in a queue, whichever program sends it. See `guarantee`.

        Raises:
            ConnectionClosed: the connection is closed.

        Examples:
            >>> with connect(url) as connection, connection.channel() as channel:
            ...     print(channel.declare_queue("hello"))
            hello
        """
        with self._lock:
            core = self._core.open_channel(
                confirms=confirms and not transactional,
                transactional=transactional,
                publisher=publisher,
            )
            self._flush()
        try:
            self._wait(core.opened)
        except BaseException:
            with self._lock:  # the broker may still open it
                core.close()
            raise
        return Channel(self, core)

    def update_secret(self, secret: str, reason: str = "") -> None:
        """Give the broker a new password or token before the old one expires.

        Raises:
            ConnectionClosed: the connection is closed.

        Examples:
            >>> with connect(url) as connection:
            ...     connection.update_secret("guest", "nightly rotation")
        """
        with self._lock:
            self._login = replace(self._login, password=secret)
            call = self._core.update_secret(secret, reason)
            self._flush()
        self._wait(call)

    def statistics(self) -> ConnectionStatistics:
        """Return the connection's counters and its current state.

        Examples:
            >>> with connect(url) as connection:
            ...     print(connection.statistics().state)
            READY
        """
        with self._lock:
            return statistics_of(self._core)

    # The connection's own thread

    def _keep(self) -> None:
        """Connect, and in robust mode again and again, until the core is closed."""
        core, attempts = self._core, self._attempts
        attempts.begin(time.monotonic())
        while not core.is_closed:
            address = attempts.next(time.monotonic())
            ready, error = self._attempt(address)
            if ready:
                attempts.succeeded(time.monotonic())
                if not core.is_closed:
                    log_loss(address, error)
            else:
                end = attempts.failed(address, error, time.monotonic())
                if end is not None:
                    with self._lock:
                        core.end(end)
                    return
            self._pause.wait(attempts.pause_s())

    def _attempt(self, address: Address) -> tuple[bool, ClientError]:
        """Connect to one address and converse until that ends, see the trio face."""
        core = self._core
        target = self._target
        timeout_s = target.connect_timeout_s
        deadline = time.monotonic() + timeout_s
        try:
            transport = dial(address, target.tls, target.server_hostname, timeout_s)
        except OSError as gone:
            return False, ConnectionLost(reason_of(gone))
        with self._lock:
            if core.is_closed:
                transport.close()
                return False, ConnectionLost("the connection was closed by the program")
            self._transport = transport
            self._unsendable = None
            self._address = address
            core.attach(self._login)
            self._flush()
        error: ClientError
        try:
            error = self._converse(transport, deadline)
        except OSError as gone:
            error = ConnectionLost(reason_of(gone))
        except Exception as bug:
            # Otherwise this thread would die, and every call would wait until its timeout.
            log.exception("closed the connection, because an error occurred in its thread")
            error = ConnectionLost(f"the connection was closed because of an error: {bug!r}")
            with self._lock:
                core.end(error)
        with self._lock:
            was_ready = core.was_ready
            self._transport = None
            self._is_ticking = False
            transport.close()
            core.lost(error)
            return was_ready, core.wire.failure or error

    def _converse(self, transport: Transport, deadline: float) -> ClientError:
        """Read and write until the transport is of no use any more; why that is."""
        core = self._core
        silent = 0
        beat_at = tick_at = float("inf")
        has_heard = False
        while True:
            now = time.monotonic()
            if self._is_ticking and tick_at == float("inf"):
                tick_at = now + TICK_S
            next_at = min(beat_at, deadline, tick_at)
            transport.wait(max(min(next_at, now + 60) - now, 0))
            data = None
            if not core.is_full:
                # TLS has one state for both directions, so nobody may write meanwhile.
                with self._lock if transport.is_tls else nullcontext():
                    data = transport.receive()
            if data == b"":
                return core.wire.failure or ConnectionLost(core.closed_silently())
            if data is None and self._unsendable is not None:
                return ConnectionLost(reason_of(self._unsendable))
            now = time.monotonic()
            with self._lock:
                if data:
                    has_heard = True
                    core.receive(data)
                    deadline = self._deadline(deadline, time.monotonic)
                    is_ready = core.state is State.READY
                    if is_ready and core.heartbeat_s and beat_at == float("inf"):
                        beat_at = now + core.heartbeat_s / 2
                if transport.unsent:
                    transport.send(b"")
                if data or now >= tick_at:
                    self._is_ticking = False
                    tick_at = float("inf")
                    self._flush()
                if core.wire.failure is not None:
                    return core.wire.failure
                if core.is_closed:
                    return ConnectionLost("the connection was closed by the program")
                if now >= deadline and core.is_cut_off:
                    return self._leave(now)
                if now >= deadline:
                    return core.too_slow(self._target.connect_timeout_s)
                if now >= beat_at:
                    beat_at = now + core.heartbeat_s / 2
                    if not self._has_spoken:
                        core.beat()
                        self._flush()
                    self._has_spoken = False
                    silent = 0 if has_heard or core.is_full else silent + 1
                    has_heard = False
                    if silent >= SILENCE_MAX:
                        silent_s = silent * core.heartbeat_s / 2
                        return ConnectionLost(f"the broker was silent for {silent_s:g} s")
            if core.is_full:
                self._pause.wait(TICK_S)

    # Forks

    def _forked(self) -> None:
        """In the child: let go of the parent's transport, begin anew when used."""
        self._lock = threading.RLock()
        self._core.wire.lock = self._lock
        self._pause = threading.Event()
        self._thread = None
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.close()
        self._is_ticking = False
        if not self._core.is_closed:
            self._core.forked(secrets.token_hex(12))


_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
_held: list[Connection] = []


def _before_fork() -> None:
    """Wait until no core is in the middle of something."""
    _held[:] = list(_connections)
    for connection in _held:
        connection._lock.acquire()


def _after_fork_in_parent() -> None:
    for connection in _held:
        connection._lock.release()
    _held.clear()


def _after_fork_in_child() -> None:
    for connection in _held:
        connection._forked()
    _held.clear()


def _close_all() -> None:
    """At the program's end: what was acknowledged and not told yet would be lost."""
    for connection in list(_connections):
        connection.close()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):  # there are no forks on Windows
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_after_fork_in_parent,
        after_in_child=_after_fork_in_child,
    )
