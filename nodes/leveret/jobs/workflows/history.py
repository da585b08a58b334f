"""Reads a workflow run's history from its queue's leader, without disturbing the worker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.delivery import Record as Message
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.action import LeaderAction
from leveret.broker.queues.interfaces import read_record
from leveret.broker.queues.replicated.state import Location
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.node.operations.leaders import call_queue_leader, run_as_leader
from leveret.node.operations.operation import node_operation
from leveret.task_protocol.histories import wire
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import Record, Restart, Retry, UnknownRecord
from leveret.task_protocol.histories.timeline import Event, timeline

if TYPE_CHECKING:
    from leveret.broker.queues.leader.queue_leader import QueueLeader

PAGE_MESSAGES_MAX: Final = 250
PAGE_BYTES_MAX: Final = 1 << 20
"""The maximum size of one page of history. A single larger message gets a page of its own."""
PREVIEW_BYTES: Final = 32 * 1024
"""The number of bytes of a message body to read when it is only needed for display."""


class HistoryMessage(msgspec.Struct, frozen=True):
    """A raw message in a run's history queue."""

    sequence: int
    header: bytes
    body: bytes

    def to_record(self) -> Record:
        """Decode the message to a history record; a malformed message gives an empty record."""
        try:
            return wire.decode(Properties.read(self.header), self.body)
        except AmqpError:
            return UnknownRecord()


class _ReadHistoryPage(LeaderAction[list[HistoryMessage]]):
    def __init__(self, first: int, *, full_bodies: bool) -> None:
        super().__init__()
        self._first_sequence = first
        self._full_bodies = full_bodies

    def execute(self, leader: QueueLeader) -> None:
        """Reply with one page of the history."""
        state = leader.state
        first = self._first_sequence
        if first < 0:
            first = state.nth_live(max(state.live_count + first, 0))
        page: list[HistoryMessage] = []
        size = 0
        for sequence, location in state.live_from(first):
            message = Message(leader.read_record(location))
            one = HistoryMessage(sequence, message.header, message.body_start(PREVIEW_BYTES))
            if message.body_size > PREVIEW_BYTES and (
                self._full_bodies or isinstance(one.to_record(), Restart)
            ):
                one = HistoryMessage(
                    sequence, message.header, message.body_start(message.body_size)
                )
            size += len(one.header) + len(one.body)
            if len(page) == PAGE_MESSAGES_MAX or (page and size > PAGE_BYTES_MAX):
                break
            page.append(one)
        self.reply(page)


@node_operation("node read_history")
async def read_local_history(
    context: JobContext, uid: int, first: int, *, is_whole: bool
) -> list[HistoryMessage]:
    """Return messages of a queue that this node leads, from the sequence number `first` on.

    A negative number counts from the end.
    """
    return await run_as_leader(context, uid, _ReadHistoryPage(first, full_bodies=is_whole))


def read_local_record(context: JobContext, queue: Queue, location: Location) -> Record:
    """Read a record from this node's replica. Only a restart record gets its body."""
    message = Message(read_record(context.services.logs.log_for(queue), location))
    record = HistoryMessage(0, message.header, b"").to_record()
    if isinstance(record, Restart):
        record.body = bytes(message.body)
    return record


def is_run(context: JobContext, queue: Queue) -> bool:
    """Return whether a queue is the history of a run, and not a user's queue with such a name."""
    return context.services.system_queues.get(queue.uid) == "history"


async def read_history_messages(
    context: JobContext, queue: Queue, first_sequence: int = 1
) -> list[HistoryMessage]:
    """Return a run's history messages from `first_sequence` on, with large bodies truncated.

    A negative `first_sequence` counts from the end.
    """
    stored: list[HistoryMessage] = []
    while page := await call_queue_leader(
        context, queue, read_local_history, first=first_sequence, is_whole=False
    ):
        stored += page
        first_sequence = page[-1].sequence + 1
    return stored


async def load_history_with_past(context: JobContext, queue: Queue) -> tuple[History, list[Event]]:
    """Return the history of a run, and the steps that retries have made the run forget."""
    history = History()
    forgotten: list[Event] = []
    remembered: list[Event] = []
    """The steps as they were before the current series of retries."""
    async for stored in paced(await read_history_messages(context, queue)):
        record = stored.to_record()
        if not isinstance(record, Retry):
            remembered = []
        elif not remembered:
            remembered = [event for event in timeline(history) if event.step]
        if not history.add(record):
            continue
        if isinstance(record, Restart):
            forgotten = []
        forgotten += (event for event in remembered if event.step not in history.steps)
        remembered = [event for event in remembered if event.step in history.steps]
    return history, sorted(forgotten, key=lambda event: event.at_ms)


async def load_history(context: JobContext, queue: Queue) -> History:
    """Return the history of a run."""
    history = History()
    async for stored in paced(await read_history_messages(context, queue)):
        history.add(stored.to_record())
    return history
