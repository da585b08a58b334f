"""Publishes a processor's output with deterministic sequence numbers, for deduplication.

Any node that processes the same input assigns the same numbers. A destination queue tracks only a
limited number of sequence number ranges per publisher (`publishers.RANGES_PER_PUBLISHER_MAX`), and
beyond that it would drop new messages as duplicates. So the processor switches to a new publisher
ID after each small block of consecutive source messages.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Final

from leveret.broker.publishing.batch import PublishBatch
from leveret.broker.publishing.publisher_sequence import PublisherSequence

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from leveret.actors import Ref

    from .context import ProcessorContext
    from .messages import InputMessage, OutputMessage

SINGLE_OUTPUT_BLOCK_SIZE: Final = 1_024
"""How many source messages share a publisher ID, if each produces at most one output message."""
MULTI_OUTPUT_BLOCK_SIZE: Final = 256
"""How many source messages share a publisher ID, if each produces several output messages.

The destination stores a range of 16 bytes for each of these source messages."""
SEQUENCE_NUMBERS_PER_MESSAGE: Final = 1 << 20
"""How many sequence numbers are reserved for the output of one source message."""

BATCH_BYTES_MAX: Final = 1 << 20
BATCH_MESSAGES_MAX: Final = 1_000


class OutputBatch:
    """The output messages for one or more source messages, tracked until all are confirmed."""

    def __init__(
        self,
        batch_id: int,
        source_messages: Sequence[InputMessage],
        output_messages: Sequence[OutputMessage],
        *,
        first_sequence: int,
        context: ProcessorContext,
    ) -> None:
        """Assign sequence numbers to the output messages.

        first_sequence: the position in the source queue from which these numbers are derived.
        """
        self.batch_id = batch_id
        self.source_messages = source_messages
        self.output_messages = output_messages
        self.in_flight_count = 0
        """The number of published messages that queues haven't confirmed or refused yet."""
        self.is_partly_stored = False
        """Whether any of the output has been stored."""
        self.size_bytes = sum(len(one.record) for one in output_messages)
        self.destination = ""
        """The destination exchange's name. For a queue, it is a space followed by the queue's
        name."""
        if output_messages:
            self.destination = output_messages[0].exchange or f" {output_messages[0].routing_key}"
        if len(output_messages) <= 1:
            block, self._base_sequence = divmod(first_sequence, SINGLE_OUTPUT_BLOCK_SIZE)
        else:
            block, index_in_block = divmod(first_sequence, MULTI_OUTPUT_BLOCK_SIZE)
            self._base_sequence = index_in_block * SEQUENCE_NUMBERS_PER_MESSAGE
        kind = "" if len(output_messages) <= 1 else "s"
        self._publisher_id: str | None = (
            f"processor {context.definition_hash} {context.source_uid} {block}{kind}"
        )
        if len(output_messages) > 1 and context.routes_per_message(output_messages[0].exchange):
            # Don't deduplicate: each queue gets only some of the messages, and can't track so many
            # gaps in the sequence numbers.
            self._publisher_id = None
        self._unsent: list[tuple[str, str, int, list[bytes]]] = []
        """The output that still has to be published.

        Each item has an exchange, a routing key, the sequence number before its first record,
        and the records."""
        previous_sequence = self._base_sequence
        for (exchange, key), group in groupby(
            output_messages, lambda one: (one.exchange, one.routing_key)
        ):
            for records in _split_records([one.record for one in group]):
                self._unsent.append((exchange, key, previous_sequence, records))
                previous_sequence += len(records)
        self._has_ttl = any(one.has_ttl for one in output_messages)

    @property
    def has_unsent(self) -> bool:
        """Whether some of the output still has to be published."""
        return bool(self._unsent)

    def take_publish_batches(self, reply_to: Ref[object]) -> list[PublishBatch]:
        """Return the batches to publish now. Each is sent back to `reply_to` when it completes."""
        rest, self._unsent = self._unsent, []
        batches: list[PublishBatch] = []
        for exchange, key, previous_sequence, records in rest:
            batch = PublishBatch(
                connection=reply_to,
                channel=0,
                epoch=self.batch_id,
                exchange=exchange,
                routing_key=key,
                mandatory=False,
                first_confirm=1,
                publisher_sequence=None
                if self._publisher_id is None
                else PublisherSequence(self._publisher_id, previous_sequence),
            )
            batch.records = records
            batch.size_bytes = sum(map(len, records))
            batch.has_attributes = self._has_ttl
            self.in_flight_count += len(records)
            batches.append(batch)
        return batches

    def on_complete(self, batch: PublishBatch) -> None:
        """Record the result of a batch (or part of one), keeping refused messages for a retry."""
        count = len(batch.records)
        taken = min(batch.accepted_count, count)
        self.in_flight_count -= count
        self.is_partly_stored = self.is_partly_stored or taken > 0
        if taken < count:
            previous_sequence = (
                0
                if batch.publisher_sequence is None
                else batch.first_publisher_sequence - 1 + taken
            )
            self._unsent.append(
                (batch.exchange, batch.routing_key, previous_sequence, batch.records[taken:])
            )


def _split_records(records: list[bytes]) -> Iterator[list[bytes]]:
    """Split records into lists that are small enough for one log entry."""
    chunk: list[bytes] = []
    size_bytes = 0
    for record in records:
        chunk.append(record)
        size_bytes += len(record)
        if size_bytes >= BATCH_BYTES_MAX or len(chunk) == BATCH_MESSAGES_MAX:
            yield chunk
            chunk, size_bytes = [], 0
    if chunk:
        yield chunk
