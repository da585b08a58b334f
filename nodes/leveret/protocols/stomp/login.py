"""The beginning of a STOMP connection: CONNECT, and whether its client is let in.

CONNECTED is the actor's to write; only a refusal is said here.
"""

from __future__ import annotations

from typing import Any, Final

from leveret.amqp.errors import AmqpError
from leveret.broker.access import LoginRefused, VirtualHostRefused
from leveret.broker.clients.session import Session
from leveret.broker.connections.beginning import Beginning
from leveret.broker.connections.one_channel import OneChannelCodec

from .codec import Decoder, Failed, encode_error
from .frames import VERSIONS, Frame, StompError, error_of, is_number, unreadable

BEAT_MS_MAX: Final = 24 * 60 * 60 * 1000


class Codec(OneChannelCodec[Decoder]):
    """STOMP's."""

    def __init__(self, message_size_max: int) -> None:
        super().__init__(Decoder(message_size_max))

    def fail(self, error: AmqpError) -> bytes:
        """Return the octets that end the conversation after a crash."""
        return encode_error(error_of(error), self.decoder.version)


class Login(Beginning[Codec]):
    """One connection's way to CONNECTED."""

    async def run(self, number: int) -> tuple[Session, list[Any]]:
        """See `Beginning.run`; the first event is CONNECT."""
        connect = await self._peek()
        try:
            if isinstance(connect, Failed):
                raise connect.error
            assert isinstance(connect, Frame), "the decoder gives nothing else"
            session = await self._enter(number, connect)
        except StompError as error:
            await self._refuse(error, encode_error(error, self._protocol.decoder.version))
        return session, list(self._events)

    async def _enter(self, number: int, connect: Frame) -> Session:
        if not self._protocol.decoder.version:
            supported = ",".join(VERSIONS)
            raise StompError("Version mismatch", f"Supported versions are {supported}\n")
        headers = connect.headers
        _, heartbeat_s = beats_of(connect)
        name, vhost = headers.get("login"), headers.get("host", "/")
        if not (name or self._certified or self._greeting.anonymous_user):
            raise StompError("Bad CONNECT", "Missing login or passcode header(s)")
        password = headers.get("passcode", "").encode("utf-8", "surrogateescape")
        try:
            user = await self._authenticate(name, password)
        except LoginRefused:
            raise StompError("Bad CONNECT", f"Access refused for user '{name or ''}'\n") from None
        try:
            self._access.check_vhost(user, vhost)
        except VirtualHostRefused:
            detail = f"Virtual host '{vhost}' access denied"
            if "host" in headers:
                # Many libraries send the name of the machine there, as the standard recommends.
                detail += "\nHeader 'host' has to name a virtual host; without it, that is '/'.\n"
            raise StompError("Bad CONNECT", detail) from None
        try:
            self._tallies.enter(number, user, vhost)
        except VirtualHostRefused as error:
            raise StompError("Bad CONNECT", str(error)) from None
        return Session(
            number=number,
            name=self._name,
            user=user,
            vhost=vhost,
            heartbeat_s=heartbeat_s,
            client_properties={"product": "STOMP client"},
            mechanism=self.mechanism,
            protocol=f"STOMP {self._protocol.decoder.version}",
        )


def beats_of(connect: Frame) -> tuple[int, int]:
    """Return how often the client wants to hear something, and will say something (s); 0: never.

    Raises:
        StompError: its `heart-beat` is not two numbers.
    """
    text = connect.headers.get("heart-beat", "0,0")
    match [part.strip() for part in text.split(",")]:
        case [says, hears] if is_number(says) and is_number(hears):
            return _whole_s(int(hears)), _whole_s(int(says) + 999 * (int(says) > 1000))
    raise unreadable("header 'heart-beat' must be two numbers of milliseconds", text)


def _whole_s(time_ms: int) -> int:
    if time_ms > BEAT_MS_MAX:
        raise unreadable(
            f"each interval in header 'heart-beat' must be at most {BEAT_MS_MAX} ms", str(time_ms)
        )
    return max(time_ms // 1000, 1) if time_ms else 0
