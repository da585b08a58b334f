"""Cancels a run when its generated ID is revoked, or the result of its workflow's signature."""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Final

import trio

from leveret.actors import paced
from leveret.amqp import errors
from leveret.broker.channels.operations.requests import REQUEST_TIMEOUT_S
from leveret.catalog.model import Queue
from leveret.extensions.revocations import Revoke
from leveret.jobs.context import JobContext
from leveret.jobs.publishing import publish_records
from leveret.node.operations.catalog_access import read_catalog
from leveret.node.operations.errors import OperationError
from leveret.task_protocol.histories import names
from leveret.task_protocol.histories.records import Cancel, Start
from leveret.task_protocol.ids import is_generated_id
from leveret.task_protocol.revocations import revoking_ids

from .history import is_run, load_history
from .step_revocation import revoke_steps

RETRY_DELAY_S: Final = 0.1
RUNS_AT_ONCE_MAX: Final = 64


async def cancel_revoked_runs(context: JobContext, vhost: str, request: Revoke) -> None:
    """Cancel the open runs whose results or jobs have these IDs. Workers end those still to come.

    Raises:
        AmqpError: 404 if a run's history stays without a leader.
    """
    model = context.catalog.model
    all_wakeups = context.services.policies.system_queues.wakeups.values()
    wakeup_queues = [queue.name for queue in all_wakeups if queue.vhost == vhost]
    if not (wakeup_queues and (ids := set(request.ids))):
        return
    try:
        await read_catalog(context)  # A worker may just have bound a run.
    except OperationError as error:
        raise errors.not_found(f"could not look for runs: {error.text}; revoke again") from None
    runs = {
        run: wakeups
        async for wakeups in paced(wakeup_queues)
        async for name in paced(_find_names(context, vhost, wakeups, ids))
        if (run := model.queue(vhost, name)) and is_run(context, run)
    }
    remaining = {run.name for run in runs}
    limiter = trio.CapacityLimiter(RUNS_AT_ONCE_MAX)

    async def cancel(run: Queue, wakeups: str) -> None:
        async with limiter:
            while model.queue_by_uid(run.uid) is not None:
                try:
                    await _cancel(context, run, wakeups, ids, terminates=bool(request.signal))
                except OperationError:
                    await trio.sleep(RETRY_DELAY_S)
                else:
                    break
        remaining.remove(run.name)

    with trio.move_on_after(REQUEST_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for found in runs.items():
                nursery.start_soon(cancel, *found)
    if remaining:
        raise errors.not_found(f"could not cancel the run {min(remaining)}; revoke it again")


def _find_names(context: JobContext, vhost: str, wakeups: str, ids: Collection[str]) -> list[str]:
    """Return the possible names of a workflow's runs that these IDs revoke."""
    workflow = wakeups.removeprefix(names.QUEUE_PREFIX)
    found = [names.history_queue_name(workflow, id_) for id_ in ids]
    if router := context.services.routers.router(vhost, names.revoking_exchange_name(workflow)):
        found += (queue.name for id_ in ids for queue in router.route(id_, dict))
    return found


def _revoking_ids(run: Queue, start: Start) -> list[str]:
    try:
        marks = json.loads(start.revocable_by)
    except ValueError, RecursionError:  # It is empty, or not from Leveret.
        marks = None
    ids = revoking_ids(start.id, marks if isinstance(marks, dict) else {})
    # Only a random UUID names one thing. Any other ID may also be that of an unrelated task.
    run_id = names.split_history_queue_name(run.name)[1]
    return [*ids, run_id] if is_generated_id(run_id) else ids


async def _cancel(
    context: JobContext, run: Queue, wakeups: str, ids: set[str], *, terminates: bool
) -> None:
    history = await load_history(context, run)
    start = history.start
    if start is None or history.end_record is not None:
        return
    if ids.isdisjoint(_revoking_ids(run, start)):
        return
    # A repeated request has the same ID, so it doesn't interrupt the run's clean-up.
    record_id = f"revoked/{history.epoch}/{'terminate' if terminates else 'cancel'}"
    cancel = Cancel(record_id, terminates=terminates, run=run.name)
    await publish_records(context, run.vhost, [cancel], run.name, wakeups)
    await revoke_steps(context, run)
