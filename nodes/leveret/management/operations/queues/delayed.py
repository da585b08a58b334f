"""Lists the delayed messages of users' queues and exchanges, as their leaders report them."""

from __future__ import annotations

from contextlib import suppress
from heapq import nsmallest
from typing import Final

import msgspec
import trio

from leveret.actors import paced
from leveret.broker.queues.actions.peek import PEEK_MESSAGES_MAX, CountDelayed
from leveret.catalog.model import Queue
from leveret.management.operations.access_rules import ReadableQueueAccess
from leveret.management.operations.cluster_wide import call_all_nodes
from leveret.management.operations.context import NodeContext
from leveret.management.operations.errors import OperationError
from leveret.management.operations.http_call import ApiCall
from leveret.management.operations.operation import operation
from leveret.management.operations.replies import ClusterListing
from leveret.management.operations.rows import JsonObject

from .leaders import run_as_leader
from .messages import MessageInfo, list_delayed, peek_local_queue

RPC_TIMEOUT_S: Final = 3.0
SCAN_TIMEOUT_S: Final = 2.0
"""The timeout for scanning a node's queues for delayed messages. Queues that haven't replied by
then are omitted."""
DELAYED_SHOWN_MAX: Final = 100
DELAYED_REFETCH_MAX: Final = 10
"""The maximum number of queues to query one by one if the first reply has too few delayed messages
that the user may see."""


class DelayedQueueInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A queue's number of delayed messages, and the first of these messages.

    `first` holds only messages that are among the next due across all queues.
    """

    vhost: str
    queue: str
    messages: int
    first: list[MessageInfo]


@operation(name="list_waiting", access=ReadableQueueAccess())
async def list_delayed_messages(
    context: NodeContext,
    vhost: str | None = None,
    count: int = PEEK_MESSAGES_MAX,
    body_bytes: int = 200,
) -> ClusterListing[DelayedQueueInfo]:
    """Return the queues that have delayed messages, with the messages that are due next."""
    replies, silent = await call_all_nodes(
        context,
        list_local_delayed_queues,
        timeout_s=RPC_TIMEOUT_S,
        vhost=vhost,
        count=max(0, min(count, PEEK_MESSAGES_MAX)),
        body_bytes=body_bytes,
    )
    return ClusterListing(
        rows=[row for listed in replies.values() for row in listed.rows],
        silent=sorted({*silent, *(name for listed in replies.values() for name in listed.silent)}),
    )


@list_delayed_messages.route(
    "GET /api/delayed", "GET /api/delayed/{vhost}", count=DELAYED_SHOWN_MAX
)
async def show_delayed(call: ApiCall, reply: ClusterListing[DelayedQueueInfo]) -> JsonObject:
    """Show the 100 delayed messages that are due next."""
    # The reply's messages were chosen from all queues, including queues that the user can't see. So
    # more messages may have to be fetched from the visible queues.
    unknown = [row for row in reply.rows if not row.first]
    firsts = {(row.vhost, row.queue): row.first for row in reply.rows}
    if sum(map(len, firsts.values())) < DELAYED_SHOWN_MAX:
        for row in unknown[:DELAYED_REFETCH_MAX]:
            with suppress(OperationError):  # the queue was deleted, or its leader is changing
                firsts[row.vhost, row.queue] = await call.invoke(
                    list_delayed, vhost=row.vhost, queue=row.queue
                )
    items = [
        {"vhost": vhost, "queue": queue, **msgspec.to_builtins(message)}
        for (vhost, queue), first in firsts.items()
        for message in first
    ]
    items.sort(key=lambda item: (item["due_at_ms"] or 0, item["queue"], item["sequence"]))
    return {
        "messages": sum(row.messages for row in reply.rows),
        "queues": len(reply.rows),
        "items": items[:DELAYED_SHOWN_MAX],
        "silent": reply.silent,
    }


@operation(name="node list_waiting")
async def list_local_delayed_queues(
    context: NodeContext,
    vhost: str | None = None,
    count: int = PEEK_MESSAGES_MAX,
    body_bytes: int = 200,
) -> ClusterListing[DelayedQueueInfo]:
    """Return the queues led by this node that have delayed messages.

    The due times are collected first, so that only the messages due next are read. If the scan
    times out, this node is listed in `silent`.
    """
    waiting: list[tuple[Queue, int]] = []
    soon: list[tuple[int, int]] = []
    with trio.move_on_after(SCAN_TIMEOUT_S) as scope:
        await trio.lowlevel.checkpoint()  # `paced` has none before its first time slice ends
        async for queue in paced(list(context.services.queues_without_histories.values())):
            state = context.services.queue_state(queue.uid)
            if (
                state is None
                or vhost not in {None, queue.vhost}
                or context.services.system_queues.get(queue.uid) not in {None, "delayed"}
                or not state.may_have_delays
                or not _is_led_locally(context, queue)
            ):
                continue
            try:
                delayed_count, times = await run_as_leader(context, queue.uid, CountDelayed(count))
            except OperationError:
                continue
            if delayed_count:
                waiting.append((queue, delayed_count))
                soon = nsmallest(count, [*soon, *((at, queue.uid) for at in times)])
    rows = []
    for queue, delayed_count in waiting:
        first: list[MessageInfo] = []
        wanted = sum(uid == queue.uid for _, uid in soon)
        if wanted:
            try:
                first = await peek_local_queue(
                    context,
                    queue.uid,
                    offset=0,
                    count=wanted,
                    body_bytes=body_bytes,
                    only_delayed=True,
                )
            except OperationError:
                continue
        rows.append(
            DelayedQueueInfo(
                vhost=queue.vhost, queue=queue.name, messages=delayed_count, first=first
            )
        )
    here = context.catalog.model.node(context.rpc.node)
    return ClusterListing(rows=rows, silent=[here.name] if here and scope.cancelled_caught else [])


def _is_led_locally(context: NodeContext, queue: Queue) -> bool:
    if queue.shard:
        return context.replicas.groups[queue.shard].is_leader
    return queue.home == context.identity.node
