"""Changes to the headers of a message that leave all else as it came, octet for octet.

The broker tells its part in the headers of what clients sent.  Values that it leaves alone it does
not read for that, so that they may be whatever a client can send: nested as deep as it likes, or
of types that do not come back from Python as they went there.
"""

from __future__ import annotations

import struct
from typing import Final

from leveret.amqp.definitions import PROPERTIES
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import (
    Value,
    decode_value,
    encode_value,
    join_table,
    split_table,
)
from leveret.amqp.properties import HEADER_MIN, flags, malformed_header

HEADER_BYTES_MAX: Final = 131_072 - 8
"""A content header goes in one frame, and this is what is in one of the size that brokers and
clients agree on.  What the broker has to tell must fit behind what the client sent."""

CONVERSION_ERROR: Final = "x-conversion-error"
"""The header that says why a message has lost properties on its way to another protocol."""

_FLAGS: Final = struct.Struct(">H")
_LENGTH: Final = struct.Struct(">I")
_FLAG: Final = {name: 1 << (15 - index) for index, (name, _) in enumerate(PROPERTIES)}
_OCTETS: Final = {"octet": 1, "longlong": 8}


class EditedHeader:
    """A content header payload that is changed, by the names of headers.

    Example:
        >>> from leveret.amqp.properties import Properties
        >>> edited = EditedHeader(Properties(headers={"hare": 1}, app_id="a").encode(0))
        >>> edited["leveret"] = 2
        >>> Properties.decode(edited.encode())
        Properties(headers={'hare': 1, 'leveret': 2}, app_id='a')
    """

    __slots__ = ("_fields", "_start", "_table")

    def __init__(self, header: bytes) -> None:
        """Take apart the content header payload `header`.

        Raises:
            AmqpError: 502, it is malformed. The inside of values is not looked at.
        """
        present, at = flags(header), HEADER_MIN
        self._start = header[: HEADER_MIN - 2]
        self._fields: dict[str, bytes] = {}
        """The octets of each property that is there, the headers apart."""
        self._table: dict[str, bytes] | None = None
        """Those of each header's value."""
        try:
            for name, kind in PROPERTIES:
                if not present & _FLAG[name]:
                    continue
                if kind == "table":
                    end = at + 4 + _LENGTH.unpack_from(header, at)[0]
                    self._table = split_table(header[at:end])
                else:
                    end = at + (_OCTETS.get(kind) or 1 + header[at])
                    self._fields[name] = header[at:end]
                at = end
        except (IndexError, struct.error):
            raise malformed_header() from None
        if at != len(header):
            raise malformed_header()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the headers that are there."""
        return tuple(self._table or ())

    def __contains__(self, name: str) -> bool:
        return self._table is not None and name in self._table

    def get(self, name: str) -> Value:
        """Return the value of a header; None if there is none, or one that cannot be read."""
        octets = None if self._table is None else self._table.get(name)
        if octets is None:
            return None
        try:
            return decode_value(octets)
        except AmqpError:
            return None

    def __setitem__(self, name: str, value: Value) -> None:
        if self._table is None:
            self._table = {}
        self._table[name] = encode_value(value)

    def discard(self, name: str) -> None:
        """Take a header away, if it is there."""
        if self._table is not None:
            self._table.pop(name, None)

    def take_expiration(self) -> str | None:
        """Take away, and return, the expiration; None if there is none."""
        octets = self._fields.pop("expiration", None)
        return None if octets is None else octets[1:].decode("utf-8", "surrogateescape")

    def encode(self) -> bytes:
        """Return the content header payload."""
        present = sum(_FLAG[name] for name in self._fields)
        parts = [self._start, b""]
        for name, kind in PROPERTIES:
            if kind == "table" and self._table is not None:
                present |= _FLAG[name]
                parts.append(join_table(self._table))
            elif name in self._fields:
                parts.append(self._fields[name])
        parts[1] = _FLAGS.pack(present)
        return b"".join(parts)
