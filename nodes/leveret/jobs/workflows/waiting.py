"""Says what open runs wait for. While somebody keeps asking, only their new records are read."""

from __future__ import annotations

from typing import Final

import trio

from leveret.actors import paced
from leveret.broker.queues.replicated.state import QueueState
from leveret.catalog.model import Queue
from leveret.jobs.context import FollowedRun, JobContext
from leveret.node.operations.cluster_wide import call_all_nodes
from leveret.node.operations.operation import node_operation
from leveret.task_protocol.histories.progress import Wait, open_waits
from leveret.task_protocol.histories.records import Input

from .history import read_local_record

READ_TIME_S: Final = 1.0
"""How long one request reads. The next one continues from there."""
RPC_TIMEOUT_S: Final = 1.5
KEEP_S: Final = 30.0
RECORDS_MAX: Final = 50_000
"""How many records a node keeps in memory. A request leaves out the longest runs beyond that."""


async def find_waits(context: JobContext, uids: list[int]) -> dict[int, list[Wait]]:
    """Return what runs wait for. An empty list means that a run only works."""
    if not uids:
        return {}
    replies, _ = await call_all_nodes(context, local_run_waits, timeout_s=RPC_TIMEOUT_S, uids=uids)
    return {uid: waits for reply in replies.values() for uid, waits in reply.items()}


@node_operation("node run_waits")
async def local_run_waits(context: JobContext, uids: list[int]) -> dict[int, list[Wait]]:
    """Return what those runs wait for whose histories this node leads."""
    services = context.services
    runs = [
        (queue, state)
        for queue in filter(None, map(context.catalog.model.queue_by_uid, uids))
        if context.replicas.groups[queue.shard].leader == context.identity.node
        and (state := services.logs.state(queue)) is not None
    ]
    found = {}
    room = RECORDS_MAX
    with trio.move_on_after(READ_TIME_S):
        async for queue, state in paced(sorted(runs, key=lambda run: run[1].live_count)):
            room -= state.live_count
            if room < 0 or (run := await _catch_up(context, queue, state)) is None:
                continue
            owner = state.owners.of_queue if state.owners else None
            is_in_worker = services.directory.unacked_count(queue.uid)
            # A worker that has seen an input has claimed the run, or has used a sequence number.
            seen_before = max(owner.claimed_sequence if owner else 0, state.next_sequence - 1)
            waits = open_waits(run.history, services.now_ms())
            if not is_in_worker and (run.input_sequence >= seen_before or not waits):
                waits = [Wait("worker")]
            found[queue.uid] = waits
    forget_unwatched_runs(context)
    return found


def forget_unwatched_runs(context: JobContext) -> None:
    """Free the histories that nobody looks at, and the least recently used beyond the limit."""
    room = RECORDS_MAX
    for uid, run in reversed(list(context.followed_runs.items())):
        room -= len(run.history.events)
        if room < 0 or trio.current_time() > run.asked_s + KEEP_S:
            del context.followed_runs[uid]


async def _catch_up(context: JobContext, queue: Queue, state: QueueState) -> FollowedRun | None:
    """Read a run's new records. Return None if its history was replaced meanwhile."""
    logs = context.services.logs
    # After an election, a number may belong to another record. A purge changes the first one.
    version = logs.log_for(queue).leader_epoch, state.first_sequence
    run = context.followed_runs.pop(queue.uid, None)
    if run is None or run.version != version:
        run = FollowedRun(version)
    run.asked_s = trio.current_time()
    context.followed_runs[queue.uid] = run
    async for _ in paced(range(state.live_count_from(run.next_sequence))):
        if logs.state(queue) is not state:
            return None
        sequence, location = next(state.live_from(run.next_sequence), (0, None))
        if location is None:
            break
        record = read_local_record(context, queue, location)
        run.next_sequence = sequence + 1
        if run.history.add(record) and isinstance(record, Input):
            run.input_sequence = sequence
    return run
