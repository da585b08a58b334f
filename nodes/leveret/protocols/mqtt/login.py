"""The beginning of an MQTT connection: CONNECT, and whether its client is let in.

CONNACK is the actor's to write, behind which the session is as it was; only a refusal is said here.
"""

from __future__ import annotations

from typing import Any, Final

from leveret.amqp.errors import AmqpError
from leveret.broker.access import LoginRefused, VirtualHostRefused
from leveret.broker.clients.session import Session
from leveret.broker.connections.beginning import Beginning
from leveret.broker.connections.one_channel import OneChannelCodec

from .codec import Decoder, Encoder, Failed
from .fields import Property
from .packets import V5, Connect
from .reasons import MqttError, Reason
from .topics import key_of_topic

CLIENT_ID_OCTETS_MAX: Final = 200
"""It is a part of the names of queues."""

VERSIONS: Final = {3: "3.1", 4: "3.1.1", V5: "5.0"}
"""By the level in CONNECT."""


class Codec(OneChannelCodec[Decoder]):
    """MQTT's."""

    def __init__(self, message_size_max: int) -> None:
        super().__init__(Decoder(message_size_max))
        self.message_size_max = message_size_max

    def fail(self, error: AmqpError) -> bytes:
        """Return the octets that end the conversation after a crash."""
        return Encoder(self.decoder.level).disconnect(Reason.UNSPECIFIED_ERROR)


class Login(Beginning[Codec]):
    """One connection's way to CONNACK."""

    async def run(self, number: int) -> tuple[Session, list[Any]]:
        """See `Beginning.run`; the first event is CONNECT."""
        connect = await self._peek()
        try:
            if isinstance(connect, Failed):
                raise connect.error
            assert isinstance(connect, Connect), "the decoder lets nothing else through"
            _check(connect)
            vhost, name = _split(connect.user)
            try:
                user = await self._authenticate(name, connect.password)
            except LoginRefused as error:
                raise MqttError(Reason.BAD_USER_NAME_OR_PASSWORD, str(error)) from None
            self._enter(number, user, vhost)
        except MqttError as error:
            # If the client's version is unknown, the standard asks for a reply in 3.1.1.
            encoder = Encoder(self._protocol.decoder.level)
            await self._refuse(error, encoder.connack(error.reason, is_present=False, found={}))
        session = Session(
            number=number,
            name=f"{self._name} ({connect.client_id})" if connect.client_id else self._name,
            user=user,
            vhost=vhost,
            heartbeat_s=connect.keep_alive_s,
            client_name=connect.client_id,
            client_properties={
                "product": "MQTT client",
                "client_id": connect.client_id,
            },
            mechanism=self.mechanism,
            protocol=f"MQTT {VERSIONS[connect.level]}",
        )
        return session, list(self._events)

    def _enter(self, number: int, user: str, vhost: str) -> None:
        """Count the connection, if the virtual host takes it."""
        try:
            self._access.check_vhost(user, vhost)
        except VirtualHostRefused as error:
            raise MqttError(Reason.NOT_AUTHORIZED, str(error)) from None
        try:
            self._tallies.enter(number, user, vhost)
        except VirtualHostRefused as error:
            raise MqttError(Reason.QUOTA_EXCEEDED, str(error)) from None


def _split(name: str | None) -> tuple[str, str]:
    """Return virtual host and user of a user name such as `vhost:user`, as RabbitMQ has it."""
    vhost, colon, user = (name or "").rpartition(":")
    return (vhost, user) if colon else ("/", user)


def _check(connect: Connect) -> None:
    if Property.AUTHENTICATION_METHOD in connect.properties:
        raise MqttError(
            Reason.BAD_AUTHENTICATION_METHOD, "extended authentication is not supported"
        )
    if len(connect.client_id.encode()) > CLIENT_ID_OCTETS_MAX:
        raise MqttError(
            Reason.CLIENT_IDENTIFIER_NOT_VALID,
            f"the client identifier is longer than {CLIENT_ID_OCTETS_MAX} octets",
        )
    if not connect.client_id and not connect.clean and connect.level < V5:
        raise MqttError(
            Reason.CLIENT_IDENTIFIER_NOT_VALID,
            "a persistent session requires a client identifier",
        )
    if connect.will is not None:
        key_of_topic(connect.will.topic)
