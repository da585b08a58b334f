"""The connections of browsers and tools to the management, each with its limits.

Hypercorn serves a connection, and knows the same settings for all. So each one gets settings of its
own: narrow ones until a user has logged in on it.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http import HTTPStatus
from typing import Any, Final, cast

import h11
import trio
import wsproto.events
from hypercorn.config import Config
from hypercorn.events import Closed, Event
from hypercorn.protocol.h11 import H11Protocol, H11WSConnection
from hypercorn.protocol.ws_stream import FrameTooLargeError, WebsocketBuffer
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import AppWrapper, ConnectionState
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from leveret.broker.connections.places import Places

log = logging.getLogger(__name__)


SILENT_S: Final = 10.0
"""How long a client may take from connecting to the end of its first request's headers."""
STRANGERS_KEEP_ALIVE_S: Final = 5.0
KEEP_ALIVE_S: Final = 60.0
"""How long a client may be silent after an answer, until its user is known and from then on."""
STRANGERS_MESSAGE_BYTES: Final = 128 * 1024
"""Largest WebSocket message before the log-in: as much as MQTT and STOMP take at their ports."""
CLOSE_WITHIN_S: Final = 1.0
"""How long a client may take to read that its message is too large."""
STRANGERS_PARTS: Final = 2
STRANGERS_PART_BYTES: Final = 4096
"""Parts of a body that wait for the application before the log-in. Hypercorn needs two."""


class Visit:
    """One connection; to Hypercorn it is the application that answers on it."""

    def __init__(
        self, app: ASGIApp, places: Places, tls: Callable[[], ssl.SSLContext] | None
    ) -> None:
        """tls: gives what the client is shown; None: without TLS."""
        self._app = app
        self._places = places
        self._tls = tls
        self._settings = _Settings()
        self._kept = ExitStack()
        self._scope: trio.CancelScope
        self._secured: trio.SSLStream[trio.abc.Stream] | None = None

    @property
    def certificate(self) -> bytes | None:
        """The client's verified certificate in DER form; None if it showed none."""
        found = None if self._secured is None else self._secured.getpeercert(binary_form=True)
        return found if isinstance(found, bytes) else None

    async def run(self, client: trio.socket.SocketType, turn: trio.Event) -> None:
        """Serve a client from its turn on, until it is gone."""
        try:
            with self._kept, self._places.stranger() as self._scope:
                await turn.wait()
                stream: trio.abc.Stream = trio.SocketStream(client)
                if self._tls is not None:
                    stream = self._secured = trio.SSLStream(
                        stream, self._tls(), server_side=True, https_compatible=True
                    )
                self._read_little(stream)
                server = _Server(
                    cast("AppWrapper", self),
                    self._settings,
                    WorkerContext(None),
                    ConnectionState({}),
                    cast("trio.SSLStream[trio.SocketStream]", stream),  # it takes both kinds
                )
                await server.run()
        except Exception:  # a bug ends this connection, not the node
            log.exception(
                "an error in Leveret ended a connection to the management port; please report "
                "the stack trace"
            )
        finally:
            client.close()

    async def __call__(self, scope: Scope, receive: Receive, send: Send, *_: object) -> None:
        """Answer a request, or converse over a WebSocket."""
        if self._settings.is_stranger:
            self._settings.keep_alive_timeout = STRANGERS_KEEP_ALIVE_S
        scope["visit"] = self
        if scope["type"] == "websocket":
            # Hypercorn has no setting for either. Compressed, a message could unfold to gigabytes.
            websocket: Any = send.__self__  # type: ignore[attr-defined]
            websocket.handshake.extensions = None
            self._message = websocket.buffer = _Message(self._scope)
            await self._app(scope, receive, send)
            return
        is_read = is_answered = False

        async def hear() -> Message:
            nonlocal is_read
            message = await receive()
            is_read = is_read or not message.get("more_body", False)
            if is_answered:
                # Hypercorn calls the end of an answer a disconnect. That would cancel who is
                # sending it, and with it the timer that closes a silent connection.
                await trio.sleep_forever()
            return message

        async def say(message: Message) -> None:
            nonlocal is_answered
            is_body = message["type"] == "http.response.body"
            is_answered = is_answered or (is_body and not message.get("more_body", False))
            await send(message)

        await self._app(scope, hear, say)
        if not is_read:
            self.abort()  # nobody would ever take the rest of the body

    def _read_little(self, stream: trio.abc.Stream) -> None:
        """Have Hypercorn read small parts until the user is known: it holds several."""
        receive = stream.receive_some

        async def receive_some(max_bytes: int | None = None) -> bytes | bytearray:
            return await receive(STRANGERS_PART_BYTES if self._settings.is_stranger else max_bytes)

        stream.receive_some = receive_some  # type: ignore[method-assign]

    def abort(self) -> None:
        """End the connection, and cancel the requests that are running on it."""
        self._scope.cancel()

    def welcome(self) -> None:
        """Give the client the limits of a user."""
        if self._settings.is_stranger:
            self._settings.is_stranger = False
            self._settings.keep_alive_timeout = KEEP_ALIVE_S
            self._places.keep(self._scope)
            self._kept.enter_context(self._places.known())

    def hand_over(self) -> None:
        """Leave the place to the broker, which counts the clients of a WebSocket itself."""
        self._places.keep(self._scope)

    def widen(self) -> None:
        """Take large messages by WebSocket, too: a user has logged in there."""
        self._settings.is_stranger = False
        self._message.max_length = Config.websocket_max_message_size


