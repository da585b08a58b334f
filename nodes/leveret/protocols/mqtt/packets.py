"""The packets of MQTT, as values. Pure.

Spec: MQTT 5.0, 3; what 3.1.1 does not have is as if it were not given.
"""

from __future__ import annotations

from typing import Final

import msgspec

from .fields import Properties
from .reasons import Reason

V5: Final = 5
"""The protocol's level in CONNECT; 3.1.1 has 4, 3.1 has 3."""


class Will(msgspec.Struct, frozen=True, gc=False):
    """What is published when the client is lost."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: Properties = {}


class Connect(msgspec.Struct, frozen=True, gc=False):
    """CONNECT."""

    level: int
    client_id: str
    clean: bool
    keep_alive_s: int = 0
    user: str | None = None
    password: bytes | None = None
    will: Will | None = None
    properties: Properties = {}

    def __repr__(self) -> str:
        return f"Connect(client_id={self.client_id!r}, user={self.user!r})"  # not its password


class Publish(msgspec.Struct, frozen=True, gc=False):
    """PUBLISH; `packet_id` is 0 at QoS 0."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    is_repeated: bool = False
    packet_id: int = 0
    properties: Properties = {}


class Acknowledgement(msgspec.Struct, frozen=True, gc=False):
    """What PUBACK, PUBREC, PUBREL and PUBCOMP have."""

    packet_id: int
    reason: int = Reason.SUCCESS


class PubAck(Acknowledgement, frozen=True, gc=False):
    """PUBACK: a message of QoS 1 has arrived."""


class PubRec(Acknowledgement, frozen=True, gc=False):
    """PUBREC: a message of QoS 2 has arrived."""


class PubRel(Acknowledgement, frozen=True, gc=False):
    """PUBREL: it will not be sent again."""


class PubComp(Acknowledgement, frozen=True, gc=False):
    """PUBCOMP: its identifier is free."""


class Wish(msgspec.Struct, frozen=True, gc=False):
    """One topic filter of SUBSCRIBE with its options."""

    topic_filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0
    """0: retained messages are wanted; 1: if the subscription is new; 2: never."""


class Subscribe(msgspec.Struct, frozen=True, gc=False):
    """SUBSCRIBE."""

    packet_id: int
    wishes: list[Wish]
    properties: Properties = {}


class Unsubscribe(msgspec.Struct, frozen=True, gc=False):
    """UNSUBSCRIBE."""

    packet_id: int
    topic_filters: list[str]


class PingReq(msgspec.Struct, frozen=True, gc=False):
    """PINGREQ."""


class Disconnect(msgspec.Struct, frozen=True, gc=False):
    """DISCONNECT."""

    reason: int = Reason.SUCCESS
    properties: Properties = {}


Packet = (
    Connect
    | Publish
    | PubAck
    | PubRec
    | PubRel
    | PubComp
    | Subscribe
    | Unsubscribe
    | PingReq
    | Disconnect
)
