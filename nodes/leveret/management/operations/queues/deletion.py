"""Counts a queue's messages, and later deletes the queue unless it has newer ones."""

from __future__ import annotations

import msgspec

from leveret.broker.queues.actions.selection import CountAfter
from leveret.catalog.model import Queue
from leveret.management.operations.access_rules import AmqpQueueAccess
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import call_queue_leader, find_queue, run_as_leader
from leveret.node.plurals import Count, were

from .call_purge import PurgeProgress, find_end_of_calls, purge_calls
from .listing import check_conditions, delete_found_queue


class QueueContents(msgspec.Struct, frozen=True, kw_only=True):
    """A number of messages in any state, and the last sequence number of their queue."""

    queue_id: int
    messages: int
    until: int


@operation(access=AmqpQueueAccess("configure"), http="GET /api/queues/{vhost}/{queue}/deletion")
async def preview_deletion(context: NodeContext, vhost: str, queue: str) -> QueueContents:
    """Count the messages that would be [deleted with the queue](#move-messages)."""
    found = await find_queue(context, vhost, queue)
    return await call_queue_leader(context, found, count_local_contents, after=0)


@operation(name="node count_contents")
async def count_local_contents(context: NodeContext, uid: int, after: int) -> QueueContents:
    """Count the messages that follow `after` in a queue that this node leads."""
    messages, until = await run_as_leader(context, uid, CountAfter(after))
    return QueueContents(queue_id=uid, messages=messages, until=until)


@operation(access=AmqpQueueAccess("configure"), http="POST /api/queues/{vhost}/{queue}/deletion")
async def delete_previewed_queue(
    context: NodeContext,
    vhost: str,
    queue: str,
    queue_id: int,
    until: int | None = None,
    *,
    if_unused: bool = False,
) -> PurgeProgress:
    """Delete a queue and revoke its calls, unless it has messages after `until`."""
    found = await find_queue(context, vhost, queue, queue_id)
    await check_conditions(context, found, if_unused=if_unused)
    purged = 0
    if (end := await find_end_of_calls(context, found)) is not None:
        await _refuse_if_newer(context, found, until, purged)
        bounds = [1, end if until is None else until]
        progress = await purge_calls(context, found, bounds, includes_delayed=True)
        if progress.has_more:
            return progress
        purged = progress.messages
    await _refuse_if_newer(context, found, until, purged)
    await delete_found_queue(context, found)
    return PurgeProgress(messages=purged)


async def _refuse_if_newer(
    context: NodeContext, queue: Queue, until: int | None, purged: int
) -> None:
    if until is None:
        return
    newer = await call_queue_leader(context, queue, count_local_contents, after=until)
    if newer.messages:
        count = Count(newer.messages, "new messages")
        text = f'queue "{queue.name}" was not deleted, because it has {count}'
        if purged:  # The audit trail keeps no entry for a refusal.
            text += f". {Count(purged, 'older messages')} {were(purged)} deleted"
        raise OperationError("unavailable" if purged else "refused", text, remedy="count again")