def visit_of(connection: HTTPConnection) -> Visit | None:
    """Return the connection of a request; None if it came without any, as in tests."""
    found: Visit | None = connection.scope.get("visit")
    return found


class _Message(WebsocketBuffer):
    """What has come of a WebSocket message. One that is too large ends the connection."""

    def __init__(self, connection: trio.CancelScope) -> None:
        super().__init__(STRANGERS_MESSAGE_BYTES)
        self._connection = connection

    def extend(self, event: wsproto.events.Message[Any]) -> None:
        """Take a part.

        Raises:
            FrameTooLargeError: the message is too large; the client is told so.
        """
        if self.length + len(event.data) > self.max_length:
            self._connection.deadline = min(
                self._connection.deadline, trio.current_time() + CLOSE_WITHIN_S
            )
            raise FrameTooLargeError
        super().extend(event)


class _Settings(Config):
    """Hypercorn's, for one connection."""

    include_server_header = False
    ssl_handshake_timeout = SILENT_S
    keep_alive_timeout = SILENT_S
    errorlog = log
    is_stranger = True

    @property
    def max_app_queue_size(self) -> int:  # type: ignore[override]
        """How many parts of a body wait for the application."""
        return STRANGERS_PARTS if self.is_stranger else Config.max_app_queue_size


class _Spoken(H11Protocol):
    """HTTP/1.1 with reason phrases, such as `401 Unauthorized`, which many clients print.

    Hypercorn sends the number only, and has no setting for it.
    """

    async def _send_h11_event(
        self, event: h11.Data | h11.EndOfMessage | h11.InformationalResponse | h11.Response
    ) -> None:
        if isinstance(event, h11.Response):
            event = h11.Response(
                status_code=event.status_code,
                headers=event.headers,
                reason=HTTPStatus(event.status_code).phrase,
            )
        if not isinstance(self.connection, H11WSConnection):
            await super()._send_h11_event(event)
            return
        # If data arrives during a WebSocket handshake, both Hypercorn and the application answer.
        # The first answer counts, and a refusal ends the connection.
        with suppress(h11.LocalProtocolError):
            await super()._send_h11_event(event)
            if not isinstance(event, h11.EndOfMessage):
                return
        await self.send(Closed())


class _Server(TCPServer):
    """Uses `_Spoken` for its own connection. Other servers in this process are not affected."""

    async def _read_data(self) -> None:
        # Hypercorn has no hook for choosing the class. Nothing has been read or written so far.
        if type(self.protocol.protocol) is H11Protocol:
            self.protocol.protocol.__class__ = _Spoken
        try:
            await super()._read_data()
        except Exception as error:  # noqa: BLE001 - our application runs in other tasks
            # Hypercorn fails on some malformed requests, such as a header that isn't ASCII.
            log.debug("a client sent a malformed HTTP request", extra={"reason": repr(error)})
            if isinstance(self.protocol.protocol, H11Protocol):
                with suppress(h11.LocalProtocolError):
                    await self.protocol.protocol._send_error_response(400)  # noqa: SLF001
            cast("Visit", self.app).abort()

    async def protocol_send(self, event: Event) -> None:
        """Send data, unless another task is already closing the connection."""
        with suppress(trio.BusyResourceError):
            await super().protocol_send(event)
