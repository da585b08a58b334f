"""Cancels the run that a workflow's signature has started, when its result is revoked."""

from __future__ import annotations

from typing import Final

import trio

from leveret.actors import paced
from leveret.amqp import errors
from leveret.broker.channels.operations.requests import REQUEST_TIMEOUT_S
from leveret.catalog.model import Queue
from leveret.extensions.revocations import Revoke
from leveret.jobs.context import JobContext
from leveret.jobs.publishing import publish_records
from leveret.node.operations.errors import OperationError
from leveret.task_protocol.histories.records import Cancel

from .history import is_run, load_history
from .step_revocation import revoke_steps

RETRY_DELAY_S: Final = 0.1
RUNS_AT_ONCE_MAX: Final = 64


async def cancel_revoked_runs(context: JobContext, vhost: str, request: Revoke) -> None:
    """Cancel the open runs whose results have the request's IDs. Workers end those still to come.

    Raises:
        AmqpError: 404 if a run's history stays without a leader.
    """
    model = context.catalog.model
    wakeup_queues = list(context.services.policies.system_queues.wakeups.values())
    runs = [
        (run, wakeups.name, id_)
        async for wakeups in paced(wakeup_queues)
        if wakeups.vhost == vhost
        for id_ in request.ids
        if (run := model.queue(vhost, f"{wakeups.name}/{id_}")) and is_run(context, run)
    ]
    remaining = {run.name for run, *_ in runs}
    limiter = trio.CapacityLimiter(RUNS_AT_ONCE_MAX)

    async def cancel(run: Queue, wakeups: str, id_: str) -> None:
        async with limiter:
            while model.queue_by_uid(run.uid) is not None:
                try:
                    await _cancel(context, run, wakeups, id_, terminates=bool(request.signal))
                except OperationError:
                    await trio.sleep(RETRY_DELAY_S)
                else:
                    break
        remaining.remove(run.name)

    with trio.move_on_after(REQUEST_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for found in dict.fromkeys(runs):
                nursery.start_soon(cancel, *found)
    if remaining:
        raise errors.not_found(f"could not cancel the run {min(remaining)}; revoke it again")


async def _cancel(
    context: JobContext, run: Queue, wakeups: str, id_: str, *, terminates: bool
) -> None:
    history = await load_history(context, run)
    if history.start is None or history.start.id != id_ or history.end_record is not None:
        return
    # A repeated request has the same ID, so it doesn't interrupt the run's clean-up.
    record_id = f"revoked/{history.epoch}/{'terminate' if terminates else 'cancel'}"
    cancel = Cancel(record_id, terminates=terminates, run=run.name)
    await publish_records(context, run.vhost, [cancel], run.name, wakeups)
    await revoke_steps(context, run)
