"""Reads all client sockets that have input, and then runs the actors once for all of it.

So the messages of many connections share a queue's command, a log entry and a sync. The busier the
node is, the more sockets are ready at once. A single ready socket is read at once, too.

A connection needs no task for reading. Its reader starts one only while the client has to wait or
sends expensive input, and for streams that can't be polled, such as WebSockets.
"""

from __future__ import annotations

import select
from contextlib import closing, suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias

import trio

from leveret.actors import Turn, current_turn
from leveret.actors.pacing import BURST_STEPS_MAX, SLICE_S

from .sockets import TcpStream, TlsStream

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

SOCKETS_PER_TURN_MAX: Final = 128
"""The maximum number of sockets that share a turn. The others are first in the next turn."""

PolledStream: TypeAlias = TcpStream | TlsStream


class PolledReader(Protocol):
    """The reader of one client's socket."""

    read_bytes: int
    """The size of the next read."""

    def try_defer(self, data: bytes) -> bool:
        """Keep `data` for later, if it is part of a burst of clients that connect or leave."""

    def take_over(self, data: bytes | None) -> None:
        """Go on without the poller, which has stopped reading the socket.

        data: input that is too expensive to share a turn, b"" at the end of the input, or None if
            the client has to wait.
        """

    def on_error(self, error: Exception) -> None:
        """End the connection. The poller has stopped reading the socket."""

    def try_admit(self, data: bytes) -> bool:
        """Return whether `data` may be handled now, in a turn with other clients' input."""

    def forward(self, data: bytes) -> None:
        """Decode `data`, and send the events to the connection's actor."""

    def after_turn(self, s_per_byte: float) -> bool:
        """Finish a read after the actors have run. Return whether the next may follow at once."""


class Selector(NamedTuple):
    """Finds out which of the registered descriptors have input.

    wait: returns when one of them has.
    poll: returns up to the given number of them at once, each with its event mask.
    """

    register: Callable[[int], object]
    unregister: Callable[[int], object]
    wait: Callable[[], Awaitable[None]]
    poll: Callable[[int], list[tuple[int, int]]]
    close: Callable[[], None]


def open_epoll() -> Selector:
    """Return the system's selector. Raise `OSError` if it has none, or is out of descriptors."""
    if not hasattr(select, "epoll"):
        raise OSError("this system has no epoll")
    epoll = select.epoll()
    return Selector(
        register=partial(epoll.register, eventmask=select.EPOLLIN),
        unregister=epoll.unregister,
        wait=partial(trio.lowlevel.wait_readable, epoll.fileno()),
        poll=partial(epoll.poll, 0),
        close=epoll.close,
    )


class SocketPoller:
    """Waits for all client sockets of a node in one task, which runs while there are clients."""

    def __init__(self, open_selector: Callable[[], Selector] = open_epoll) -> None:
        self._open_selector = open_selector
        self._selector: Selector | None = None
        self._scope = trio.CancelScope()
        self._client_count = 0
        self._readers: dict[int, tuple[PolledReader, PolledStream]] = {}
        """The readers for which the poller reads at present, by descriptor."""

    def add_client(self) -> bool:
        """Keep the poller running until `remove_client`. Return False if it can't run."""
        if self._selector is None:
            with suppress(OSError):
                self._selector, self._scope = self._open_selector(), trio.CancelScope()
                trio.lowlevel.spawn_system_task(
                    self._run, self._selector, self._scope, name="poller", context=copy_context()
                )
        self._client_count += self._selector is not None
        return self._selector is not None

    def remove_client(self, stream: PolledStream) -> None:
        """Stop reading a client's socket for good."""
        self._unregister(stream.descriptor)
        self._client_count -= 1
        if not self._client_count:
            self._selector = None
            self._scope.cancel()

    def register(self, stream: PolledStream, reader: PolledReader) -> None:
        """Read a client's socket, until its reader has to take over."""
        assert self._selector is not None, "the poller is running"
        assert stream.descriptor is not None
        self._selector.register(stream.descriptor)
        self._readers[stream.descriptor] = reader, stream

    def _unregister(self, descriptor: int | None) -> PolledReader | None:
        if descriptor not in self._readers:
            return None
        assert self._selector is not None
        self._selector.unregister(descriptor)
        return self._readers.pop(descriptor)[0]

    async def _run(self, selector: Selector, scope: trio.CancelScope) -> None:
        turn, now_s = current_turn(), trio.lowlevel.current_clock().current_time
        with closing(selector), scope:
            while True:
                await selector.wait()
                ready = selector.poll(SOCKETS_PER_TURN_MAX)
                forwarded_count = self._serve_ready(ready, turn, now_s)
                if len(ready) < SOCKETS_PER_TURN_MAX:
                    continue
                # Deferring input is cheap. Get past a burst quickly, to the clients behind it.
                deadline_s = now_s() + SLICE_S
                while (
                    forwarded_count < len(ready) // 2
                    and now_s() < deadline_s
                    and self._selector is selector
                ):
                    ready = selector.poll(SOCKETS_PER_TURN_MAX)
                    forwarded_count += self._serve_ready(ready, turn, now_s)

    def _serve_ready(
        self, ready: list[tuple[int, int]], turn: Turn, now_s: Callable[[], float]
    ) -> int:
        """Read these sockets and run the actors. Return how many sockets have shared the turn."""
        started_s, forwarded, size_bytes = now_s(), [], 0
        is_burst = len(ready) > BURST_STEPS_MAX
        try:
            with turn:
                for descriptor, _ in ready:
                    if read_bytes := self._read(descriptor, is_burst=is_burst):
                        forwarded.append(descriptor)
                        size_bytes += read_bytes
            s_per_byte = (now_s() - started_s) / (size_bytes or 1)
            for descriptor in forwarded:
                if descriptor in self._readers:  # The turn may have closed the connection.
                    reader, stream = self._readers[descriptor]
                    if not reader.after_turn(s_per_byte) or stream.has_buffered_input:
                        self._unregister(descriptor)
                        reader.take_over(None)
        except Exception as error:  # noqa: BLE001 - it ends these connections, not the node
            for descriptor in forwarded:
                self._fail(descriptor, error)
        return len(forwarded)

    def _read(self, descriptor: int, *, is_burst: bool) -> int:
        """Read a ready socket. Return the number of bytes that were forwarded to its actor."""
        try:
            reader, stream = self._readers[descriptor]
            data = stream.receive_now(reader.read_bytes)
            if is_burst and reader.try_defer(data):
                self._unregister(descriptor)
            elif data and reader.try_admit(data):
                reader.forward(data)
                return len(data)
            else:
                self._unregister(descriptor)
                reader.take_over(data)
        except BlockingIOError:
            pass
        except Exception as error:  # noqa: BLE001 - it ends this connection, not the node
            self._fail(descriptor, error)
        return 0

    def _fail(self, descriptor: int, error: Exception) -> None:
        if (reader := self._unregister(descriptor)) is not None:
            reader.on_error(error)
