"""A TCP connection as a byte stream, with or without TLS.

Both variants use the trio socket directly, because `SocketStream` adds 8 µs per round trip. TLS
uses OpenSSL's memory buffers, because `trio.SSLStream` doesn't send the alert of a failed
handshake, which the peer needs for its log.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

import trio

from .buffers import Buffer, BufferQueue
from .errors import TransportError
from .identity import Address, NodeId
from .security import certified_node
from .sockets import SocketFactory, receive, send_now

__all__ = [
    "WIRE_ERRORS",
    "PlainWire",
    "TlsWire",
    "Wire",
    "connect",
    "describe_error",
    "plain_wire",
    "tls_wire",
]

WIRE_ERRORS = (OSError, trio.ClosedResourceError)
"""The exceptions that a `Wire` raises when its connection is broken or closed."""

TLS_FIRST_BYTE = 0x16
"""The first byte that a TLS client sends."""
TLS_REQUIRED_ALERT = b"\x15\x03\x03\x00\x02\x02\x46"
"""The TLS `protocol_version` alert that is sent to clients that don't use TLS. OpenSSL itself would
send them nothing."""

TLS_SLICE_BYTES = 256 * 1024
"""The maximum number of bytes passed to OpenSSL at once. It is limited because OpenSSL encrypts all
of them before any are sent."""

UNSENT_BYTES_MAX = 256 * 1024
"""How many unsent bytes the kernel may buffer. By default it takes megabytes, behind which a vote
would wait for seconds on a slow link."""


class Wire(Protocol):
    """A byte stream to a peer. One task may receive while another one sends."""

    remote_address: Address
    certified_peer: tuple[str, NodeId] | None
    """The cluster and node ID in the peer's verified certificate, or None."""
    peer_certificate: bytes | None
    """The other side's certificate (DER), verified or not; None without one."""
    is_tls: bool
    via: NodeId | None
    """The node that relays the connection; None if it is direct."""

    async def receive(self, max_bytes: int, /) -> bytes:
        """Wait for data and return up to `max_bytes`, or empty bytes at the end of the stream.

        This is a trio checkpoint.
        """
        ...

    def send_now(self, *parts: Buffer) -> int:
        """Send as much as possible without blocking, and return the number of bytes sent."""
        ...

    async def send_all(self, *parts: Buffer) -> None:
        """Send all of `parts`. If this is cancelled, some bytes may have been sent.

        This is a trio checkpoint only if it waits.
        """
        ...

    async def send_eof(self) -> None:
        """Close the sending side of the connection."""
        ...

    def close(self) -> None:
        """Close the connection immediately. Repeated calls are harmless."""
        ...


