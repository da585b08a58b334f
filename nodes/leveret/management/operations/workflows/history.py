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
from leveret.management.operations.access_rules import WorkflowRunAccess, history_queue_candidates
from leveret.management.operations.catalog_access import read_catalog_requiring
from leveret.management.operations.context import NodeContext
from leveret.management.operations.errors import OperationError
from leveret.management.operations.operation import operation
from leveret.management.operations.queues.leaders import call_queue_leader, run_as_leader
from leveret.task_protocol.histories import names, wire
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


@operation(name="node read_history")
async def read_local_history(
    context: NodeContext, uid: int, first: int, *, is_whole: bool
) -> list[HistoryMessage]:
    """Return messages of a queue that this node leads, from the sequence number `first` on.

    A negative number counts from the end.
    """
    return await run_as_leader(context, uid, _ReadHistoryPage(first, full_bodies=is_whole))


@operation(
    access=WorkflowRunAccess(run="read"),
    http="GET /api/workflow-runs/{vhost}/{workflow}/{run}/history",
)
async def read_history(
    context: NodeContext, vhost: str, workflow: str, run: str, first: int = 1
) -> list[HistoryMessage]:
    """Return one page of a run's history as raw messages, starting at sequence number `first`.

    A run that has expired has no messages.
    """
    model = await read_catalog_requiring(context, vhost=vhost)
    queue = model.queue(vhost, names.history_queue_name(workflow, run))
    if queue is None or not queue.shard:
        return []
    return await call_queue_leader(context, queue, read_local_history, first=first, is_whole=True)


def read_local_record(context: NodeContext, queue: Queue, location: Location) -> Record:
    """Read a record from this node's replica. Only a restart record gets its body."""
    message = Message(read_record(context.services.logs.log_for(queue), location))
    record = HistoryMessage(0, message.header, b"").to_record()
    if isinstance(record, Restart):
        record.body = bytes(message.body)
    return record


def is_run(context: NodeContext, queue: Queue) -> bool:
    """Return whether a queue is the history of a run, and not a user's queue with such a name."""
    return context.services.system_queues.get(queue.uid) == "history"


async def find_run(context: NodeContext, vhost: str, workflow: str, run: str) -> Queue:
    """Return the queue with the history of a run. Pasted names may have spaces around them.

    Raises:
        OperationError: there is no such run.
    """
    model = await read_catalog_requiring(context, vhost=vhost)
    queues = (model.queue(vhost, name) for name in history_queue_candidates(workflow, run))
    queue = next(filter(None, queues), None)
    if queue is None or not is_run(context, queue):
        raise OperationError(
            "not_found",
            f'workflow "{workflow}" has no run "{run}", or this run has expired',
            remedy="see `leveret ctl list_runs`",
        )
    return queue


async def read_history_messages(
    context: NodeContext, queue: Queue, first_sequence: int = 1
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


async def load_history_with_past(context: NodeContext, queue: Queue) -> tuple[History, list[Event]]:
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


async def load_history(context: NodeContext, queue: Queue) -> History:
    """Return the history of a run."""
    history = History()
    async for stored in paced(await read_history_messages(context, queue)):
        history.add(stored.to_record())
    return history
