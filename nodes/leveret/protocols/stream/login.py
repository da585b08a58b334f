"""The beginning of a stream connection: properties, login, limits and virtual host.

The connection's actor answers `Open`; this module only refuses it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeVar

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

from . import codec, frames
from .frames import Code, Refused

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.amqp.errors import AmqpError
    from leveret.catalog.model import User

    from .hub import Hub

F = TypeVar("F", bound=frames.Frame)

UPGRADE_WITHIN_S: Final = 2.0
"""A new or upgraded cluster needs a moment to agree on its format."""
NOT_UPGRADED: Final = (
    "the stream protocol is not available until all nodes of the cluster are upgraded; see "
    "`leveret ctl cluster status`"
)


class Codec(OneChannelCodec[codec.Decoder]):
    """The stream protocol's codec, with what the login has found out."""

    def __init__(self, message_size_max: int) -> None:
        super().__init__(codec.Decoder(message_size_max))
        self.log_in_again: Callable[[frames.SaslAuthenticate], Awaitable[str]] | None = None
        """Returns the user's name, or raises `LoginRefused`."""

    def fail(self, error: AmqpError) -> bytes:
        """Return the bytes that end the connection after a crash."""
        return codec.close(Code.INTERNAL_ERROR, error.reply_text)


class Login(Beginning[Codec]):
    """One connection's way to `Open`."""

    def __init__(self, *given: Any, hub: Hub, **named: Any) -> None:  # noqa: ANN401 - Beginning's
        super().__init__(*given, **named)
        self._hub = hub

    async def run(self, number: int) -> tuple[Session, list[Any]]:
        """See `Beginning.run`; the first event is `Open`."""
        peer = await self._expect(frames.PeerProperties)
        ours = {name: one for name, one in self._greeting.properties.items() if type(one) is str}
        await self._stream.send_all(codec.response(peer, Code.OK, codec.mapped(ours)))
        user = await self._sasl()
        proposal = codec.u32(codec.FRAME_MAX), codec.u32(self._greeting.heartbeat_s)
        await self._stream.send_all(codec.frame(frames.Tune.KEY, *proposal))
        tune = await self._expect(frames.Tune)
        opening = await self._expect(frames.Open)
        await self._wait_for_upgrade(opening)
        try:
            self._access.check_vhost(user, opening.vhost)
            self._tallies.enter(number, user, opening.vhost)
        except VirtualHostRefused as error:
            await self._refuse(str(error), codec.response(opening, Code.NO_ACCESS_TO_VHOST))
        self._protocol.frame_max = tune.frame_max
        self._protocol.log_in_again = self._log_in
        name = peer.properties.get("connection_name", "")
        session = Session(
            number=number,
            name=f"{self._name} ({name})" if name else self._name,
            user=user,
            vhost=opening.vhost,
            heartbeat_s=tune.heartbeat_s,
            client_name=name,
            client_properties=peer.properties,
            mechanism=self.mechanism,
            frame_max=tune.frame_max,
            protocol="stream",
        )
        self._events.appendleft(opening)
        return session, list(self._events)

    async def _sasl(self) -> str:
        nameless = "ANONYMOUS" if self._certified is None else "EXTERNAL"
        mechanisms = self._offered("PLAIN", "AMQPLAIN", nameless)
        handshake = await self._expect(frames.SaslHandshake)
        offer = codec.listed(map(codec.text, mechanisms))
        await self._stream.send_all(codec.response(handshake, Code.OK, offer))
        request = await self._expect(frames.SaslAuthenticate)
        if request.mechanism not in mechanisms:
            reason = f"this node does not offer the login mechanism {request.mechanism!r}"
            await self._refuse(reason, codec.response(request, Code.UNKNOWN_MECHANISM))
        try:
            user = await self._log_in(request)
        except LoginRefused:
            await self._stream.send_all(codec.response(request, Code.LOGIN_FAILED))
            raise HandshakeFailed from None
        await self._stream.send_all(codec.response(request))
        return user

    async def _log_in(self, request: frames.SaslAuthenticate) -> str:
        if request.mechanism in {"EXTERNAL", "ANONYMOUS"}:
            return await self._authenticate(None, None)
        name = claimed_name(request.mechanism, request.response)
        return await self._log_in_as(name, request.mechanism, self._check_password(request))

    async def _check_password(self, request: frames.SaslAuthenticate) -> User:
        return await self._check(*credentials(request.mechanism, request.response))

    async def _wait_for_upgrade(self, opening: frames.Open) -> None:
        with trio.move_on_after(UPGRADE_WITHIN_S):
            while not self._hub.is_upgraded:  # noqa: ASYNC110 - the catalog has no event for it
                await trio.sleep(0.02)
            return
        code = Code.PRECONDITION_FAILED
        answer = codec.response(opening, code) + codec.close(code, NOT_UPGRADED)
        await self._refuse(NOT_UPGRADED, answer)

    async def _expect(self, kind: type[F]) -> F:
        while True:
            await self._peek()
            event = self._events.popleft()
            if isinstance(event, kind):
                return event
            if isinstance(event, frames.Close):
                await self._stream.send_all(codec.response(event))
                raise HandshakeFailed
            if isinstance(event, Refused):
                reason = f"{event}; does the client speak the stream protocol?"
                await self._refuse(reason, codec.close(event.code, str(event)))
            if not isinstance(event, frames.Heartbeat):
                await self._refuse(f"expected {kind.__name__}, but got {type(event).__name__}", b"")
