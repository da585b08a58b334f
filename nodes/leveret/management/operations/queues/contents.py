"""Learns about a queue's messages by reading a few headers, so that publishing measures nothing."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Final

from leveret.actors import paced
from leveret.amqp.delivery import Record
from leveret.amqp.errors import AmqpError
from leveret.amqp.properties import TIMESTAMP, Properties, body_size, flags
from leveret.broker.queues.leader.header_reader import RecordHeads
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.stream_arguments import is_stream
from leveret.catalog.model import Queue
from leveret.management.operations.context import NodeContext
from leveret.management.operations.problem_state import ContentSample
from leveret.storage import StorageError

DELAYED_SKIPPED_MAX: Final = 100


async def sample_contents(context: NodeContext, queue: Queue, state: QueueState, size: int) -> None:
    """Update a queue's sample by reading about `size` headers, unless the same were read before."""
    services, samples = context.services, context.problems.contents
    if not state.live_count or queue.uid in services.system_queues or is_stream(queue):
        return
    head = first = state.first_sequence
    if state.attribute("due", first):
        times = islice(state.times_from(first), DELAYED_SKIPPED_MAX)
        now_ms = services.logs.log_for(queue).dates.timestamp_at(services.now_ms())
        head = next((sequence for sequence, _, due_ms in times if due_ms <= now_ms), 0)
    known = samples.get(queue.uid)
    version = head, state.next_sequence, state.live_count, size
    if known and (known.version == version or (size == 1 and known.version[0] == head)):
        return
    if state.live_count <= size:
        chosen = {sequence for sequence, _ in state.live_from(first)}
    else:
        starts = (first + (state.next_sequence - first) * at // size for at in range(size))
        chosen = {next(state.live_from(start), (first,))[0] for start in starts}
    log, overheads, timestamp = services.logs.log_for(queue), [], None
    with suppress(StorageError, AmqpError):  # Damaged data is a problem of its own.
        async for sequence in paced(sorted({head, *chosen})):
            if services.queue_state(queue.uid) is state and (location := state.locate(sequence)):
                entry, offset, stored_bytes = location
                heads = RecordHeads(log, entry, log.skim(entry))
                header = Record(heads[offset : offset + stored_bytes]).header
                overheads.append(stored_bytes - body_size(header))
                if sequence == head and flags(header) & TIMESTAMP:
                    timestamp = Properties.decode(header).timestamp
    if overheads:
        samples[queue.uid] = ContentSample(version, timestamp, sum(overheads) / len(overheads))
