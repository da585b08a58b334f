"""MQTT without I/O: octets become packets, and packets octets. Pure.

One packet is kept until it is whole, and none that is larger than allowed; so the memory of a
connection is bounded by that.

Spec: MQTT 5.0, 2 and 3; MQTT 3.1.1, 2 and 3.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from .fields import Properties, Property, Reader, malformed, properties, text_of, variable
from .packets import (
    V5,
    Acknowledgement,
    Connect,
    Disconnect,
    Packet,
    PingReq,
    PubAck,
    PubComp,
    Publish,
    PubRec,
    PubRel,
    Subscribe,
    Unsubscribe,
    Will,
    Wish,
)
from .reasons import MqttError, Reason, return_code

CONNECT_BYTES_MAX: Final = 128 * 1024
"""Of whom nobody knows yet."""
OTHER_BYTES_MAX: Final = 1 << 20
"""Of a packet that has no message."""
ENVELOPE_BYTES_MAX: Final = 128 * 1024
"""What a PUBLISH may have beside its message."""
FILTERS_MAX: Final = 16_384
"""In one SUBSCRIBE or UNSUBSCRIBE: more than a client may have subscriptions."""

_PUBLISH: Final = 3
_PING: Final = PingReq()
_ACKNOWLEDGEMENTS: Final[dict[int, type[PubAck | PubRec | PubRel | PubComp]]] = {
    4: PubAck,
    5: PubRec,
    6: PubRel,
    7: PubComp,
}
_KINDS: Final[dict[type[Acknowledgement], int]] = {PubAck: 4, PubRec: 5, PubRel: 6, PubComp: 7}
_FLAGS: Final = {1: 0, 4: 0, 5: 0, 6: 2, 7: 0, 8: 2, 10: 2, 12: 0, 14: 0}
"""What the low bits of the first octet must be."""

_OF_CONNECT: Final = frozenset(
    {
        Property.SESSION_EXPIRY,
        Property.RECEIVE_MAXIMUM,
        Property.MAXIMUM_PACKET_SIZE,
        Property.TOPIC_ALIAS_MAXIMUM,
        Property.REQUEST_RESPONSE_INFORMATION,
        Property.REQUEST_PROBLEM_INFORMATION,
        Property.USER,
        Property.AUTHENTICATION_METHOD,
        Property.AUTHENTICATION_DATA,
    }
)
_OF_MESSAGE: Final = frozenset(
    {
        Property.PAYLOAD_FORMAT,
        Property.MESSAGE_EXPIRY,
        Property.CONTENT_TYPE,
        Property.RESPONSE_TOPIC,
        Property.CORRELATION_DATA,
        Property.USER,
    }
)
_OF_WILL: Final = _OF_MESSAGE | {Property.WILL_DELAY}
_OF_PUBLISH: Final = _OF_MESSAGE | {Property.TOPIC_ALIAS}
_OF_ACKNOWLEDGEMENT: Final = frozenset({Property.REASON_STRING, Property.USER})
_OF_SUBSCRIBE: Final = frozenset({Property.SUBSCRIPTION_IDENTIFIER, Property.USER})
_OF_UNSUBSCRIBE: Final = frozenset({Property.USER})
_OF_DISCONNECT: Final = frozenset({Property.SESSION_EXPIRY, Property.REASON_STRING, Property.USER})


class Failed:
    """The client broke a rule; nothing that comes after it is looked at."""

    def __init__(self, error: MqttError) -> None:
        self.error = error


class Decoder:
    """The packets of one client."""

    def __init__(self, message_size_max: int) -> None:
        self.level = 0
        """The protocol's, as CONNECT says; 0 before that."""
        self._publish_size_max = message_size_max + ENVELOPE_BYTES_MAX
        self._kept: list[bytes] = []
        self.unfinished_bytes = 0
        """What is here of a packet that is not whole yet."""
        self._needed = 2
        self._is_deaf = False

    def receive(self, data: bytes) -> list[Packet | Failed]:
        """Return what `data` ends, in order; never raises."""
        if self._is_deaf:
            return []
        if self._kept:
            self._kept.append(data)
            self.unfinished_bytes += len(data)
            if self.unfinished_bytes < self._needed:
                return []
            data = b"".join(self._kept)
            self._kept = []
        packets: list[Packet | Failed] = []
        try:
            at = self._read(data, packets)
        except MqttError as error:
            packets.append(Failed(error))
            self._is_deaf = True
            self.unfinished_bytes = 0
            return packets
        self.unfinished_bytes = len(data) - at
        if self.unfinished_bytes:
            self._kept = [data[at:]]
        return packets

    def _read(self, data: bytes, packets: list[Packet | Failed]) -> int:
        """Read whole packets, and return where the next one begins."""
        at, end = 0, len(data)
        while end - at >= 2:
            first = data[at]
            size = data[at + 1]
            begin = at + 2
            if size & 0x80:
                size &= 0x7F
                for shift in (7, 14, 21):
                    if begin == end:
                        self._needed = begin - at + 1
                        self._check(first, size)
                        return at
                    octet = data[begin]
                    begin += 1
                    size |= (octet & 0x7F) << shift
                    if octet < 0x80:
                        break
                else:
                    raise malformed("the length field of a packet is longer than four bytes")
            self._check(first, size)
            stop = begin + size
            if stop > end:
                self._needed = stop - at
                return at
            if first >> 4 == _PUBLISH:
                packets.append(self._publish(first, data, begin, stop))
            elif first == 0xC0 and not size:
                packets.append(_PING)  # one read can contain 32,768 of them
            else:
                packets.append(self._packet(first >> 4, Reader(data, begin, stop)))
            at = stop
        self._needed = 2
        return at

    def _check(self, first: int, size: int) -> None:
        """Refuse what is no packet, or too large, before it is kept."""
        kind = first >> 4
        if not self.level:
            if kind != 1:
                raise MqttError(Reason.PROTOCOL_ERROR, "the first packet is not CONNECT")
            size_max = CONNECT_BYTES_MAX
        elif kind == _PUBLISH:
            size_max = self._publish_size_max
        else:
            size_max = OTHER_BYTES_MAX
        if kind != _PUBLISH and _FLAGS.get(kind) != first & 0x0F:
            raise malformed(f"unknown packet type 0x{first:02x}")
        if size > size_max:
            raise MqttError(
                Reason.PACKET_TOO_LARGE, f"a packet has {size} bytes, but the limit is {size_max}"
            )

    def _publish(self, first: int, data: bytes, at: int, stop: int) -> Publish:
        qos = first >> 1 & 3
        if qos == 3:
            raise malformed("a packet has QoS 3, but the highest QoS is 2")
        if stop - at < 2:
            raise malformed("the packet ends in the middle of a field")
        end = at + 2 + (data[at] << 8 | data[at + 1])
        packet_id = 0
        if qos:
            packet_id = int.from_bytes(data[end : end + 2], "big")
            body_at = end + 2
        else:
            if first & 8:
                raise malformed("DUP must not be set with QoS 0")
            body_at = end
        if body_at > stop:
            raise malformed("the packet ends in the middle of a field")
        if qos and not packet_id:
            raise _no_packet_id()
        topic = text_of(data[at + 2 : end])
        if self.level < V5:
            return Publish(
                topic, data[body_at:stop], qos, first & 1 == 1, first & 8 == 8, packet_id
            )
        reader = Reader(data, body_at, stop)
        found = reader.properties(_OF_PUBLISH)
        return Publish(topic, reader.rest(), qos, first & 1 == 1, first & 8 == 8, packet_id, found)

    def _packet(self, kind: int, reader: Reader) -> Packet:
        is_v5 = self.level >= V5
        packet: Packet
        if kind == 1:
            packet = self._connect(reader)
        elif kind in _ACKNOWLEDGEMENTS:
            packet_id, reason = _packet_id(reader), 0
            if is_v5 and reader.left:
                reason = reader.number(1)
                if reader.left:
                    reader.properties(_OF_ACKNOWLEDGEMENT)
            packet = _ACKNOWLEDGEMENTS[kind](packet_id, reason)
        elif kind == 8:
            packet_id = _packet_id(reader)
            found = reader.properties(_OF_SUBSCRIBE) if is_v5 else {}
            wishes: list[Wish] = []
            while reader.left:
                _check_filters(len(wishes))
                wishes.append(_wish(reader.text(), reader.number(1), is_v5=is_v5))
            if not wishes:
                raise MqttError(Reason.PROTOCOL_ERROR, "SUBSCRIBE has no topic filter")
            packet = Subscribe(packet_id, wishes, found)
        elif kind == 10:
            packet_id = _packet_id(reader)
            if is_v5:
                reader.properties(_OF_UNSUBSCRIBE)
            filters: list[str] = []
            while reader.left:
                _check_filters(len(filters))
                filters.append(reader.text())
            if not filters:
                raise MqttError(Reason.PROTOCOL_ERROR, "UNSUBSCRIBE has no topic filter")
            packet = Unsubscribe(packet_id, filters)
        elif kind == 12:
            packet = _PING
        else:
            reason, found = 0, {}
            if is_v5 and reader.left:
                reason = reader.number(1)
                if reader.left:
                    found = reader.properties(_OF_DISCONNECT)
            packet = Disconnect(reason, found)
        reader.end()
        return packet

    def _connect(self, reader: Reader) -> Connect:
        if self.level:
            raise MqttError(Reason.PROTOCOL_ERROR, "the client sent CONNECT twice")
        name, level = reader.binary(), reader.number(1)
        if (name, level) not in {(b"MQIsdp", 3), (b"MQTT", 4), (b"MQTT", V5)}:
            raise MqttError(
                Reason.UNSUPPORTED_PROTOCOL_VERSION,
                "the client asked for an MQTT version that is not supported (protocol name "
                f"{name[:16]!r}, version number {level}). Use MQTT 3.1, 3.1.1 or 5",
            )
        self.level = level
        flags, keep_alive_s = reader.number(1), reader.number(2)
        if flags & 1:
            raise malformed("the reserved flag of CONNECT is set")
        found = reader.properties(_OF_CONNECT) if level >= V5 else {}
        client_id = reader.text()
        will = None
        qos = flags >> 3 & 3
        if flags & 0x04:
            if qos == 3:
                raise malformed("a packet has QoS 3, but the highest QoS is 2")
            of_will = reader.properties(_OF_WILL) if level >= V5 else {}
            topic, payload = reader.text(), reader.binary()
            will = Will(topic, payload, qos, flags & 0x20 != 0, of_will)
        elif flags & 0x38:
            raise malformed("CONNECT sets Will QoS or Will Retain, but has no will message")
        if level < V5 and flags & 0xC0 == 0x40:
            raise malformed("CONNECT has a password, but no user name")
        return Connect(
            level,
            client_id,
            flags & 2 != 0,
            keep_alive_s,
            reader.text() if flags & 0x80 else None,
            reader.binary() if flags & 0x40 else None,
            will,
            found,
        )


