"""Purges a queue of calls in steps, so that each call that is removed ends as revoked."""

from __future__ import annotations

from typing import Final

import msgspec
import trio

from leveret.broker.queues.actions.peek import ReadNextSequence
from leveret.broker.queues.actions.selection import ListSelected, PurgeListed, Scope, SequenceSet
from leveret.broker.queues.group_headers import encode_group_name
from leveret.broker.queues.messages import GetCounts
from leveret.broker.stream_arguments import is_stream
from leveret.catalog.model import Queue
from leveret.jobs.calls.deleted_calls import begins_with_calls, read_calls
from leveret.jobs.calls.discarded_records import delete_records
from leveret.jobs.index.call_index import DeletedCall
from leveret.jobs.revocations.deleted_calls import end_calls
from leveret.management.operations.access_rules import QueueAccess
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import (
    ask_queue_actor,
    call_queue_leader,
    find_queue,
    run_as_leader,
)
from leveret.node.operations.permissions import may_revoke
from leveret.node.plurals import Count, were
from leveret.task_protocol.names import RESULT_STREAM

PURGE_TIME_LIMIT_S: Final = 4.0
SELECTED_CALLS_MAX: Final = 100_000
"""Revoking more would take minutes, but a command must clear a flooded queue at once."""


class PurgeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The number of deleted messages.

    has_more: the time limit was reached. Repeat the request to continue.
    """

    messages: int
    has_more: bool = False


class PurgeStep(msgspec.Struct, frozen=True):
    """The result of one step of a purge, with the start of the next step, if any."""

    messages: int
    calls: list[DeletedCall]
    after: int | None


class CallSelection(msgspec.Struct, frozen=True):
    """A queue of calls, its last sequence number, and why its calls can't be revoked, if so."""

    queue_id: int
    until: int
    obstacle: str


@operation(
    access=QueueAccess(queue="read"), http_equivalent="GET /api/queues/{vhost}/{queue}/selection"
)
async def select_calls(context: NodeContext, vhost: str, queue: str) -> CallSelection | None:
    """Select a queue's calls for a command that removes them. Return None if it has none."""
    found = await find_queue(context, vhost, queue)
    if (end := await find_end_of_calls(context, found)) is None:
        return None
    counts = await ask_queue_actor(context, found, GetCounts(includes_waiting=True))
    obstacle = ""
    if not await may_revoke(context, vhost):
        obstacle = "you may not revoke calls"
    elif context.alarms.reason is not None:
        obstacle = "an alarm blocks all publishers"
    elif counts.ready > SELECTED_CALLS_MAX:
        obstacle = f"there are more than {SELECTED_CALLS_MAX:,}"
    return CallSelection(found.uid, end, obstacle)


async def find_end_of_calls(context: NodeContext, queue: Queue) -> int | None:
    """Return the last sequence number of a queue of calls, or None for any other queue."""
    if context.catalog.model.queue(queue.vhost, RESULT_STREAM) is None or is_stream(queue):
        return None
    return await call_queue_leader(context, queue, find_local_end_of_calls) or None


@operation(name="node find_end_of_calls")
async def find_local_end_of_calls(context: NodeContext, uid: int) -> int:
    """Return the last sequence number of a queue that this node leads, or 0 if it has no calls."""
    if not await begins_with_calls(context, uid):
        return 0
    return await run_as_leader(context, uid, ReadNextSequence()) - 1


async def purge_calls(
    context: NodeContext,
    queue: Queue,
    bounds: list[int],
    *,
    group: str | None = None,
    includes_delayed: bool = False,
) -> PurgeProgress:
    """Purge the messages within `bounds` for a few seconds, and end their calls."""
    deadline_s = trio.current_time() + PURGE_TIME_LIMIT_S
    total = 0
    after: int | None = 0
    # A request that stopped before it has removed anything would be repeated forever.
    while after is not None and not (total and trio.current_time() >= deadline_s):
        try:
            step: PurgeStep = await call_queue_leader(
                context,
                queue,
                purge_local_calls,
                bounds=bounds,
                after=after,
                group=group,
                includes_delayed=includes_delayed,
            )
        except OperationError as error:
            if not total:
                raise
            done = f"{Count(total, 'messages')} {were(total)} deleted"
            text = f"{done}, then an error occurred: {error.text}"
            raise OperationError("unavailable", text, remedy=error.remedy) from None
        await end_calls(context, queue, step.calls)
        await delete_records(context, queue, step.calls)
        total += step.messages
        after = step.after
    return PurgeProgress(messages=total, has_more=after is not None)


@operation(name="node purge_calls")
async def purge_local_calls(
    context: NodeContext,
    uid: int,
    bounds: list[int],
    after: int,
    group: str | None,
    *,
    includes_delayed: bool,
) -> PurgeStep:
    """Purge the next few messages of a queue that this node leads."""
    scope = Scope(None if group is None else encode_group_name(group), includes_delayed)
    listed, last = await run_as_leader(
        context, uid, ListSelected(SequenceSet(bounds), scope, after)
    )
    calls = await read_calls(context, uid, listed)
    action = PurgeListed(listed, scope)
    count = await run_as_leader(context, uid, action)
    return PurgeStep(count, [calls[one] for one in calls if one in action.chosen], last)
