"""The types of MQTT's fields, and the properties of MQTT 5. Pure.

Spec: MQTT 5.0, 1.5 and 2.2.2.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from .reasons import MqttError, Reason


class Property(IntEnum):
    """The identifiers of properties."""

    PAYLOAD_FORMAT = 0x01
    MESSAGE_EXPIRY = 0x02
    CONTENT_TYPE = 0x03
    RESPONSE_TOPIC = 0x08
    CORRELATION_DATA = 0x09
    SUBSCRIPTION_IDENTIFIER = 0x0B
    SESSION_EXPIRY = 0x11
    ASSIGNED_CLIENT_IDENTIFIER = 0x12
    SERVER_KEEP_ALIVE = 0x13
    AUTHENTICATION_METHOD = 0x15
    AUTHENTICATION_DATA = 0x16
    REQUEST_PROBLEM_INFORMATION = 0x17
    WILL_DELAY = 0x18
    REQUEST_RESPONSE_INFORMATION = 0x19
    RESPONSE_INFORMATION = 0x1A
    SERVER_REFERENCE = 0x1C
    REASON_STRING = 0x1F
    RECEIVE_MAXIMUM = 0x21
    TOPIC_ALIAS_MAXIMUM = 0x22
    TOPIC_ALIAS = 0x23
    MAXIMUM_QOS = 0x24
    RETAIN_AVAILABLE = 0x25
    USER = 0x26
    MAXIMUM_PACKET_SIZE = 0x27
    WILDCARD_AVAILABLE = 0x28
    SUBSCRIPTION_IDENTIFIERS_AVAILABLE = 0x29
    SHARED_AVAILABLE = 0x2A


Value = int | str | bytes | list[int] | list[tuple[str, str]]
Properties = dict[Property, Value]
"""`USER` has a list of pairs, `SUBSCRIPTION_IDENTIFIER` of numbers; others stand there once."""

PROPERTIES_MAX: Final = 8_192
"""In one packet. Each takes microseconds to decode, while other clients wait."""

_TEXTS: Final = frozenset(
    {
        Property.CONTENT_TYPE,
        Property.RESPONSE_TOPIC,
        Property.ASSIGNED_CLIENT_IDENTIFIER,
        Property.AUTHENTICATION_METHOD,
        Property.RESPONSE_INFORMATION,
        Property.SERVER_REFERENCE,
        Property.REASON_STRING,
    }
)
_BINARIES: Final = frozenset({Property.CORRELATION_DATA, Property.AUTHENTICATION_DATA})
_SIZES: Final = {
    Property.PAYLOAD_FORMAT: 1,
    Property.MESSAGE_EXPIRY: 4,
    Property.SESSION_EXPIRY: 4,
    Property.SERVER_KEEP_ALIVE: 2,
    Property.REQUEST_PROBLEM_INFORMATION: 1,
    Property.WILL_DELAY: 4,
    Property.REQUEST_RESPONSE_INFORMATION: 1,
    Property.RECEIVE_MAXIMUM: 2,
    Property.TOPIC_ALIAS_MAXIMUM: 2,
    Property.TOPIC_ALIAS: 2,
    Property.MAXIMUM_QOS: 1,
    Property.RETAIN_AVAILABLE: 1,
    Property.MAXIMUM_PACKET_SIZE: 4,
    Property.WILDCARD_AVAILABLE: 1,
    Property.SUBSCRIPTION_IDENTIFIERS_AVAILABLE: 1,
    Property.SHARED_AVAILABLE: 1,
}
"""Octets of those that are numbers."""
_FLAGS: Final = frozenset(
    {
        Property.PAYLOAD_FORMAT,
        Property.REQUEST_PROBLEM_INFORMATION,
        Property.REQUEST_RESPONSE_INFORMATION,
    }
)
_NOT_ZERO: Final = frozenset({Property.RECEIVE_MAXIMUM, Property.MAXIMUM_PACKET_SIZE})
_BY_NUMBER: Final = {int(one): one for one in Property}


def malformed(text: str) -> MqttError:
    """Return the error of a packet that cannot be read."""
    return MqttError(Reason.MALFORMED_PACKET, text)


class Reader:
    """Reads fields one after the other out of one packet; raises `MqttError` behind its end."""

    __slots__ = ("_at", "_data", "_stop")

    def __init__(self, data: bytes, at: int, stop: int) -> None:
        self._data = data
        self._at = at
        self._stop = stop

    @property
    def left(self) -> int:
        """How many octets are left."""
        return self._stop - self._at

    def octets(self, size: int) -> bytes:
        """Read so many octets."""
        begin = self._at
        end = begin + size
        if end > self._stop:
            raise malformed("the packet ends in the middle of a field")
        self._at = end
        return self._data[begin:end]

    def number(self, size: int) -> int:
        """Read a number of so many octets."""
        return int.from_bytes(self.octets(size), "big")

    def variable(self) -> int:
        """Read a number in octets of seven bits."""
        value = 0
        for shift in (0, 7, 14, 21):
            octet = self.number(1)
            value |= (octet & 0x7F) << shift
            if octet < 0x80:
                if shift and not octet:
                    raise malformed(
                        "a number in the packet (a Variable Byte Integer) is encoded with too "
                        "many bytes. MQTT requires the shortest encoding"
                    )
                return value
        raise malformed("a Variable Byte Integer is longer than four bytes")

    def binary(self) -> bytes:
        """Read octets behind their length."""
        return self.octets(self.number(2))

    def text(self) -> str:
        """Read a text behind its length."""
        return text_of(self.binary())

    def rest(self) -> bytes:
        """Read all that is left."""
        return self.octets(self.left)

    def end(self) -> None:
        """Refuse a packet that has more."""
        if self.left:
            raise malformed("a packet has extra bytes after its last field")

    def properties(self, allowed: frozenset[Property]) -> Properties:
        """Read properties, of which each must be in `allowed`."""
        size = self.variable()
        if size > self.left:
            raise malformed("the packet ends in the middle of its properties")
        inner = Reader(self._data, self._at, self._at + size)
        self._at += size
        found: Properties = {}
        users: list[tuple[str, str]] = []
        numbers: list[int] = []
        while inner.left:
            if len(users) + len(numbers) >= PROPERTIES_MAX:
                raise MqttError(
                    Reason.PACKET_TOO_LARGE, f"a packet has more than {PROPERTIES_MAX} properties"
                )
            identifier = inner.variable()
            name = _BY_NUMBER.get(identifier)
            if name is None:
                raise malformed(f"unknown property 0x{identifier:02x}")
            if name not in allowed:
                raise MqttError(
                    Reason.PROTOCOL_ERROR, f"the property {name.name} is not allowed in this packet"
                )
            if name is Property.USER:
                users.append((inner.text(), inner.text()))
                continue
            if name is Property.SUBSCRIPTION_IDENTIFIER:
                numbers.append(_not_zero(name, inner.variable()))
                continue
            if name in found:
                raise MqttError(Reason.PROTOCOL_ERROR, f"the property {name.name} occurs twice")
            found[name] = _value(name, inner)
        if users:
            found[Property.USER] = users
        if numbers:
            found[Property.SUBSCRIPTION_IDENTIFIER] = numbers
        return found


def _value(name: Property, reader: Reader) -> int | str | bytes:
    if name in _TEXTS:
        return reader.text()
    if name in _BINARIES:
        return reader.binary()
    value = reader.number(_SIZES[name])
    if name in _FLAGS and value > 1:
        raise MqttError(
            Reason.PROTOCOL_ERROR, f"the property {name.name} must be 0 or 1, not {value}"
        )
    return _not_zero(name, value) if name in _NOT_ZERO else value


def _not_zero(name: Property, value: int) -> int:
    if not value:
        raise MqttError(Reason.PROTOCOL_ERROR, f"the property {name.name} must not be 0")
    return value


def text_of(octets: bytes) -> str:
    """Return the text that `octets` are.

    Raises:
        MqttError: they are no UTF-8, or have the character 0.
    """
    try:
        text = octets.decode()
    except UnicodeDecodeError:
        raise malformed("a string in a packet is not valid UTF-8") from None
    if "\0" in text:
        raise malformed("a string in a packet contains the character U+0000")
    return text


def variable(value: int) -> bytes:
    """Return a number in octets of seven bits."""
    if value < 0x80:
        return bytes((value,))
    octets = bytearray()
    while value > 0x7F:
        octets.append(value & 0x7F | 0x80)
        value >>= 7
    octets.append(value)
    return bytes(octets)


OCTETS_MAX: Final = 0xFFFF
"""Of a text, or of binary data."""


def binary(octets: bytes) -> bytes:
    """Return `octets`, at most `OCTETS_MAX`, behind their length."""
    return len(octets).to_bytes(2, "big") + octets


def properties(values: Properties) -> bytes:
    """Return properties behind their length."""
    parts: list[bytes] = []
    for name, value in values.items():
        for one in value if isinstance(value, list) else (value,):
            parts.append(bytes((name,)))
            if isinstance(one, tuple):
                key, text = one[0].encode(), one[1].encode()
                parts += (len(key).to_bytes(2), key, len(text).to_bytes(2), text)
            elif isinstance(one, str):
                parts.append(binary(one.encode()))
            elif isinstance(one, bytes):
                parts.append(binary(one))
            elif name is Property.SUBSCRIPTION_IDENTIFIER:
                parts.append(variable(one))
            else:
                parts.append(one.to_bytes(_SIZES[name], "big"))
    octets = b"".join(parts)
    return variable(len(octets)) + octets
