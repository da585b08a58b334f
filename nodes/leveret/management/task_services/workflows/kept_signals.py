"""Takes a run's unread signals off the failed calls, once an operator lets it read them again.

Its history still has them. If it ends without reading them again, its worker keeps new copies.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec

from leveret.catalog.model import Queue
from leveret.management.operations.context import NodeContext
from leveret.management.operations.errors import OperationError
from leveret.management.operations.monitoring.failed_calls import (
    remove_local_failures,
    select_local_failures,
)
from leveret.management.operations.problems.failure_records import FailureFilter
from leveret.management.operations.queues.leaders import call_queue_leader
from leveret.management.operations.workflows.history import load_history
from leveret.task_protocol.bulk import BATCH_MAX
from leveret.task_protocol.failures import failed_queue_name
from leveret.task_protocol.histories import names

_UNREAD = msgspec.to_builtins(FailureFilter(error="SignalUnread"))


@asynccontextmanager
async def withdrawing_signals(context: NodeContext, run: Queue) -> AsyncIterator[None]:
    """Delete the copies that exist now, once the block has continued the run."""
    sequences = await _find_copies(context, run)
    yield
    if sequences and (failed := _failed_queue(context, run)) is not None:
        with suppress(OperationError):
            await call_queue_leader(
                context, failed, remove_local_failures, sequences=sequences, destination=None
            )


async def _find_copies(context: NodeContext, run: Queue) -> list[int]:
    """Return the sequence numbers of the copies."""
    found: list[int] = []
    cursor: str | None = ""
    with suppress(OperationError):  # a copy that stays is only outdated
        if (failed := _failed_queue(context, run)) is None:
            return []
        count = len((await load_history(context, run)).unread_keys)
        while cursor is not None and len(found) < count:
            batch, sequences = await call_queue_leader(
                context,
                failed,
                select_local_failures,
                queue="",
                wanted=_UNREAD,
                cursor=cursor,
                limit=BATCH_MAX,
                call_id=names.kept_signal_id(run.name),
            )
            found += sequences
            cursor = batch.next
        del found[: max(len(found) - count, 0)]  # those are of an earlier run with this ID
    return found


def _failed_queue(context: NodeContext, run: Queue) -> Queue | None:
    workflow, _ = names.split_history_queue_name(run.name)
    name = failed_queue_name(names.wakeup_queue_name(workflow))
    return context.catalog.model.queue(run.vhost, name)
