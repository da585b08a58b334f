"""A common interface for plain and TLS client sockets.

A plain socket is used without `SocketStream`: its locks and checkpoints make small messages much
slower (19 µs instead of 11 µs for an echo).
"""

from __future__ import annotations

import os
import socket
import ssl
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import trio

from leveret.transport import receive, send_now

LINGER_S: Final = 2.0
"""How long a closing connection waits for the client to read the last bytes."""

DISCONNECT_ERRORS: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)
"""The exceptions that a stream raises when the peer has disconnected."""

KEEP_ALIVE_OPTIONS: Final = {
    "TCP_KEEPIDLE": 60,
    "TCP_KEEPALIVE": 60,
    "TCP_KEEPINTVL": 10,
    "TCP_KEEPCNT": 6,
}
"""TCP keep-alive settings that detect a dead client after two minutes.

TCP_KEEPALIVE is macOS's name for TCP_KEEPIDLE."""


def enable_keep_alive(client: socket.socket | trio.socket.SocketType) -> None:
    """Turn on TCP keep-alive, without which a vanished client could hold its messages forever."""
    client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE_OPTIONS.items():
        if hasattr(socket, name):
            client.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class ByteStream(Protocol):
    """A connected socket, plain or TLS."""

    def send_now(self, data: bytes) -> int:
        """Send as much as possible without waiting, and return the number of bytes sent.

        Raises:
            OSError, trio.BrokenResourceError, trio.ClosedResourceError: the connection is lost.
        """

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`.

        Raises:
            OSError, trio.BrokenResourceError, trio.ClosedResourceError: the connection is lost.
        """


class ClientStream(ByteStream, Protocol):
    """A client's socket, which can also be read and closed."""

    async def receive(self, size_max: int) -> bytes:
        """Return some bytes, or b"" at the end. May raise one of `DISCONNECT_ERRORS`."""

    async def close(self) -> None:
        """Close the stream, allowing up to `LINGER_S` for the last bytes to arrive."""


class TcpStream:
    """A plain socket."""

    def __init__(self, client: trio.socket.SocketType) -> None:
        self._socket = client
        # Both are called for every message, so avoid a wrapper method.
        self.send_now = partial(send_now, client)
        self.receive = partial(receive, client)
        self.descriptor: int | None = None
        """The socket's descriptor. An in-memory socket has none, and can't `receive_now`."""
        with suppress(NotImplementedError):
            self.descriptor = client.fileno()
            self.receive_now = partial(os.read, self.descriptor)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keep_alive(client)

    def send_parts_now(self, parts: list[bytes | memoryview]) -> int:
        """Like `send_now`, for several buffers. An in-memory socket doesn't support this."""
        try:
            return os.writev(self._socket.fileno(), parts)
        except BlockingIOError:
            return 0

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`; a checkpoint only if it waits."""
        sent = send_now(self._socket, data)
        if sent < len(data):
            rest = memoryview(data)[sent:]
            while rest:
                rest = rest[await self._socket.send(rest) :]

    async def close(self) -> None:
        """Discard any remaining input, then close the socket.

        Closing with unread input would cause a TCP reset, and the client could lose the last
        output.
        """
        with trio.move_on_after(LINGER_S, shield=True):
            try:
                self._socket.shutdown(socket.SHUT_WR)
                while await self._socket.recv(65_536):
                    pass
            except OSError:
                pass  # the peer has already disconnected
        self._socket.close()


class TlsStream:
    """A socket with TLS around it."""

    def __init__(self, client: trio.socket.SocketType, context: ssl.SSLContext) -> None:
        self._client = client
        enable_keep_alive(client)
        self._stream = trio.SSLStream(
            trio.SocketStream(client), context, server_side=True, https_compatible=True
        )

    async def do_handshake(self) -> None:
        """Perform the TLS handshake. May raise one of `DISCONNECT_ERRORS`."""
        try:
            await self._stream.do_handshake()
        except trio.BrokenResourceError:
            # OpenSSL's alert tells the client what went wrong, but trio doesn't send it.
            last = self._stream._outgoing.read()  # noqa: SLF001 - trio has no public access to this buffer
            if last:
                with suppress(*DISCONNECT_ERRORS):
                    await self._stream.transport_stream.send_all(last)
                    await TcpStream(self._client).close()
            raise

    @property
    def certificate(self) -> bytes | None:
        """The client's verified certificate in DER form, or None if it presented none."""
        found: bytes | None = self._stream.getpeercert(binary_form=True)
        return found

    def send_now(self, data: bytes) -> int:
        """Send nothing and return 0, because a TLS write may have to wait."""
        del data
        return 0

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`."""
        await self._stream.send_all(data)

    async def receive(self, size_max: int) -> bytes:
        """Return some bytes, or b"" at the end of the stream."""
        return bytes(await self._stream.receive_some(size_max))

    async def close(self) -> None:
        """Shut down TLS and close the socket, within `LINGER_S`."""
        with trio.move_on_after(LINGER_S, shield=True):
            await self._stream.aclose()
