"""Plain and TLS streams on asyncio's transports."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import deque
from contextlib import suppress
from typing import Final

from .address import Address
from .loops import current_loop

NEXT_ADDRESS_DELAY_S: Final = 0.25
"""How long to wait for one IP address of a host before also trying the next (RFC 8305)."""
_UNREAD_BYTES_MAX: Final = 256 * 1024


class TransportStream(asyncio.Protocol):
    """A `Stream` on a transport, which is left to do TLS."""

    _transport: asyncio.Transport

    def __init__(self) -> None:
        loop = current_loop()
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._is_reading_paused = False
        self._is_writing_paused = False
        self._is_lost = False
        self._error: Exception | None = None
        self._readable = loop.parking_spot()
        self._writable = loop.parking_spot()

    async def send_all(self, data: bytes) -> None:
        """Send all of `data`. This lets other tasks run only if it has to wait."""
        if self._transport.is_closing():
            raise self._error or BrokenPipeError("the connection broke")
        self._transport.write(data)
        while self._is_writing_paused and not self._is_lost:
            await self._writable.wait()

    async def receive(self, size_max: int) -> bytes:
        """Return up to `size_max` bytes, or b"" at EOF."""
        while not self._unread:
            if self._error is not None:
                raise self._error
            if self._is_lost:
                return b""
            if self._is_reading_paused:
                self._is_reading_paused = False
                self._transport.resume_reading()
            await self._readable.wait()
        data = self._unread.popleft()
        if len(data) > size_max:
            self._unread.appendleft(data[size_max:])
            data = data[:size_max]
        self._unread_bytes -= len(data)
        return data

    def close(self) -> None:
        """Close the socket without a TLS shutdown, because AMQP has its own close handshake."""
        if not self._is_lost:
            self._transport.abort()

    # The transport calls the following methods.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # uvloop's has another base class
        # Only the connection buffers output, so that its limit holds.
        self._transport.set_write_buffer_limits(high=1, low=0)

    def data_received(self, data: bytes) -> None:
        self._unread.append(data)
        self._unread_bytes += len(data)
        if self._unread_bytes > _UNREAD_BYTES_MAX and not self._is_reading_paused:
            self._is_reading_paused = True
            self._transport.pause_reading()
        self._readable.wake()

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._writable.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._error = exc if exc is None or isinstance(exc, OSError) else OSError(str(exc))
        self._readable.wake()
        self._writable.wake()


class TcpStream(TransportStream):
    """A plain TCP stream, to which other threads may write, too."""

    def __init__(self, connected_socket: socket.socket) -> None:
        super().__init__()
        self._own_socket = connected_socket
        """A duplicate of the transport's socket, which the loop may close at any time."""

    def send_now(self, data: bytes) -> int:
        """Send as much as possible without blocking, and return the number of bytes sent."""
        try:
            return 0 if self._transport.get_write_buffer_size() else self._own_socket.send(data)
        except OSError:
            return 0  # `send_all` will raise the error

    def close(self) -> None:
        self._own_socket.close()
        super().close()


async def dial(
    address: Address, context: ssl.SSLContext | None, server_hostname: str | None
) -> TransportStream:
    """Connect to `address`, using TLS if `context` is given.

    Raises:
        OSError: the connection failed, or the certificate isn't trusted.
    """
    loop = asyncio.get_running_loop()
    connected = await _connect_socket(address)
    try:
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if context is None:
            plain = TcpStream(connected)
            await loop.create_connection(lambda: plain, sock=connected.dup())
            return plain
        name = address.tls_server_name(server_hostname)
        try:
            _, secure = await loop.create_connection(
                TransportStream, sock=connected, ssl=context, server_hostname=name
            )
        except ConnectionResetError as error:
            if error.errno:
                raise
            # This is how asyncio reports the end of the stream during the handshake.
            raise ssl.SSLEOFError(8, "EOF occurred in violation of protocol") from None
    except BaseException:
        with suppress(OSError):
            connected.close()
        raise
    return secure


async def _connect_socket(address: Address) -> socket.socket:
    """Try the host's IP addresses with overlap, and return the first socket that connects."""
    loop, asyncio_loop = current_loop(), asyncio.get_running_loop()
    try:
        targets = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:  # only a name needs the resolver's thread
        targets = await asyncio_loop.getaddrinfo(*address, type=socket.SOCK_STREAM)
    opened: list[socket.socket] = []
    connected: list[socket.socket] = []
    errors: list[OSError] = []

    async def attempt(family: int, target: tuple[object, ...], failed: asyncio.Event) -> None:
        try:
            candidate = socket.socket(family, socket.SOCK_STREAM)
            opened.append(candidate)
            candidate.setblocking(False)
            await asyncio_loop.sock_connect(candidate, target)
        except OSError as error:
            errors.append(error)
            failed.set()
        else:
            connected.append(candidate)
            nursery.cancel_scope.cancel()

    try:
        async with loop.open_nursery() as nursery:
            for family, _, _, _, target in targets:
                failed = asyncio.Event()
                nursery.start_soon(attempt, family, target, failed)
                with loop.cancel_scope(loop.now() + NEXT_ADDRESS_DELAY_S):
                    await failed.wait()
        if not connected:
            raise OSError from ExceptionGroup("no address of the host could be reached", errors)
        opened.remove(connected[0])
        return connected[0]
    finally:
        for unused in opened:
            unused.close()
