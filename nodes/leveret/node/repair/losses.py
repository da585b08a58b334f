"""Describes the waiting messages that are in damaged log entries."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from leveret.amqp.delivery import Record
from leveret.broker.queues.replicated.chunks import StoredChunk
from leveret.broker.queues.replicated.machine import ShardMachine
from leveret.broker.queues.replicated.ranges import to_ranges
from leveret.broker.queues.replicated.state import QueueState, Range
from leveret.catalog.model import Model
from leveret.consensus.entries import unseal

PREVIEWS_MAX: Final = 100
PREVIEW_BYTES: Final = 80


class Preview(msgspec.Struct, frozen=True):
    """What can still be read of a lost message; any of it may be garbled."""

    number: int
    routing_key: str
    body_start: str


class LostMessages(msgspec.Struct, frozen=True):
    """Of one queue. ranges: their numbers, counted from the queue's first message ever."""

    vhost: str
    queue: str
    uid: int
    count: int
    ranges: list[Range]
    previews: list[Preview]


class Losses(msgspec.Struct, frozen=True):
    """The data that an operator gives up with `leveret ctl repair`.

    notes: losses that can't be counted, in sentences.
    entries: the groups and indexes of the entries that hold `messages`.
    """

    messages: list[LostMessages] = []
    notes: list[str] = []
    entries: list[tuple[int, int]] = []


def lost_messages(
    machine: ShardMachine, model: Model, entries: Collection[int], read: Callable[[int], bytes]
) -> Iterator[LostMessages]:
    """Yield the live messages of these entries. read: returns what is left of an entry."""
    for uid, state in machine.queues.items():
        queue = model.queue_by_uid(uid)
        if queue is None or not set(entries).intersection(state.live_entries()):
            continue
        numbers, previews = _find(state, entries, read)
        yield LostMessages(queue.vhost, queue.name, uid, len(numbers), to_ranges(numbers), previews)


def _find(
    state: QueueState, entries: Collection[int], read: Callable[[int], bytes]
) -> tuple[list[int], list[Preview]]:
    numbers: list[int] = []
    previews: list[Preview] = []
    for number, part in state.parts_from(1):
        if isinstance(part, StoredChunk):
            if part.log_entry in entries:
                numbers += range(number, number + part.messages)
        elif part.entry in entries:
            numbers.append(number)
            if len(previews) < PREVIEWS_MAX:
                with suppress(Exception):  # damaged bytes can raise anything
                    record = Record(unseal(read(part.entry))[part.offset :][: part.size])
                    body = record.body_start(PREVIEW_BYTES).decode(errors="replace")
                    if body.strip("\0"):
                        previews.append(Preview(number, record.routing_key, body))
    return numbers, previews
