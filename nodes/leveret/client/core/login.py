"""The client's part of the handshake: what it answers to start, tune and secure.

Spec: AMQP 0-9-1, 2.2.4 and 1.4.2; the mechanisms are PLAIN (RFC 4616), EXTERNAL (RFC 4422) and
AMQPLAIN, RabbitMQ's own: a field table without its length.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from leveret.amqp import spec
from leveret.amqp.fields import Table, Value, encode_table
from leveret.amqp.states import ConnectionState
from leveret.client.errors import (
    AuthenticationRefused,
    BrokerError,
    ConnectionClosed,
    VirtualHostRefused,
)

CAPABILITIES: Final[dict[str, Value]] = {
    "publisher_confirms": True,
    "consumer_cancel_notify": True,
    "exchange_exchange_bindings": True,
    "basic.nack": True,
    "connection.blocked": True,
    "authentication_failure_close": True,
}

MECHANISMS: Final = ("PLAIN", "AMQPLAIN", "EXTERNAL")


@dataclass(frozen=True, repr=False)
class Login:
    """Who wants to log in, where, and with which limits; 0 leaves a limit to the broker.

    mechanisms: of these the first that the broker offers is taken; EXTERNAL is by the TLS
        certificate. identity: whom EXTERNAL asks to be, by default whom the certificate names.
    """

    user: str
    password: str
    vhost: str
    mechanisms: tuple[str, ...] = ("PLAIN",)
    identity: str = ""
    heartbeat_s: int = 60
    frame_max: int = 131_072
    channel_max: int = 0
    name: str = ""
    software: str = "leveret.client"

    def start_ok(self, start: spec.ConnectionStart) -> spec.ConnectionStartOk:
        """The answer to the broker's greeting.

        Raises:
            AuthenticationRefused: it offers no mechanism that we have.
        """
        offered = start.mechanisms.decode("utf-8", "replace").split()
        mechanism = next((one for one in self.mechanisms if one in offered), None)
        if mechanism is None:
            raise AuthenticationRefused(
                f"the broker offers the mechanisms {' '.join(offered)}, not "
                f"{' or '.join(self.mechanisms)}: "
                + (
                    "enable it there (for RabbitMQ, rabbitmq_auth_mechanism_ssl), or log in with "
                    "user and password"
                    if "EXTERNAL" in self.mechanisms
                    else "choose one with auth_mechanism=… in the URL, or enable it there"
                )
            )
        response = self._response(mechanism)
        properties: Table = {
            "product": self.software,
            "platform": "Python",
            "capabilities": CAPABILITIES,
        }
        if self.name:
            properties["connection_name"] = self.name
        return spec.ConnectionStartOk(
            client_properties=properties, mechanism=mechanism, response=response
        )

    def _response(self, mechanism: str) -> bytes:
        if mechanism == "EXTERNAL":
            return self.identity.encode()
        if mechanism == "AMQPLAIN":
            return encode_table({"LOGIN": self.user, "PASSWORD": self.password})[4:]
        return f"\0{self.user}\0{self.password}".encode("utf-8", "surrogateescape")

    def refusal(self, reply_code: int, reply_text: str) -> BrokerError:
        """The error for a connection.close in the handshake."""
        kind: type[BrokerError] = ConnectionClosed
        words = f"{reply_code} {reply_text}"
        if reply_code == 403:
            kind = AuthenticationRefused
            words += f"\n{self._remedy}"
        elif reply_code in {402, 530}:
            kind = VirtualHostRefused
            words += f"\nCheck the virtual host {self.vhost!r} and the user's permissions."
        return kind(words, reply_code=reply_code, reply_text=reply_text)

    def suspicion(self, state: ConnectionState) -> str:
        """What a broker may dislike that hangs up in this state without a word."""
        if state in {ConnectionState.NEW, ConnectionState.GREETED}:
            return "the port may require TLS (amqps://), or may not speak AMQP 0-9-1"
        if state is ConnectionState.SECURING:
            return f"perhaps it refused the user {self.user!r} or the password"
        return f"perhaps it refused the virtual host {self.vhost!r}"

    @property
    def _remedy(self) -> str:
        """What to do if the broker refuses user or certificate."""
        if self.mechanisms == ("EXTERNAL",):
            return "Check that the user in the certificate (certfile=…) exists at the broker."
        text = f"Check user name {self.user!r} and its password."
        if self.user == "guest":
            text += " The user 'guest' can log in only from the broker's machine; use another user."
        return text

    def tune_ok(self, tune: spec.ConnectionTune) -> spec.ConnectionTuneOk:
        """The limits that both sides accept."""
        return spec.ConnectionTuneOk(
            channel_max=_smaller(self.channel_max, tune.channel_max),
            frame_max=_smaller(self.frame_max, tune.frame_max),
            heartbeat=_smaller(self.heartbeat_s, tune.heartbeat) if self.heartbeat_s else 0,
        )


def _smaller(one: int, other: int) -> int:
    """The smaller of two limits, of which 0 means none."""
    return min(one, other) if one and other else one or other
