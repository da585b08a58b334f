"""What waits for its time in all queues together: each node tells of the queues that it leads."""

from __future__ import annotations

from contextlib import suppress
from heapq import nsmallest
from typing import Final

import msgspec
import trio

from leveret.broker.queues.actions.peeking import PEEK_MAX, Waiting
from leveret.catalog.model import Queue
from leveret.management.operations.cluster_wide import ask_each
from leveret.management.operations.controls import ControlError
from leveret.management.operations.http_call import Call
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import Listed
from leveret.management.operations.rights import InReadableQueues
from leveret.management.operations.rows import ROWS_AT_ONCE, Shown

from .counts import queues_of
from .leaders import act_here
from .messages import MessageSeen, list_delayed, peek_here

TELL_WITHIN_S: Final = 3.0
LOOK_WITHIN_S: Final = 2.0
"""A queue that has not told by then is left out: its leader changes."""
DELAYED_SHOWN: Final = 100
DELAYED_ASKED: Final = 10
"""Queues that are asked once more."""


class QueueWaiting(msgspec.Struct, frozen=True, kw_only=True):
    """A queue with `messages` that wait, and the `first` of them: those due soon among all."""

    vhost: str
    queue: str
    messages: int
    first: list[MessageSeen]


@operation(right=InReadableQueues())
async def list_waiting(
    parts: NodeParts, vhost: str | None = None, count: int = PEEK_MAX, body_bytes: int = 200
) -> Listed[QueueWaiting]:
    """Return the queues in which messages are delayed, with the next ones to be due."""
    told, silent = await ask_each(
        parts,
        list_waiting_here,
        within_s=TELL_WITHIN_S,
        vhost=vhost,
        count=max(0, min(count, PEEK_MAX)),
        body_bytes=body_bytes,
    )
    return Listed(
        rows=[row for listed in told.values() for row in listed.rows],
        silent=sorted({*silent, *(name for listed in told.values() for name in listed.silent)}),
    )


@list_waiting.route("GET /api/delayed", "GET /api/delayed/{vhost}", count=DELAYED_SHOWN)
async def show_delayed(call: Call, reply: Listed[QueueWaiting]) -> Shown:
    """Show the 100 delayed messages that are due next."""
    # The first ones were chosen among all queues, also those that the caller does not see.
    unknown = [row for row in reply.rows if not row.first]
    firsts = {(row.vhost, row.queue): row.first for row in reply.rows}
    if sum(map(len, firsts.values())) < DELAYED_SHOWN:
        for row in unknown[:DELAYED_ASKED]:
            with suppress(ControlError):  # it is gone, or changes its leader
                firsts[row.vhost, row.queue] = await call.ask(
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
        "items": items[:DELAYED_SHOWN],
        "silent": reply.silent,
    }


@operation(name="node list_waiting")
async def list_waiting_here(
    parts: NodeParts, vhost: str | None = None, count: int = PEEK_MAX, body_bytes: int = 200
) -> Listed[QueueWaiting]:
    """First only the times are asked for: messages of many queues would be read for nothing.

    If the time is over before all queues have told, this node counts as silent, too.
    """
    waiting: list[tuple[Queue, int]] = []
    soon: list[tuple[int, int]] = []
    with trio.move_on_after(LOOK_WITHIN_S) as look:
        for place, queue in enumerate(queues_of(parts.catalog.model, vhost, None)):
            if not place % ROWS_AT_ONCE:
                await trio.lowlevel.checkpoint()
            state = parts.directory.state(queue.uid)
            if state is None or "due" not in state.traits or not _is_led_here(parts, queue):
                continue
            try:
                waits, times = await act_here(parts, queue.uid, Waiting(count))
            except ControlError:
                continue
            if waits:
                waiting.append((queue, waits))
                soon = nsmallest(count, [*soon, *((at, queue.uid) for at in times)])
    rows = []
    for queue, waits in waiting:
        first: list[MessageSeen] = []
        wanted = sum(uid == queue.uid for _, uid in soon)
        if wanted:
            try:
                first = await peek_here(parts, queue.uid, 0, wanted, body_bytes, only_delayed=True)
            except ControlError:
                continue
        rows.append(QueueWaiting(vhost=queue.vhost, queue=queue.name, messages=waits, first=first))
    here = parts.catalog.model.node(parts.admin.node)
    return Listed(rows=rows, silent=[here.name] if here and look.cancelled_caught else [])


def _is_led_here(parts: NodeParts, queue: Queue) -> bool:
    if queue.shard:
        return parts.replicas.groups[queue.shard].is_leader
    return queue.home == parts.identity.node
