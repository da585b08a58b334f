"""MQTT and STOMP over WebSocket, for browsers: the same conversations as at their own ports.

Spec: MQTT 5.0, 6.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import trio
from starlette.types import Message
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState

from leveret.management.operations.parts import NodeParts
from leveret.protocols.stomp.codec import frames_in

from .sessions import is_from_here
from .visits import visit_of

log = logging.getLogger(__name__)

PATH: Final = "/ws"
"""As RabbitMQ has it."""
MQTT: Final = ("mqtt", "mqttv3.1")
STOMP: Final = ("v12.stomp", "v11.stomp", "v10.stomp")
"""What clients ask for; those that ask for nothing are served, too."""
MQTT_CONNECT: Final = b"\x10"
"""How the first packet begins."""


class Stream:
    """A WebSocket as the broker's connections use a socket; its messages mean nothing."""

    def __init__(self, websocket: WebSocket, first: Message | None) -> None:
        """first: the message that has come already."""
        self._websocket = websocket
        self._first = first
        self._unread = memoryview(b"")

    def _octets(self, message: Message) -> bytes | None:
        """Return what a message of the client has; None: a text, which is none of MQTT's."""
        return message.get("bytes")

    def send_now(self, data: bytes) -> int:
        """Send nothing: all goes by `send_all`."""
        return 0

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`."""
        try:
            await self._websocket.send_bytes(bytes(data))
        except (WebSocketDisconnect, RuntimeError) as error:  # it is closed
            raise trio.BrokenResourceError from error

    async def receive(self, size_max: int) -> bytes:
        """Return up to `size_max` bytes of what came; none at the end."""
        while not self._unread:
            message, self._first = self._first, None
            if message is None:
                message = await self._websocket.receive()
            if message["type"] == "websocket.disconnect":
                return b""
            data = self._octets(message)
            if data is None:
                return b""
            self._unread = memoryview(data)
        part, rest = self._unread[:size_max], self._unread[size_max:]
        self._unread = rest or memoryview(b"")  # an empty view would keep the message in memory
        return bytes(part)

    async def close(self) -> None:
        """Close it."""
        if self._websocket.application_state is WebSocketState.CONNECTED:
            await self._websocket.close()


class StompStream(Stream):
    """One on which texts are usual, and each frame is a message, as with RabbitMQ."""

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`: whole frames."""
        for frame in frames_in(bytes(data)):
            try:
                text = frame.decode()
            except UnicodeDecodeError:
                await super().send_all(frame)
                continue
            try:
                await self._websocket.send_text(text)
            except (WebSocketDisconnect, RuntimeError) as error:  # it is closed
                raise trio.BrokenResourceError from error

    def _octets(self, message: Message) -> bytes | None:
        text = message.get("text")
        return super()._octets(message) if text is None else text.encode()


def endpoint(parts: NodeParts) -> Callable[[WebSocket], Awaitable[None]]:
    """Return what serves the path: what clients ask for, as far as the node speaks it."""

    async def serve(websocket: WebSocket) -> None:
        scope, visit = websocket.scope, visit_of(websocket)
        certificate = None if visit is None else visit.certificate
        is_tls = scope["scheme"] == "wss"
        if is_tls and certificate is None and parts.config.amqp.tls_verify == "required":
            host, port = _place(scope.get("client"))
            reason = "the client showed no certificate, which amqp.tls_verify requires"
            log.warning(
                "refused a client's WebSocket",
                extra={"connection": f"{host}:{port}", "reason": reason},
            )
            await websocket.close()
            return
        offered = websocket.scope.get("subprotocols", [])
        chosen = next((name for name in (*MQTT, *STOMP) if name in offered), None)
        first: Message | None = None
        if chosen is not None:
            is_stomp = chosen in STOMP
            if (parts.stomp if is_stomp else parts.mqtt) is None:
                await websocket.close()
                return
            await websocket.accept(subprotocol=chosen)
        else:
            await websocket.accept()
            is_stomp = parts.mqtt is None
            if parts.mqtt is not None and parts.stomp is not None:
                # How its first message begins tells which one it speaks.
                with trio.move_on_after(parts.config.amqp.handshake_timeout_s):
                    first = await websocket.receive()
                if first is None:
                    await websocket.close()
                    return
                is_stomp = not (first.get("bytes") or b"").startswith(MQTT_CONNECT)
        dialect = parts.stomp if is_stomp else parts.mqtt
        assert dialect is not None, "the path is there for one of them"
        if visit is not None:
            visit.hand_over()
        stream = (StompStream if is_stomp else Stream)(websocket, first)
        try:
            await parts.listener.serve_stream(
                stream,
                _place(scope.get("client")),
                _place(scope.get("server")),
                dialect,
                is_loopback=is_from_here(websocket),
                is_tls=is_tls,
                certificate=certificate,
                on_login=(lambda: None) if visit is None else visit.widen,
            )
        finally:
            await stream.close()

    return serve


def _place(address: tuple[str, int | None] | None) -> tuple[str, int]:
    host, port = address or ("", 0)
    return host, port or 0
