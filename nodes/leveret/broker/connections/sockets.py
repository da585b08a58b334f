"""A common interface for plain and TLS client sockets.

Both are used without trio's streams, which can't read or write without waiting. Their locks and
checkpoints also make small messages much slower (19 µs instead of 11 µs for a plain echo).
"""

from __future__ import annotations

import os
import socket
import ssl
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import trio

from leveret.actors import burst_gate
from leveret.transport import receive, send_now

LINGER_S: Final = 2.0
"""How long a closing connection waits for the client to read the last bytes."""

TLS_RECORD_BYTES: Final = 16 * 1024
"""The maximum amount of plain text in one TLS record."""
ENCRYPTED_AT_ONCE_BYTES: Final = 4 * TLS_RECORD_BYTES
DECRYPTED_AT_ONCE_RECORDS: Final = 256
"""Limits how long a client that sends tiny records holds up the others: about 0.5 ms."""
UNSENT_TLS_REPLIES_BYTES_MAX: Final = 2 * ENCRYPTED_AT_ONCE_BYTES
"""A client that makes TLS itself reply, but doesn't read, is disconnected at this size."""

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

_NOTHING: Final = memoryview(b"")
"""Replaces an empty slice of a view, which would keep all of the data in memory."""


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

        The next data to be sent must begin with the rest.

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

    has_buffered_input = False

    def __init__(self, client: trio.socket.SocketType) -> None:
        self._socket = client
        # Both are called for every message, so avoid a wrapper method.
        self.send_now = partial(send_now, client)
        self.receive = partial(receive, client)
        self.descriptor: int | None = None
        """What the poller knows the socket by. Without it, the stream can't `receive_now`."""
        try:
            self.descriptor = client.fileno()
            self.receive_now = partial(os.read, self.descriptor)
        except NotImplementedError:
            if hasattr(client, "descriptor") and hasattr(client, "receive_now"):
                self.descriptor, self.receive_now = client.descriptor, client.receive_now
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keep_alive(client)

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`; a checkpoint only if it waits."""
        sent = send_now(self._socket, data)
        if sent < len(data):
            rest = memoryview(data)[sent:]
            while rest:
                rest = rest[await self._socket.send(rest) :]

    async def wait_writable(self) -> None:
        """Wait until `send_now` may be able to send something."""
        await self._socket.wait_writable()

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
    """A socket with TLS around it. Errors of TLS are raised as `ssl.SSLError`, an `OSError`."""

    def __init__(self, client: trio.socket.SocketType, context: ssl.SSLContext) -> None:
        self._socket = client
        self._tcp = TcpStream(client)
        self.descriptor = self._tcp.descriptor
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._unread = b""
        """Plain text that exceeded the size of the last `receive`."""
        self._has_input_ended = False
        self._input_error: ssl.SSLError | None = None
        self._unsent = _NOTHING
        """Encrypted data that the socket hasn't accepted yet."""
        self._encrypted_bytes = 0
        """The size of the plain text in `_unsent`. The caller still counts it as not sent."""

    async def do_handshake(self) -> None:
        """Perform the TLS handshake. May raise one of `DISCONNECT_ERRORS`."""
        while True:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await self._flush()
                if data := await self._tcp.receive(TLS_RECORD_BYTES):
                    self._incoming.write(data)
                    await burst_gate().wait()
                else:
                    self._incoming.write_eof()
            except ssl.SSLError:
                if self._outgoing.pending:  # OpenSSL's alert tells the client what went wrong.
                    with suppress(*DISCONNECT_ERRORS):
                        await self._flush()
                        await self._tcp.close()
                raise
        await self._flush()

    @property
    def certificate(self) -> bytes | None:
        """The client's verified certificate in DER form, or None if it presented none."""
        return self._tls.getpeercert(binary_form=True)

    def send_now(self, data: bytes | memoryview) -> int:
        """Send as much as possible without waiting, and return the number of bytes sent."""
        view, sent = memoryview(data), 0
        while sent < len(view):
            if not self._encrypted_bytes:
                self._encrypted_bytes = self._tls.write(view[sent : sent + ENCRYPTED_AT_ONCE_BYTES])
            if not self._flush_now():
                break
            sent, self._encrypted_bytes = sent + self._encrypted_bytes, 0
        return sent

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`; a checkpoint only if it waits."""
        rest = memoryview(data)
        while rest := rest[self.send_now(rest) :]:
            await self._flush()

    async def wait_writable(self) -> None:
        """Wait until `send_now` may be able to send something."""
        await self._socket.wait_writable()

    def _flush_now(self) -> bool:
        """Write encrypted data without waiting. Return whether all of it was written."""
        while self._unsent or self._outgoing.pending:
            unsent = self._unsent or memoryview(self._outgoing.read())
            self._unsent = unsent[self._tcp.send_now(unsent) :] or _NOTHING
            if self._unsent:
                return False
        return True

    async def _flush(self) -> None:
        while not self._flush_now():
            sent = await self._socket.send(self._unsent)
            self._unsent = self._unsent[sent:]

    @property
    def has_buffered_input(self) -> bool:
        """Whether input has left the socket but hasn't been returned. `receive` must be next."""
        return bool(self._unread or self._has_input_ended or self._incoming.pending)

    def receive_now(self, size_max: int) -> bytes:
        """Return the available input, or b"" at its end. May raise `BlockingIOError`.

        The result can exceed `size_max` by one TLS record.
        """
        self._store(self._tcp.receive_now(size_max))
        self._decrypt()
        if not (self._unread or self._has_input_ended):
            raise BlockingIOError
        return self._take(len(self._unread))

    async def receive(self, size_max: int) -> bytes:
        """Return some bytes, or b"" at the end of the stream."""
        if self.has_buffered_input:
            await trio.lowlevel.checkpoint()
        while not (self._unread or self._has_input_ended):
            if not self._incoming.pending:
                self._store(await self._tcp.receive(size_max))
            self._decrypt()
        return self._take(size_max)

    def _store(self, data: bytes) -> None:
        self._has_input_ended = not data
        self._incoming.write(data)

    def _decrypt(self) -> None:
        """Decrypt complete records. An error is kept until the text before it has been read."""
        parts: list[bytes] = []
        try:
            while self._incoming.pending and len(parts) < DECRYPTED_AT_ONCE_RECORDS:
                if not (part := self._tls.read(TLS_RECORD_BYTES)):
                    self._has_input_ended = True
                    break
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._has_input_ended, self._input_error = True, error
        self._unread = b"".join(parts)
        if self._outgoing.pending:
            # TLS itself has replied. If something is unsent, its sender also sends the reply.
            if not self._unsent:
                self._flush_now()
            elif self._outgoing.pending > UNSENT_TLS_REPLIES_BYTES_MAX:
                raise trio.BrokenResourceError

    def _take(self, size_max: int) -> bytes:
        if not self._unread and self._input_error is not None:
            raise self._input_error
        data, self._unread = self._unread[:size_max], self._unread[size_max:]
        return data

    async def close(self) -> None:
        """End TLS and close the socket, allowing up to `LINGER_S` for the last bytes to arrive."""
        # Without this close_notify alert, OpenSSL 3 reports an unexpected EOF to the client.
        with suppress(ssl.SSLError):
            self._tls.unwrap()
        with suppress(*DISCONNECT_ERRORS):
            self._flush_now()
        await self._tcp.close()
