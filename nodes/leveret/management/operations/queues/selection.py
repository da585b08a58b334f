"""Selects the messages that wait in a queue now, and purges exactly those later."""

from __future__ import annotations

from typing import Final

import msgspec
import trio

from leveret.broker.queues.actions.selection import FindWaiting, PurgeSelected, SequenceSet
from leveret.broker.queues.group_headers import encode_group_name
from leveret.jobs.calls.removal import refuse_until_upgraded
from leveret.management.operations.access_rules import AmqpQueueAccess, QueueAccess
from leveret.management.operations.context import NodeContext
from leveret.management.operations.number_validation import check_bounds
from leveret.management.operations.operation import operation
from leveret.node.operations.leaders import call_queue_leader, find_queue, run_as_leader

from .message_groups import purge_group

BOUNDS_MAX: Final = 20_000
SELECT_TIME_LIMIT_S: Final = 3.0


class PurgeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The number of deleted messages.

    has_more: always false, because one request removes all.
    """

    messages: int
    has_more: bool = False


class MessageSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The messages that a purge would remove, and how many of them are ready.

    bounds: the first and the last sequence number of each range.
    is_complete: false if a limit ended the selection before the end of the queue.
    """

    queue_id: int
    bounds: list[int]
    messages: int
    ready: int
    is_complete: bool


@operation(access=QueueAccess(queue="read"), http="GET /api/queues/{vhost}/{queue}/selection")
async def select_messages(
    context: NodeContext, vhost: str, queue: str, group: str | None = None
) -> MessageSelection:
    """Select the messages that are waiting now, to [move or purge](#move-messages) only those."""
    found = await find_queue(context, vhost, queue)
    return await call_queue_leader(context, found, select_local_messages, group=group)


@operation(name="node select_messages")
async def select_local_messages(
    context: NodeContext, uid: int, group: str | None
) -> MessageSelection:
    """Select messages of a queue that this node leads."""
    deadline_s = trio.current_time() + SELECT_TIME_LIMIT_S
    bounds: list[int] = []
    messages = ready = after = 0
    until = None
    name = None if group is None else encode_group_name(group)
    while after != until and len(bounds) < BOUNDS_MAX and trio.current_time() < deadline_s:
        found = await run_as_leader(context, uid, FindWaiting(after, until, name))
        bounds += found.bounds
        messages += found.messages
        ready += found.ready
        after = found.last
        until = found.until
    return MessageSelection(
        queue_id=uid, bounds=bounds, messages=messages, ready=ready, is_complete=after == until
    )


@operation(
    access=AmqpQueueAccess("read", "queue.purge"), http="POST /api/queues/{vhost}/{queue}/purge"
)
async def purge_selection(
    context: NodeContext,
    vhost: str,
    queue: str,
    queue_id: int,
    bounds: list[int],
    group: str | None = None,
) -> PurgeProgress:
    """Purge only the messages of a selection, and revoke their calls."""
    check_bounds(bounds)
    found = await find_queue(context, vhost, queue, queue_id)
    await refuse_until_upgraded(context, found)
    return await call_queue_leader(
        context, found, purge_local_selection, bounds=bounds, group=group
    )


@operation(name="node purge_selection")
async def purge_local_selection(
    context: NodeContext, uid: int, bounds: list[int], group: str | None
) -> PurgeProgress:
    """Purge messages of a queue that this node leads."""
    selected = SequenceSet(bounds)
    if group is not None:
        return PurgeProgress(messages=await purge_group(context, uid, group, selected))
    return PurgeProgress(messages=await run_as_leader(context, uid, PurgeSelected(selected)))
