"""Reads all client sockets that have input, and then runs the actors once for all of it.

So the messages of many connections share a queue's command, a log entry and a sync. The busier the
node is, the more sockets are ready at once. A single ready socket is read at once, too.

A connection's own task sleeps meanwhile. It takes over when its client has to wait, sends expensive
input, or disconnects. It also reads the streams that can't be polled, such as WebSockets.
"""

from __future__ import annotations

import select
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import outcome
import trio

from leveret.actors import Turn, current_turn

from .sockets import ClientStream, TcpStream, TlsStream

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

SOCKETS_PER_TURN_MAX: Final = 128
"""The maximum number of sockets that share a turn. The others are first in the next turn."""

_Socket: TypeAlias = TcpStream | TlsStream


class PolledReader(Protocol):
    """The reader of one client's socket."""

    read_bytes: int
    """The size of the next read."""

    def try_admit(self, data: bytes) -> bool:
        """Return whether `data` may be handled now, in a turn with other clients' input."""

    def forward(self, data: bytes) -> None:
        """Decode `data`, and send the events to the connection's actor."""

    def after_turn(self, s_per_byte: float) -> bool:
        """Finish a read after the actors have run. Return whether the next may follow at once."""


class SocketPoller:
    """Waits for all client sockets of a node in one task, which runs while there are clients."""

    def __init__(self) -> None:
        self._epoll: select.epoll | None = None
        self._scope = trio.CancelScope()
        self._client_count = 0
        self._readers: dict[int, tuple[PolledReader, _Socket, trio.lowlevel.Task]] = {}
        """The readers whose tasks sleep, by descriptor."""

    @contextmanager
    def watch(
        self, stream: ClientStream, reader: PolledReader
    ) -> Iterator[Callable[[], Awaitable[bytes | None]] | None]:
        """Yield a function that lets the poller read `stream` until the reader's task is needed.

        It returns input that is too expensive to share a turn, b"" at the end of the input, or None
        if the client has to wait. It raises the reader's errors.

        Yield None instead if the stream can't be polled.
        """
        if not isinstance(stream, _Socket) or stream.descriptor is None or not self._start():
            yield None
            return
        self._client_count += 1
        try:
            yield partial(self._serve, stream.descriptor, stream, reader)
        finally:
            self._client_count -= 1
            if not self._client_count:
                self._epoll = None
                self._scope.cancel()

    def _start(self) -> bool:
        """Start the poller's task unless it is running. Return False if that is impossible."""
        if self._epoll is None and hasattr(select, "epoll"):
            with suppress(OSError):  # The process is out of descriptors.
                self._epoll, self._scope = select.epoll(), trio.CancelScope()
                trio.lowlevel.spawn_system_task(
                    self._run, self._epoll, self._scope, name="poller", context=copy_context()
                )
        return self._epoll is not None

    async def _serve(self, descriptor: int, stream: _Socket, reader: PolledReader) -> bytes | None:
        if stream.has_buffered_input:
            return await stream.receive(reader.read_bytes)
        assert self._epoll is not None, "the poller is running"
        self._epoll.register(descriptor, select.EPOLLIN)
        self._readers[descriptor] = reader, stream, trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self._remove(descriptor)
            return trio.lowlevel.Abort.SUCCEEDED

        data: bytes | None = await trio.lowlevel.wait_task_rescheduled(abort)
        return data

    async def _run(self, epoll: select.epoll, scope: trio.CancelScope) -> None:
        turn, now_s = current_turn(), trio.lowlevel.current_clock().current_time
        with epoll, scope:
            while True:
                await trio.lowlevel.wait_readable(epoll.fileno())
                self._serve_ready(epoll.poll(0, SOCKETS_PER_TURN_MAX), turn, now_s)

    def _serve_ready(
        self, ready: list[tuple[int, int]], turn: Turn, now_s: Callable[[], float]
    ) -> None:
        started_s, forwarded, size_bytes = now_s(), [], 0
        try:
            with turn:
                for descriptor, _ in ready:
                    if read_bytes := self._read(descriptor):
                        forwarded.append(descriptor)
                        size_bytes += read_bytes
            s_per_byte = (now_s() - started_s) / (size_bytes or 1)
            for descriptor in forwarded:
                if descriptor in self._readers:  # The turn may have closed the connection.
                    reader, stream, _task = self._readers[descriptor]
                    if not reader.after_turn(s_per_byte) or stream.has_buffered_input:
                        self._wake(descriptor, outcome.Value(None))
        except Exception as error:  # noqa: BLE001 - it ends these connections, not the node
            for descriptor in forwarded:
                self._wake(descriptor, outcome.Error(error))

    def _read(self, descriptor: int) -> int:
        """Read a ready socket. Return the number of bytes that were forwarded to its actor."""
        try:
            reader, stream, _ = self._readers[descriptor]
            data = stream.receive_now(reader.read_bytes)
            if data and reader.try_admit(data):
                reader.forward(data)
                return len(data)
            self._wake(descriptor, outcome.Value(data))
        except BlockingIOError:
            pass
        except Exception as error:  # noqa: BLE001 - it is raised in the connection's own task
            self._wake(descriptor, outcome.Error(error))
        return 0

    def _wake(self, descriptor: int, result: outcome.Outcome[bytes | None]) -> None:
        if descriptor in self._readers:
            trio.lowlevel.reschedule(self._remove(descriptor), result)

    def _remove(self, descriptor: int) -> trio.lowlevel.Task:
        assert self._epoll is not None
        self._epoll.unregister(descriptor)
        return self._readers.pop(descriptor)[2]
