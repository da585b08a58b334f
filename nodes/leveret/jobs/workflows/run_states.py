"""Finds a run's state from its listing in the catalog, and from its last few records.

The listing lags behind the history, and a late record may be invalid. So if the two differ, the
leader reads the headers of the whole history, and remembers the answer until the history changes.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Final

import trio
from msgspec.structs import replace

from leveret.actors import paced
from leveret.amqp.delivery import Record as Message
from leveret.broker.queues.interfaces import read_record
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.run_places import lacks_place
from leveret.catalog.model import Queue
from leveret.extensions.run_states import GetRunState, RunState
from leveret.jobs.context import JobContext, KnownRunState
from leveret.node.operations.cluster_rpc import CONCURRENT_REQUESTS_MAX
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import call_queue_leader
from leveret.node.operations.operation import node_operation
from leveret.task_protocol.histories import run_states
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import (
    Ended,
    IdFreed,
    Input,
    Paused,
    Record,
    Reopen,
    Resumed,
    Retry,
    Start,
)

from .history import load_history, read_local_history, read_local_record
from .kept_signals import withdraw_replaced
from .listed_state import listed_run_state
from .step_revocation import revoke_steps

TAIL_RECORDS: Final = 8
END_PARTS_MAX: Final = 64
"""Each part costs a read of the whole record, so a result that needs more is left to a worker."""
KNOWN_RUNS_MAX: Final = 10_000
FINAL_IDS_MAX: Final = 20_000


class RunStateReader:
    """Passes clients' questions to the leaders, and leaves room for operators' requests."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._limits: dict[int, trio.Semaphore] = {}
        self._final_ids: dict[int, set[str]] = {}
        """The IDs that successful runs have read, by their queues' UIDs, oldest first."""
        self._final_id_count = 0

    async def _read_ids(self, queue: Queue) -> set[str]:
        if (ids := self._final_ids.get(queue.uid)) is not None:
            return ids
        history = await load_history(self._context, queue)
        ids = history.read_ids()
        if history.state == run_states.SUCCESS and queue.uid not in self._final_ids:
            while self._final_id_count > FINAL_IDS_MAX:
                self._final_id_count -= len(self._final_ids.pop(next(iter(self._final_ids))))
            self._final_ids[queue.uid] = ids
            self._final_id_count += len(ids)
        return ids

    async def __call__(self, queue: Queue, request: GetRunState) -> RunState | None:
        """Return a run's state, or None if its history has no leader now."""
        if request.revokes_steps:
            await revoke_steps(self._context, queue)
        if request.resent_id:
            await withdraw_replaced(self._context, queue, request.resent_id)
        limit = self._limits.setdefault(queue.shard, trio.Semaphore(CONCURRENT_REQUESTS_MAX // 16))
        with suppress(OperationError):
            async with limit:
                state = await call_queue_leader(
                    self._context,
                    queue,
                    local_run_state,
                    end_offset=request.end_offset,
                    end_bytes=0 if request.reads_start else request.end_bytes,
                )
                if request.reads_start:
                    state = await self._with_start(state, queue, request)
                if request.record_id and state.state in run_states.ENDED_STATES:
                    has_read = request.record_id in await self._read_ids(queue)
                    state = replace(state, has_record=has_read)
                if lacks_place(self._context.catalog.model, queue):
                    state = replace(state, lacks_place=True)
                return state
        return None

    async def _with_start(self, state: RunState, queue: Queue, request: GetRunState) -> RunState:
        head = await call_queue_leader(
            self._context, queue, read_local_history, first=1, is_whole=True
        )
        start = next((one for one in head if isinstance(one.to_record(), Start)), None)
        room = request.end_bytes - len(start.header) if start else 0
        if start is None or room <= 0 or len(start.body) > room * END_PARTS_MAX:
            return state
        part = start.body[request.end_offset : request.end_offset + room]
        return replace(state, end_header=start.header, end_size=len(start.body), end_part=part)


@node_operation("node run_state")
async def local_run_state(
    context: JobContext, uid: int, end_offset: int, end_bytes: int
) -> RunState:
    """Return the state of a run whose history this node leads."""
    logs = context.services.logs
    queue = context.catalog.model.queue_by_uid(uid)
    if queue is None or not logs.is_leader_of(queue):
        raise OperationError("unavailable", "this node does not lead the run's history")
    if (stored := logs.state(queue)) is None:
        return RunState(run_states.RUNNING, tenant="")
    known = await _find_state(context, queue, stored)
    if not (end_bytes and known.end_sequence):
        return RunState(
            known.state,
            known.start_id,
            input_id=known.input_id,
            input_at_ms=known.input_at_ms,
            tenant=known.tenant,
            is_id_free=known.is_id_free,
        )
    sequence, location = next(stored.live_from(known.end_sequence), (0, None))
    if location is None or sequence != known.end_sequence or logs.state(queue) is not stored:
        raise OperationError("unavailable", "the run's history has changed")
    end = Message(read_record(logs.log_for(queue), location))
    room = end_bytes - len(end.header)
    if room <= 0 or end.body_size > room * END_PARTS_MAX:
        return RunState(known.state, known.start_id)
    part = bytes(end.body_view[end_offset : end_offset + room])
    return RunState(known.state, known.start_id, bytes(end.header), end.body_size, part)


async def _find_state(context: JobContext, queue: Queue, stored: QueueState) -> KnownRunState:
    listed = listed_run_state(context.catalog.model, queue)
    version = stored.next_sequence, stored.live_count, listed
    cache = context.run_states
    known = cache.pop(queue.uid, None)
    if known is None or known.version != version:
        head = (
            read_local_record(context, queue, at)
            for _, at in islice(stored.live_from(1), TAIL_RECORDS)
        )
        start = next((one for one in head if isinstance(one, Start)), Start())
        state, end_sequence, later = _read_tail(context, queue, stored)
        inputs = [] if end_sequence else [one for one in later if isinstance(one, Input)]
        is_id_free = bool(end_sequence) and any(isinstance(one, IdFreed) for one in later)
        latest_input = (inputs[0].id, inputs[0].at_ms) if inputs else ("", 0)
        if known is not None and known.state == listed == run_states.PAUSED:
            # Or each signal to a paused run would cost a pass over its history.
            added_count = stored.next_sequence - known.version[0]
            if added_count <= len(later) and not end_sequence:
                state = known.state
        has_just_ended = end_sequence and listed == run_states.RUNNING
        if state != listed and not has_just_ended:
            state, end_sequence, is_id_free = await _read_all(context, queue, stored)
        known = KnownRunState(
            version, state, start.id, end_sequence, *latest_input, start.tenant, is_id_free
        )
    cache[queue.uid] = known
    if len(cache) > KNOWN_RUNS_MAX:
        cache.popitem(last=False)
    return known


def _read_tail(
    context: JobContext, queue: Queue, stored: QueueState
) -> tuple[str, int, list[Record]]:
    """Return the state that the last records suggest, and the number of the run's end, or 0.

    Also return the records that came in that state, newest first.
    """
    later: list[Record] = []
    first = stored.nth_live(max(stored.live_count - TAIL_RECORDS, 0))
    for sequence, location in reversed(list(stored.live_from(first))):
        record = read_local_record(context, queue, location)
        match record:
            case Ended():
                return record.state, sequence, later
            case Paused():
                return run_states.PAUSED, 0, later
            case Resumed() | Retry() | Reopen():
                break
        later.append(record)
    return run_states.RUNNING, 0, later


async def _read_all(context: JobContext, queue: Queue, stored: QueueState) -> tuple[str, int, bool]:
    history = History()
    sequence = end_sequence = 0
    async for _ in paced(range(stored.live_count)):  # the queue may change between two records
        if context.services.logs.state(queue) is not stored:
            raise OperationError("unavailable", "the run's history has changed")
        sequence, location = next(stored.live_from(sequence + 1), (0, None))
        if location is None:
            break
        record = read_local_record(context, queue, location)
        history.add(record)
        if record is history.end_record:
            end_sequence = sequence
    return history.state, (end_sequence if history.end_record else 0), history.is_id_free
