"""An index of the waiting tasks that runs and chords depend on, in a node's queues.

It is built on demand, and reads each message only once.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import paced
from leveret.amqp.delivery import Record
from leveret.amqp.editing import HeaderEditor
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.interfaces import read_record
from leveret.task_protocol.histories.names import QUEUE_PREFIX
from leveret.task_protocol.ids import UUID_PATTERN

from .task_queues import READ_BYTES_MAX, TaskQueues

if TYPE_CHECKING:
    from leveret.broker.clients.services import BrokerServices
    from leveret.catalog.model import Queue

FRESH_S: Final = 2.0
"""How long the index counts as up to date."""
KEEP_S: Final = 120.0
"""How long an unused index stays in memory."""
ANY_GROUP: Final = "*"
"""Stands for the IDs in a compressed task, which may belong to any chord."""
_UUID: Final = re.compile(UUID_PATTERN.pattern.encode())


class StepTaskIndex:
    """Maps task IDs to the messages that contain them."""

    def __init__(self, services: BrokerServices, task_queues: TaskQueues) -> None:
        self._services = services
        self._task_queues = task_queues
        self._places: dict[str, list[tuple[int, int]]] = {}
        """For each ID, the queue's uid and the sequence number of each message."""
        self._next_sequences: dict[int, int] = {}
        self._leader_epochs: dict[int, int] = {}
        """By shard. A new leader may reuse the sequence numbers of uncommitted messages."""
        self._updated_s = -math.inf
        self._lock = trio.Lock()

    def has_task(self, id_: str) -> bool:
        """Return whether a message with this task ID is still in its queue."""
        for uid, sequence in reversed(self._places.get(id_, ())):
            state = self._services.queue_state(uid)
            if state is not None and state.is_live(sequence):
                return True
        return False

    async def update(self) -> None:
        """Read the new messages. After a cancellation, the next call continues from there."""
        async with self._lock:
            shards = self._services.logs.shards
            if any(shards[shard].leader_epoch != at for shard, at in self._leader_epochs.items()):
                self._clear()
            if trio.current_time() < self._updated_s + FRESH_S:
                return
            async for id_ in paced(list(self._places)):
                if not self.has_task(id_):
                    del self._places[id_]
            async for queue in paced(await self._task_queues.list_all()):
                state = self._services.queue_state(queue.uid)
                first = self._next_sequences.get(queue.uid, 1)
                unread_count = 0 if state is None else state.live_count_from(first)
                async for _ in paced(range(unread_count)):
                    self._read_next(queue)
            self._updated_s = trio.current_time()

    def drop_if_unused(self) -> None:
        """Free the memory, unless the index was used recently."""
        is_built = self._updated_s > -math.inf
        if is_built and trio.current_time() > self._updated_s + KEEP_S and not self._lock.locked():
            self._clear()

    def _clear(self) -> None:
        self._places = {}
        self._next_sequences = {}
        self._leader_epochs = {}
        self._updated_s = -math.inf

    def _read_next(self, queue: Queue) -> None:
        state = self._services.queue_state(queue.uid)
        first = self._next_sequences.get(queue.uid, 1)
        if state is None or (found := next(state.live_from(first), None)) is None:
            return
        sequence, location = found
        log = self._services.logs.log_for(queue)
        if queue.shard:
            self._leader_epochs.setdefault(queue.shard, log.leader_epoch)
        record = Record(read_record(log, location))
        self._next_sequences[queue.uid] = sequence + 1
        octets = bytes(record.octets[:READ_BYTES_MAX])
        if (ids := _awaited_ids(record.header, octets)) and not _is_parked(record, queue):
            for id_ in ids:
                self._places.setdefault(id_, []).append((queue.uid, sequence))


def _awaited_ids(header: bytes, octets: bytes) -> set[str]:
    """Return the IDs in a task's message that a run or a chord may wait for."""
    ids = set()
    if QUEUE_PREFIX.encode() in octets or b"chord_size" in octets:
        # The ID may be in the body, for example if the step is the end of a chain.
        ids = {id_.decode() for id_ in _UUID.findall(octets)}
    # An encoded header is the length of its name, the name, and a type, such as S for a string.
    if b"\x05groupS" in header:
        with suppress(AmqpError):
            ids.add(str(HeaderEditor(header).get("group")))
    if b"\x0bcompressionS" in header:
        ids.add(ANY_GROUP)
    return ids


def _is_parked(record: Record, queue: Queue) -> bool:
    """Return whether a message is a dead letter that hasn't returned to its own queue."""
    try:
        return record.is_dead_letter and all(
            HeaderEditor(record.header).get(f"x-{which}-death-queue") != queue.name
            for which in ("first", "last")
        )
    except AmqpError:
        return True
