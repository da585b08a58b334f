"""Reads the history of a run from the leader of its queue, without disturbing the run's worker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
import trio

from leveret.amqp import Properties
from leveret.amqp.delivery import Record as Message
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.action import LeadAction
from leveret.catalog.model import Queue
from leveret.histories import records
from leveret.histories.history import History
from leveret.histories.records import Record
from leveret.management.operations.changes import fresh_with
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queues.leaders import act_here, ask_leader
from leveret.management.operations.rights import OnRun

if TYPE_CHECKING:
    from leveret.broker.queues.leader.lead import Lead

PAGE_MAX: Final = 250
PAGE_BYTES_MAX: Final = 1 << 20
"""Of one answer; only its first message may be larger."""
SHOWN_BYTES: Final = 32 * 1024
"""How much of a body is read if only people look at it."""


class Stored(msgspec.Struct, frozen=True):
    """A message of a history."""

    sequence: int
    header: bytes
    body: bytes

    def record(self) -> Record:
        """Return what the message says."""
        try:
            return Record.of(Properties.decode(self.header), self.body)
        except AmqpError:
            return Record("")


class _Read(LeadAction[list[Stored]]):
    def __init__(self, first: int, *, is_whole: bool) -> None:
        super().__init__()
        self._first = first
        self._is_whole = is_whole

    def carry_out(self, lead: Lead) -> None:
        """Answer at once."""
        state, first = lead.state, self._first
        if first < 0:
            first = state.nth_live(max(state.live + first, 0))
        page: list[Stored] = []
        size = 0
        for sequence, location in state.live_from(first):
            message = Message(lead.record(location))
            one = Stored(sequence, message.header, message.body_start(SHOWN_BYTES))
            if message.body_size > SHOWN_BYTES and (
                self._is_whole or one.record().kind == records.RESTART
            ):
                one = Stored(sequence, message.header, message.body_start(message.body_size))
            size += len(one.header) + len(one.body)
            if len(page) == PAGE_MAX or (page and size > PAGE_BYTES_MAX):
                break
            page.append(one)
        self.reply(page)


@operation(name="node read_history")
async def read_here(parts: NodeParts, uid: int, first: int, *, is_whole: bool) -> list[Stored]:
    """Return messages of a queue that this node leads, from the sequence number `first` on.

    A negative number counts from the end.
    """
    return await act_here(parts, uid, _Read(first, is_whole=is_whole))


@operation(right=OnRun(run="read"), http="GET /api/workflow-runs/{vhost}/{workflow}/{run}/history")
async def read_history(
    parts: NodeParts, vhost: str, workflow: str, run: str, first: int = 1
) -> list[Stored]:
    """Return one page of a run's history as raw messages, starting at sequence number `first`.

    A run that has expired has no messages.
    """
    queue = (await fresh_with(parts, vhost=vhost)).queue(vhost, records.queue_of(workflow, run))
    if queue is None or not queue.shard:
        return []
    return await ask_leader(parts, queue, read_here, first=first, is_whole=True)


async def find_run(parts: NodeParts, vhost: str, workflow: str, run: str) -> Queue:
    """Return the queue with the history of a run.

    Raises:
        ControlError: there is no such run.
    """
    model = await fresh_with(parts, vhost=vhost)
    queue = model.queue(vhost, records.queue_of(workflow, run))
    if queue is None or not queue.shard:
        raise ControlError(
            "not_found",
            f'workflow "{workflow}" has no run "{run}", or this run has expired',
            remedy="see `leveret ctl list_runs`",
        )
    return queue


async def read(parts: NodeParts, queue: Queue, first: int = 1) -> list[Stored]:
    """Return the messages from `first` to the end; large bodies are cut."""
    stored: list[Stored] = []
    while page := await ask_leader(parts, queue, read_here, first=first, is_whole=False):
        stored += page
        first = page[-1].sequence + 1
    return stored


async def history_of(parts: NodeParts, queue: Queue) -> History:
    """Return the history of a run."""
    history = History()
    for count, stored in enumerate(await read(parts, queue)):
        history.add(stored.record())
        if not count % PAGE_MAX:
            await trio.lowlevel.checkpoint()
    return history
