"""What is written of messages for one client, and which of them it has not acknowledged."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from leveret.amqp.delivery import Record, places_of
from leveret.amqp.events import split_route

from .fields import Property, properties, variable
from .messages import EXPIRY_S_MAX, KEPT, facts_of
from .packets import V5
from .reasons import MqttError, Reason
from .subscriptions import TARGETS_MAX, Subscriptions, Target

IDS: Final = 65_535
"""Packet identifiers, from 1 on."""


class Sent(NamedTuple):
    """A message that the client has not acknowledged."""

    tag: int
    """The delivery's on its channel."""
    qos: int


class Deliveries:
    """See the module."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        *,
        level: int,
        size_max: int,
        now_s: Callable[[], float],
        publisher: str,
    ) -> None:
        """Write for a client of protocol `level`.

        size_max: the largest packet that it takes. publisher: the mark of what it published.
        """
        self.subscriptions = subscriptions
        self.is_v5 = level >= V5
        self.size_max = size_max
        self.now_s = now_s
        self.publisher = publisher
        self.sent: dict[int, Sent] = {}
        """By packet identifier."""
        self.qos_max = 2
        self.done: list[int] = []
        """Tags of what was delivered and awaits no acknowledgement."""
        self._last_id = 0

    def take_id(self, tag: int, qos: int) -> int:
        """Return a free packet identifier for a delivery.

        Raises:
            MqttError: there is none: the client acknowledges nothing.
        """
        if len(self.sent) >= IDS:
            raise MqttError(
                Reason.QUOTA_EXCEEDED,
                f"all {IDS} packet identifiers are in use, because the client has not "
                "acknowledged its messages",
            )
        packet_id = self._last_id
        while True:
            packet_id = packet_id % IDS + 1
            if packet_id not in self.sent:
                break
        self._last_id = packet_id
        self.sent[packet_id] = Sent(tag, qos)
        return packet_id


class PublishEncoder:
    """Writes the messages of one consumer as PUBLISH; in the place of AMQP's `DeliverEncoder`."""

    def __init__(self, deliveries: Deliveries, *, auto_ack: bool, shared: str | None) -> None:
        """auto_ack: nothing of it is acknowledged. shared: as in `Subscriptions.target`."""
        self._deliveries = deliveries
        self._auto_ack = auto_ack
        self._shared = shared
        self._targets: dict[bytes, Target] = {}

    def forget_targets(self) -> None:
        """Look anew at who wants what: the subscriptions are others."""
        self._targets.clear()

    def append(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        redelivered: bool,  # noqa: FBT001 - positional for speed: called once a delivery
        record: bytes | memoryview,
        frame_max: int,
    ) -> None:
        """Append the packet that delivers `record` to `out`."""
        if type(record) is not bytes:
            record = bytes(record)
        deliveries = self._deliveries
        header_at, body_at = places_of(record)
        route = record[2 : header_at - 4]
        target = self._targets.get(route)
        if target is None:
            target = self._find(route)
        facts = facts_of(record[header_at:body_at])
        qos = 0 if self._auto_ack else min(facts.qos, target.qos)
        first = 0x30 | qos << 1
        if facts.retain and (facts.retain == KEPT or target.retain_as_published):
            first |= 1
        found = b""
        if deliveries.is_v5:
            found = b"\0"
            if facts.properties or target.identifiers:
                values = dict(facts.properties)
                if facts.expires_s:
                    left_s = int(facts.expires_s - deliveries.now_s())
                    # The clock of who published it may be any.
                    values[Property.MESSAGE_EXPIRY] = min(max(left_s, 0), EXPIRY_S_MAX)
                if target.identifiers:
                    values[Property.SUBSCRIPTION_IDENTIFIER] = target.identifiers
                found = properties(values)
        size = len(target.topic) + len(found) + len(record) - body_at + (2 if qos else 0)
        if (
            not target.topic
            or size + 5 > deliveries.size_max
            or (target.no_local and facts.publisher == deliveries.publisher)
        ):
            if not self._auto_ack:
                deliveries.done.append(delivery_tag)
            return
        if not qos:
            if not self._auto_ack:
                deliveries.done.append(delivery_tag)
            out += (bytes((first,)) + variable(size), target.topic, found, record[body_at:])
            return
        if redelivered:
            first |= 8
        packet_id = deliveries.take_id(delivery_tag, qos)
        out += (
            bytes((first,)) + variable(size),
            target.topic,
            packet_id.to_bytes(2, "big"),
            found,
            record[body_at:],
        )

    def append_changed(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        record: Record,
        header: bytes,
        frame_max: int,
    ) -> None:
        """As `append`; streams, which have another header, are no sessions."""
        self.append(out, delivery_tag, False, record.with_other(header), frame_max)

    def _find(self, route: bytes) -> Target:
        if len(self._targets) >= TARGETS_MAX:
            self._targets.clear()
        target = self._deliveries.subscriptions.target(split_route(route)[1], shared=self._shared)
        target = target._replace(qos=min(target.qos, self._deliveries.qos_max))
        self._targets[route] = target
        return target
