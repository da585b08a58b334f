"""Finds the run that an operator names, and returns its raw history."""

from __future__ import annotations

from leveret.catalog.model import Queue
from leveret.jobs.workflows.history import (
    HistoryMessage,
    is_run,
    read_local_history,
)
from leveret.management.operations.access_rules import WorkflowRunAccess, history_queue_candidates
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.node.operations.catalog_access import read_catalog_requiring
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import call_queue_leader
from leveret.task_protocol.histories import names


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
