"""The beginning of a connection: SASL, and `open`.

Spec: AMQP 1.0, 2.4 and 5.3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NoReturn

import trio

from leveret.broker.access import LoginRefused, VirtualHostRefused
from leveret.broker.clients.session import Session
from leveret.broker.connections.beginning import (
    Beginning,
    HandshakeFailed,
    claimed_name,
    credentials,
)
from leveret.broker.connections.one_channel import OneChannelCodec

from .codec import FRAME_MAX, FRAME_MIN, Decoder, Event, Failed, Said, frame_of
from .errors import INVALID_FIELD, NOT_ALLOWED, Failure, failure_of
from .performatives import Close, Composite, Open, SaslInit, SaslMechanisms, SaslOutcome, error_said
from .session import SESSIONS_MAX
from .states import Heading
from .values import Array, Symbol

if TYPE_CHECKING:
    from leveret.amqp.errors import AmqpError
    from leveret.catalog.model import User

VERSION: Final = "4.2.0"
"""The RabbitMQ that clients of AMQP 1.0 find: its own refuse one before 4.0,
and use filters and direct reply-to only with this one."""
CAPABILITIES: Final = ("LINK_PAIR_V1_0", "ANONYMOUS-RELAY")
IDLE_MS_MIN: Final = 1_000
VHOST: Final = "vhost:"
"""What `hostname` begins with if it names a virtual host, and not a machine."""


class Codec(OneChannelCodec[Decoder]):
    """That of AMQP 1.0."""

    def __init__(self, message_size_max: int) -> None:
        super().__init__(Decoder(message_size_max))
        self.frame_max = FRAME_MIN

    def fail(self, error: AmqpError) -> bytes:
        """Return the octets that end the conversation after a crash."""
        return frame_of(0, Close(error_said(failure_of(error))))


class Login(Beginning[Codec]):
    """One connection's way to `open`."""

    async def run(self, number: int) -> tuple[Session, list[Any]]:
        """See `Beginning.run`; the first event is `open`, which is answered."""
        await self._expect(Heading.SASL, answers=True)
        mechanisms = self._offered("EXTERNAL", "PLAIN", "AMQPLAIN", "ANONYMOUS")
        await self._say(SaslMechanisms(Array(map(Symbol, mechanisms))), is_sasl=True)
        init = await self._next()
        assert isinstance(init, Said), "the decoder lets nothing else through"
        assert isinstance(init.what, SaslInit), "likewise"
        user = await self._user(init.what)
        await self._say(SaslOutcome(0), is_sasl=True)
        await self._expect(Heading.AMQP, answers=True)
        opening = await self._next()
        assert isinstance(opening, Said), "the decoder lets nothing else through"
        if not isinstance(opening.what, Open):
            raise HandshakeFailed
        session = await self._enter(number, user, opening.what)
        return session, [opening, *self._events]

    async def _user(self, init: SaslInit) -> str:
        """Return who the client is."""
        mechanism, response = str(init.mechanism), init.initial_response or b""
        name = claimed_name(mechanism, response)
        try:
            return await self._log_in_as(name, mechanism, self._found(mechanism, response))
        except LoginRefused:
            await self._say(SaslOutcome(1), is_sasl=True)
            raise HandshakeFailed from None

    async def _found(self, mechanism: str, response: bytes) -> User:
        if mechanism == "EXTERNAL" and self._certified is not None:
            return await self._identify()
        if mechanism == "ANONYMOUS" and self._greeting.anonymous_user:
            return self._access.identify(
                self._greeting.anonymous_user, is_loopback=self._is_loopback
            )
        return await self._check(*credentials(mechanism, response))

    async def _enter(self, number: int, user: str, opening: Open) -> Session:
        greeting = self._greeting
        idle_ms = opening.idle_time_out or 0
        # As plain numbers: they are shown in lists of connections.
        frame_max = int(FRAME_MAX if opening.max_frame_size is None else opening.max_frame_size)
        channel_max = SESSIONS_MAX - 1
        if opening.channel_max is not None:
            channel_max = min(int(opening.channel_max), channel_max)
        hostname = opening.hostname or ""
        vhost = hostname.removeprefix(VHOST) if hostname.startswith(VHOST) else "/"
        self._protocol.frame_max = min(max(frame_max, FRAME_MIN), FRAME_MAX)
        properties = greeting.properties
        answer = Open(
            container_id=str(properties["cluster_name"]),
            max_frame_size=FRAME_MAX,
            channel_max=channel_max,
            idle_time_out=greeting.heartbeat_s * 500 or None,
            offered_capabilities=Array(map(Symbol, CAPABILITIES)),
            properties={
                Symbol(name): VERSION if name == "version" else value
                for name, value in properties.items()
                if isinstance(value, str)
            },
        )
        if frame_max < FRAME_MIN:
            await self._hang_up(Failure(INVALID_FIELD, f"max-frame-size is below {FRAME_MIN}"))
        if 0 < idle_ms < IDLE_MS_MIN:
            await self._hang_up(Failure(INVALID_FIELD, f"idle-time-out is below {IDLE_MS_MIN} ms"))
        try:
            with self._admit(number, user, vhost):
                await self._say(answer)
        except VirtualHostRefused as error:
            await self._hang_up(Failure(NOT_ALLOWED, str(error)))
        return Session(
            number=number,
            name=self._name,
            user=user,
            vhost=vhost,
            heartbeat_s=greeting.heartbeat_s,
            can_block=True,
            client_properties={
                str(name): str(value) for name, value in (opening.properties or {}).items()
            },
            mechanism=self.mechanism,
            channel_max=channel_max,
            frame_max=self._protocol.frame_max,
            protocol="AMQP 1-0",
        )

    async def _hang_up(self, reason: Failure) -> NoReturn:
        """Refuse the client without a reply, as RabbitMQ does.

        Clients take `open` for success, and `open` followed by `close` for a reason to reconnect.
        """
        self._log_refusal(reason)
        await trio.sleep(self._greeting.refused_login_delay_s)
        raise HandshakeFailed

    async def _expect(self, heading: Heading, *, answers: bool = False) -> None:
        event = await self._next()
        assert event is heading, "the decoder lets nothing else through"
        if answers:
            await self._stream.send_all(heading.value)

    async def _say(self, said: Composite, *, is_sasl: bool = False) -> None:
        await self._stream.send_all(frame_of(0, said, is_sasl=is_sasl))

    async def _next(self) -> Event:
        event: Event = await self._peek()
        self._events.popleft()
        if isinstance(event, Failed):
            self._log_invalid(event.error)
            # What we speak, whatever the client wanted.
            await self._stream.send_all(Heading.SASL.value)
            raise HandshakeFailed
        return event
