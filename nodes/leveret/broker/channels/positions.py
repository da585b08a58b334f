"""Adds each message's position in its queue to a delivery, for a consumer that asks for it. No I/O.

A position stays the same when the message is delivered again, so a link between two clusters uses
it as the message's number for deduplication. The consumer chooses the header's name. If it chooses
at random, no publisher can forge a position.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from leveret.amqp.delivery import Record
from leveret.amqp.fields import encode_table
from leveret.amqp.properties import HEADERS, flags, with_table_entry, without_last_table_entry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from .interfaces import DeliveryEncoder

POSITION_ARGUMENT: Final = "x-leveret-position-header"
"""The consumer argument that names the header."""
POSITION_NAME_MAX: Final = 63
"""The maximum length of the header's name. So many characters always fit into 255 bytes."""
_FRAME_OVERHEAD_BYTES: Final = 8


class Position(NamedTuple):
    """Where a message is stored. `queue` has its virtual host's ID and epoch, and its own ID."""

    queue: str
    sequence: int


class PositionHeader(NamedTuple):
    """The name of the header that a consumer has asked for, and its positions' `queue`."""

    name: str
    get_queue: Callable[[], str]


class PositionEncoder:
    """Encodes one batch of deliveries, each with its position as the last header."""

    def __init__(
        self, encoder: DeliveryEncoder, header: PositionHeader, sequences: Iterable[int]
    ) -> None:
        self._encoder = encoder
        self._name, self._queue = header.name, header.get_queue()
        self._sequences = iter(sequences)

    def append(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        redelivered: bool,  # noqa: FBT001 - as in `DeliveryEncoder`
        record: bytes | memoryview,
        frame_max: int,
    ) -> None:
        """Append the frames of the next delivery. A full content header gets no position."""
        stored = Record(record)
        header = stored.header
        has_table = int(flags(header) & HEADERS > 0)
        value = f"{self._queue} {next(self._sequences)} {has_table}"
        entry = encode_table({self._name: value})[4:]
        if len(header) + len(entry) + 4 <= frame_max - _FRAME_OVERHEAD_BYTES:
            record = stored.with_other(with_table_entry(header, entry))
        self._encoder.append(out, delivery_tag, redelivered, record, frame_max)


def take_position(header: bytes, name: bytes) -> tuple[bytes, Position | None]:
    """Return a delivery's content header as it was published, and the position if it has one."""
    name_at = header.rfind(name)
    if name_at < 0:
        return header, None
    value_at = name_at + len(name) + 5  # after the type and the length
    size_bytes = int.from_bytes(header[value_at - 4 : value_at], "big")
    queue, sequence, has_table = header[value_at : value_at + size_bytes].decode().rsplit(" ", 2)
    entry_bytes = value_at + size_bytes - (name_at - 1)
    original = without_last_table_entry(header, entry_bytes, keep_table=has_table == "1")
    return original, Position(queue, int(sequence))