def _check_filters(count: int) -> None:
    if count >= FILTERS_MAX:
        raise MqttError(
            Reason.PACKET_TOO_LARGE, f"a packet has more than {FILTERS_MAX} topic filters"
        )


def _packet_id(reader: Reader) -> int:
    packet_id = reader.number(2)
    if not packet_id:
        raise _no_packet_id()
    return packet_id


def _no_packet_id() -> MqttError:
    return MqttError(Reason.PROTOCOL_ERROR, "a packet identifier must not be 0")


def _wish(topic_filter: str, options: int, *, is_v5: bool) -> Wish:
    qos, handling = options & 3, options >> 4 & 3
    if qos == 3 or handling == 3 or options & (0xC0 if is_v5 else 0xFC):
        raise malformed(f"SUBSCRIBE has the invalid subscription options 0x{options:02x}")
    return Wish(topic_filter, qos, options & 4 != 0, options & 8 != 0, handling)


class Encoder:
    """Writes packets for one client, in its version of the protocol."""

    def __init__(self, level: int) -> None:
        self.is_v5 = level >= V5

    def connack(self, reason: Reason, *, is_present: bool, found: Properties) -> bytes:
        """CONNACK; `is_present`: the session was there already."""
        if not self.is_v5:
            return bytes((0x20, 2, is_present, return_code(reason)))
        return _packet(0x20, bytes((is_present, reason)) + properties(found))

    def acknowledge(self, packet: Acknowledgement) -> bytes:
        """PUBACK, PUBREC, PUBREL or PUBCOMP."""
        kind = _KINDS[type(packet)]
        first, packet_id = kind << 4 | _FLAGS[kind], packet.packet_id
        if packet.reason and self.is_v5:
            return bytes((first, 3, packet_id >> 8, packet_id & 0xFF, packet.reason))
        return bytes((first, 2, packet_id >> 8, packet_id & 0xFF))

    def suback(self, packet_id: int, reasons: Sequence[int]) -> bytes:
        """SUBACK, with the granted QoS or the refusal of each topic filter."""
        if not self.is_v5:
            reasons = [min(reason, Reason.UNSPECIFIED_ERROR) for reason in reasons]
        return self._answer(0x90, packet_id, bytes(reasons))

    def unsuback(self, packet_id: int, reasons: Sequence[int]) -> bytes:
        """UNSUBACK."""
        return self._answer(0xB0, packet_id, bytes(reasons) if self.is_v5 else b"")

    def _answer(self, first: int, packet_id: int, payload: bytes) -> bytes:
        none = b"\0" if self.is_v5 else b""
        return _packet(first, packet_id.to_bytes(2, "big") + none + payload)

    def disconnect(self, reason: Reason) -> bytes:
        """DISCONNECT; a server says nothing in 3.1.1."""
        return bytes((0xE0, 1, reason)) if self.is_v5 else b""


PINGRESP: Final = b"\xd0\x00"


def _packet(first: int, content: bytes) -> bytes:
    return bytes((first,)) + variable(len(content)) + content
