"""What consumers of AMQP 1.0 add to a message when they return or reject it.

The stored message never changes. Its note is kept beside it, and is merged into the headers when
the message is delivered again or becomes a dead letter.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final

from leveret.amqp.delivery import Record
from leveret.amqp.editing import HEADER_BYTES_MAX, EditedHeader
from leveret.amqp.errors import AmqpError
from leveret.amqp.fields import Long, decode_value, join_table, split_table
from leveret.broker.queues.replicated import machine

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.broker.queues.replicated.state import QueueState, Range
    from leveret.broker.queues.seams import QueueContext, QueueLog

COUNT_OFFSET: Final = "x-amqp-1.0-count-offset"
"""`x-delivery-count` counts all returns, but AMQP 1.0 counts only failures. This header contains
the difference."""
ANNOTATIONS_BYTES_MAX: Final = 4_096
"""Of one message, since they are kept in memory. Beyond this, the oldest are dropped."""

_OFFSET: Final = Struct(">q")
"""How a note begins; a table of headers follows."""
_EMPTY: Final = _OFFSET.pack(0) + join_table({})


class Annotations:
    """The notes of a queue's messages."""

    def __init__(self, log: QueueLog, context: QueueContext) -> None:
        self._log = log
        self._context = context
        self.recent: dict[int, bytes] = {}
        """The notes that this leader has made. They count before the log has stored them."""

    def add(
        self, state: QueueState, sequences: Iterable[int], table: bytes, offset: int | None
    ) -> None:
        """Add the headers in `table` to these messages, and `offset` to their delivery count.

        offset: None if the queue doesn't count deliveries.
        """
        new = split_table(table)
        if not new and offset is None:
            return
        notes: dict[int, bytes] = {}
        for sequence in sequences:
            note = self.recent.get(sequence) or state.notes.get(sequence, _EMPTY)
            old = split_table(note[_OFFSET.size :])
            merged = {name: value for name, value in old.items() if name not in new} | new
            while len(joined := join_table(merged)) > ANNOTATIONS_BYTES_MAX:
                del merged[next(iter(merged))]
            notes[sequence] = _OFFSET.pack(_OFFSET.unpack_from(note)[0] + (offset or 0)) + joined
        self.recent |= notes
        if notes and self._context.format() >= machine.ANNOTATE_FORMAT:
            self._log.submit(machine.annotate(state.uid, notes), lambda _: None)

    def settled(self, ranges: Iterable[Range]) -> None:
        """Forget the notes of messages that were removed."""
        for low, high in ranges:
            for sequence in self.recent.keys() & range(low, high + 1):
                del self.recent[sequence]

    def merged(
        self, state: QueueState, sequence: int, octets: bytes | memoryview, *, is_dead: bool = False
    ) -> bytes | memoryview:
        """Return a stored message with its note, if it has one and there is room for it.

        is_dead: it becomes a dead letter, which has no `x-delivery-count`.
        """
        note = self.recent.get(sequence) or state.notes.get(sequence)
        if note is None:
            return octets
        record = Record(octets)
        try:
            edited = EditedHeader(record.header)
            for name, value in split_table(note[_OFFSET.size :]).items():
                edited[name] = decode_value(value)
        except AmqpError:
            return octets
        returns = state.returns.get(sequence, 0) if is_dead else 0
        if offset := _OFFSET.unpack_from(note)[0] + returns:
            earlier = edited.get(COUNT_OFFSET)
            if isinstance(earlier, int) and 0 < earlier < 1 << 32:  # it was a dead letter before
                offset += earlier
            edited[COUNT_OFFSET] = Long(offset)
        header = edited.encode()
        return record.with_other(header) if len(header) <= HEADER_BYTES_MAX else octets