class PlainWire:
    """A `Wire` over a socket without TLS."""

    is_tls = False
    via: NodeId | None = None
    certified_peer: tuple[str, NodeId] | None = None
    peer_certificate: bytes | None = None

    def __init__(self, socket: trio.socket.SocketType, remote: Address) -> None:
        self.remote_address = remote
        self._socket = socket
        # Bind these directly, to save a function call for each message.
        self.receive: Callable[[int], Coroutine[Any, Any, bytes]] = partial(receive, socket)
        self.send_now: Callable[..., int] = partial(send_now, socket)

    async def send_all(self, *parts: Buffer) -> None:
        rest = BufferQueue(filter(None, parts))
        while rest.size:
            rest.take(self.send_now(*rest.parts) or await self._socket.send(rest.parts[0]))

    async def send_eof(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._socket.shutdown(trio.socket.SHUT_WR)

    def close(self) -> None:
        self._socket.close()


class TlsWire:
    """A `Wire` over a socket with TLS. Call `handshake` first."""

    is_tls = True
    via: NodeId | None = None

    def __init__(
        self,
        socket: trio.socket.SocketType,
        remote: Address,
        context: ssl.SSLContext,
        *,
        server_side: bool,
    ) -> None:
        self.remote_address = remote
        self.certified_peer: tuple[str, NodeId] | None = None
        self.peer_certificate: bytes | None = None
        self._plain_wire = PlainWire(socket, remote)
        self._incoming_bio, self._outgoing_bio = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming_bio, self._outgoing_bio, server_side=server_side
        )
        self._is_server = server_side
        # The reading task sends too: alerts, and responses to key updates.
        self._send_lock = trio.Lock()

    async def handshake(self) -> None:
        """Run the TLS handshake, and record the peer's certificate.

        Raises:
            TransportError: the TLS handshake failed.
            OSError: the connection broke.
        """
        if self._is_server:
            await self._receive_first_chunk()
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                await self._receive_from_socket()
            except ssl.SSLError as error:
                with contextlib.suppress(OSError):
                    # Send the alert, so that the other side can log the reason.
                    await self._flush()
                raise TransportError(
                    f"the TLS handshake failed: {describe_error(error)}"
                ) from error
            else:
                break
        await self._flush()
        self.certified_peer = certified_node(self._tls.getpeercert() or {})
        self.peer_certificate = self._tls.getpeercert(binary_form=True)

    async def receive(self, max_bytes: int) -> bytes:
        parts: list[bytes] = []
        size = 0
        has_waited = False
        try:
            while size < max_bytes:  # one read gives one record, at most 16 KiB
                try:
                    part = self._tls.read(max_bytes - size)
                except ssl.SSLWantReadError:
                    if parts:
                        break
                    await self._flush()
                    await self._receive_from_socket()
                    has_waited = True
                else:
                    if not part:
                        break
                    parts.append(part)
                    size += len(part)
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            pass  # end of stream; return what was read so far
        if not has_waited:
            await trio.lowlevel.checkpoint()
        return b"".join(parts)

    def send_now(self, *parts: Buffer) -> int:
        """Send nothing and return 0, because sending TLS records may block."""
        del parts
        return 0

    async def send_all(self, *parts: Buffer) -> None:
        with memoryview(b"".join(parts)) as view:
            for start in range(0, len(view), TLS_SLICE_BYTES):
                self._tls.write(view[start : start + TLS_SLICE_BYTES])
                await self._flush()

    async def send_eof(self) -> None:
        await self._plain_wire.send_eof()

    def close(self) -> None:
        self._plain_wire.close()

    async def _receive_first_chunk(self) -> None:
        """Read the client's first bytes, and send an alert if they aren't TLS."""
        first = await self._plain_wire.receive(TLS_SLICE_BYTES)
        if first and first[0] != TLS_FIRST_BYTE:
            with contextlib.suppress(OSError):
                await self._plain_wire.send_all(TLS_REQUIRED_ALERT)
            raise TransportError("the other side does not use TLS, but this node requires it")
        self._feed_tls(first)

    async def _receive_from_socket(self) -> None:
        self._feed_tls(await self._plain_wire.receive(TLS_SLICE_BYTES))

    def _feed_tls(self, chunk: bytes) -> None:
        if chunk:
            self._incoming_bio.write(chunk)
        else:
            self._incoming_bio.write_eof()

    async def _flush(self) -> None:
        async with self._send_lock:
            # Read under the lock, so that the records are sent in order.
            if data := self._outgoing_bio.read():
                await self._plain_wire.send_all(data)


async def connect(
    address: Address, sockets: SocketFactory = trio.socket, *, timeout_s: float
) -> trio.socket.SocketType:
    """Return a connected socket to the first of the host's addresses that answers.

    timeout_s: the timeout for each address. Looking up the name may take as long as the resolver
        allows.

    Raises:
        OSError: the name is unknown, or no address accepted the connection.
    """
    address_infos = await sockets.getaddrinfo(
        address.host, address.port, type=trio.socket.SOCK_STREAM
    )
    failure: OSError = ConnectionError(f"the host name {address.host} has no address")
    for family, kind, protocol, _, target in address_infos:
        socket = sockets.socket(family, kind, protocol)
        try:
            with trio.fail_after(timeout_s):
                await socket.connect(target)
        except trio.TooSlowError:
            socket.close()
            failure = TimeoutError("no answer in time")
        except OSError as error:
            socket.close()
            failure = error
        except BaseException:
            socket.close()
            raise
        else:
            return socket
    raise failure


def plain_wire(socket: trio.socket.SocketType) -> PlainWire:
    """Return the connected `socket` as a wire.

    Raises:
        OSError: the peer has already disconnected.
    """
    return PlainWire(socket, _prepare_socket(socket))


async def tls_wire(
    socket: trio.socket.SocketType, context: ssl.SSLContext, *, server_side: bool
) -> TlsWire:
    """Run the TLS handshake on the connected `socket`, and return it as a `Wire`.

    Raises `TransportError` if the handshake fails, and `OSError` if the connection breaks.
    """
    wire = TlsWire(socket, _prepare_socket(socket), context, server_side=server_side)
    await wire.handshake()
    return wire


def describe_error(error: BaseException) -> str:
    """Return a one-line description of a connection error.

    The same cause always gives the same text, so that repeated log messages can be suppressed.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the other side's certificate is not accepted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return (error.reason or "failed").lower().replace("_", " ")
    if isinstance(error, OSError):
        return error.strerror or str(error) or type(error).__name__
    return "the connection was lost"


def _prepare_socket(socket: trio.socket.SocketType) -> Address:
    # The link batches its own writes, so Nagle's algorithm would only add latency.
    socket.setsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_NODELAY, 1)
    if hasattr(trio.socket, "TCP_NOTSENT_LOWAT"):
        socket.setsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
    name = socket.getpeername()
    return Address(name[0], name[1])
