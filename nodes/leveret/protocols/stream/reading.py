"""Reads a stream chunk by chunk, also where other protocols have published single messages."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final, NamedTuple

from leveret.actors import is_slice_over
from leveret.broker.queues.leader.filters import values_of
from leveret.broker.queues.replicated.arrivals import SECOND_MS
from leveret.broker.queues.replicated.chunks import SIZE, StoredChunk
from leveret.broker.queues.seams import read_record
from leveret.protocols.amqp10.messages import octets_of

from .frames import OffsetSpec, Start

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from leveret.broker.queues.logs.shard import Shard
    from leveret.broker.queues.replicated.state import QueueState

CONVERTED_MAX: Final = 500
"""Messages of other protocols in one chunk."""
CONVERTED_BYTES_MAX: Final = 64 * 1024
LARGE_CHUNK_BYTES: Final = 64 * 1024
"""Such a chunk is worth a write and a read of its own."""


class Wanted(NamedTuple):
    """The filter of a subscription."""

    values: frozenset[str | None]
    """None and "" stand for messages without a filter value."""

    def matches(self, values: Iterable[str | None]) -> bool:
        """Return whether a chunk with these filter values is delivered."""
        return not self.values.isdisjoint(values)


def wanted_by(properties: Mapping[str, str]) -> Wanted | None:
    """Return the filter that a subscription's properties describe, if any."""
    values: set[str | None] = {one for key, one in properties.items() if key.startswith("filter.")}
    if values and is_set(properties, "match-unfiltered"):
        values |= {None, ""}
    return Wanted(frozenset(values)) if values else None


def is_set(properties: Mapping[str, str], name: str) -> bool:
    """Return whether a property is true."""
    return properties.get(name, "").strip().lower() == "true"


def resolve(state: QueueState | None, spec: OffsetSpec) -> int:
    """Return the sequence number at which a subscription starts."""
    if state is None:
        return 1
    match spec.start:
        case Start.FIRST:
            return state.first
        case Start.LAST:
            return state.first_of_last_entry()
        case Start.OFFSET:
            return max(min(spec.value + 1, state.next), state.first)
        case Start.TIMESTAMP:
            return _since(state, max(spec.value, 0))
    return state.next


def _since(state: QueueState, time_ms: int) -> int:
    """Chunks have their time in milliseconds, but other messages only in seconds."""
    chunk = None if state.stream is None else state.stream.chunks.since(time_ms)
    found = state.next if chunk is None else chunk.first
    second = None if state.arrivals is None else state.arrivals.since(time_ms)
    if second is not None:
        found = min(found, next(state.live_from(second), (found,))[0])
    return found


def read_chunk(
    log: Shard, state: QueueState, sequence: int, wanted: Wanted | None
) -> tuple[StoredChunk, bytes | memoryview | None]:
    """Return the chunk that contains a live message, and its entries unless `wanted` skips them."""
    chunk = None if state.stream is None else state.stream.chunks.containing(sequence)
    if chunk is None and not state.lives(sequence):
        # An operator has given up damaged messages here.
        missing = next(state.parts_from(sequence), (state.next,))[0] - sequence
        return StoredChunk(sequence, missing, 0, -1, 0, 0, 0, 0, 0), None
    if chunk is None:
        return _converted(log, state, sequence, wanted)
    entry = log.read(chunk.log_entry, is_passing=chunk.size >= LARGE_CHUNK_BYTES)
    if wanted is not None and not wanted.matches(chunk.values(entry)):
        return chunk, None
    return chunk, entry[chunk.offset : chunk.offset + chunk.size]


def _converted(
    log: Shard, state: QueueState, first: int, wanted: Wanted | None
) -> tuple[StoredChunk, bytes | None]:
    """Make a chunk of consecutive messages that arrived in the same second."""
    stamp_ms, stop = 0, state.next
    if state.arrivals:
        over_ms = state.arrivals.over_ms(first)
        stamp_ms, stop = over_ms - SECOND_MS, state.arrivals.since(over_ms) or stop
    records: list[memoryview] = []
    size = 0
    for sequence, location in state.live_from(first):
        size += location.size
        is_full = len(records) == CONVERTED_MAX or size > CONVERTED_BYTES_MAX
        if records and (is_full or sequence >= stop or sequence != first + len(records)):
            break
        records.append(read_record(log, location))
    count = len(records)
    if wanted is not None and not any(wanted.matches(values_of(one) or [None]) for one in records):
        return StoredChunk(first, count, count, 0, 0, size, 0, 0, stamp_ms), None
    parts: list[bytes] = []
    for record in records:
        if is_slice_over() and parts:
            break
        message = octets_of(bytes(record), redelivered=False)
        parts.append(SIZE.pack(len(message)) + message)
    count, data = len(parts), b"".join(parts)
    return StoredChunk(first, count, count, 0, 0, len(data), 0, zlib.crc32(data), stamp_ms), data
