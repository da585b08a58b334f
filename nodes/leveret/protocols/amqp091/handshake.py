"""The beginning of a client connection: greeting, login, limits, virtual host.

A conversation in fixed order, so a coroutine under one deadline rather than an actor.  A peer
that does not get through it gets at most one close; who is not logged in learns nothing else.

Spec: AMQP 0-9-1, 2.2.4 and 1.4.2.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, TypeVar

import trio

from leveret.amqp import ConnectionFailed, Method, MethodReceived, ServerConnection, errors, spec
from leveret.amqp.events import Event
from leveret.amqp.fields import Value
from leveret.amqp.states import ConnectionState
from leveret.broker.access import LoginRefused, VirtualHostRefused
from leveret.broker.clients.session import Session
from leveret.broker.connections.beginning import (
    CHUNK_BYTES,
    Beginning,
    HandshakeFailed,
    claimed_name,
    credentials,
)
from leveret.broker.connections.sockets import GONE
from leveret.catalog.model import User

CLOSE_OK_WITHIN_S: Final = 3.0
"""How long a refused client may take to answer the close; so long RabbitMQ keeps its socket."""

CAPABILITIES: Final[dict[str, Value]] = {
    "publisher_confirms": True,
    "exchange_exchange_bindings": True,
    "basic.nack": True,
    "consumer_cancel_notify": True,
    "connection.blocked": True,
    "consumer_priorities": True,
    "authentication_failure_close": True,
    "per_consumer_qos": True,
    "direct_reply_to": True,
    # Ours: see docs/reference/amqp.md.
    "publisher_deduplication": True,
    "confirmed_acks": True,
}

M = TypeVar("M", bound="Method")


class Handshake(Beginning[ServerConnection]):
    """One connection's way to `connection.open-ok`."""

    async def run(self, number: int) -> tuple[Session, list[Event]]:
        """Shake hands; see `Beginning.run`."""
        await self._greet()
        start_ok = await self._expect(spec.ConnectionStartOk)
        user = await self._log_in(start_ok)
        greeting = self._greeting
        await self._say(
            spec.ConnectionTune(
                channel_max=greeting.channel_max,
                frame_max=greeting.frame_max,
                heartbeat=greeting.heartbeat_s,
            )
        )
        tune_ok = await self._expect(spec.ConnectionTuneOk)
        opening = await self._expect(spec.ConnectionOpen)
        vhost = opening.virtual_host
        try:
            with self._admit(number, user, vhost):
                await self._say(spec.ConnectionOpenOk())
        except VirtualHostRefused as error:
            await self._fail(errors.not_allowed(str(error), opening.CLASS_ID, opening.METHOD_ID))
        properties = start_ok.client_properties
        given = properties.get("connection_name")
        session = Session(
            number=number,
            name=f"{self._name} ({given})" if isinstance(given, str) else self._name,
            user=user,
            vhost=vhost,
            heartbeat_s=tune_ok.heartbeat,
            can_cancel=_capability(start_ok, "consumer_cancel_notify") is True,
            can_block=_capability(start_ok, "connection.blocked") is True,
            client_name=given if isinstance(given, str) else "",
            client_properties=properties,
            mechanism=start_ok.mechanism,
            channel_max=tune_ok.channel_max,
            frame_max=tune_ok.frame_max,
            protocol="AMQP 0-9-1",
        )
        return session, list(self._events)

    async def _greet(self) -> None:
        while self._protocol.state is ConnectionState.NEW:
            await self._read()
        if self._events:
            await self._next()  # can only be a failure
        await self._say(
            spec.ConnectionStart(
                version_major=0,
                version_minor=9,
                server_properties={"capabilities": CAPABILITIES, **self._greeting.properties},
                mechanisms=" ".join(self._offered("EXTERNAL", "AMQPLAIN", "PLAIN")).encode(),
                locales=b"en_US",
            )
        )

    async def _log_in(self, start_ok: spec.ConnectionStartOk) -> str:
        with suppress(LoginRefused):
            return await self._log_in_as(
                claimed_name(start_ok.mechanism, start_ok.response),
                start_ok.mechanism,
                self._find(start_ok.mechanism, start_ok.response),
            )
        if _capability(start_ok, "authentication_failure_close"):
            refusal = errors.access_refused(
                "Login was refused using authentication mechanism "
                f"{start_ok.mechanism}. For details see the broker logfile."
            )
            await self._say(
                spec.ConnectionClose(
                    reply_code=refusal.reply_code,
                    reply_text=refusal.reply_text,
                    class_id=0,
                    method_id=0,
                )
            )
            await self._part()
        raise HandshakeFailed

    async def _find(self, mechanism: str, response: bytes) -> User:
        """Return who it is.

        Raises:
            LoginRefused: nobody, for the reason that the text says.
        """
        if mechanism == "EXTERNAL" and self._certified is not None:
            # The response would name another user to act for: RabbitMQ takes no notice of it.
            return await self._identify()
        name, password = credentials(mechanism, response)
        return await self._check(name, password)

    async def _fail(self, error: errors.AmqpError) -> None:
        self._log_refusal(error)
        await self._stream.send_all(self._protocol.fail(error))
        await self._part()
        raise HandshakeFailed

    async def _part(self) -> None:
        """Wait until the client answers the close, or hangs up, `CLOSE_OK_WITHIN_S` at most.

        A client that finds the stream at its end, too, may tell its user of that instead.
        """
        with trio.move_on_after(CLOSE_OK_WITHIN_S), suppress(*GONE):
            while self._protocol.state is not ConnectionState.CLOSED:
                data = await self._stream.receive(CHUNK_BYTES)
                if not data:
                    return
                await self._decode(data)

    async def _say(self, method: Method) -> None:
        await self._stream.send_all(self._protocol.send_method(0, method))
        self._events.extend(self._protocol.receive_data(b""))

    async def _expect(self, kind: type[M]) -> M:
        event = await self._next()
        if isinstance(event, MethodReceived) and isinstance(event.method, kind):
            return event.method
        # The state tables let nothing else through but a close.
        if isinstance(event, MethodReceived) and isinstance(event.method, spec.ConnectionClose):
            await self._stream.send_all(self._protocol.send_method(0, spec.ConnectionCloseOk()))
        raise HandshakeFailed

    async def _next(self) -> Event:
        event: Event = await self._peek()
        self._events.popleft()
        if isinstance(event, ConnectionFailed):
            self._log_invalid(event.error)
            if event.reply:
                await self._stream.send_all(event.reply)
                await self._part()
            raise HandshakeFailed
        return event


def _capability(start_ok: spec.ConnectionStartOk, name: str) -> Value:
    capabilities = start_ok.client_properties.get("capabilities")
    return capabilities.get(name) if isinstance(capabilities, dict) else None
