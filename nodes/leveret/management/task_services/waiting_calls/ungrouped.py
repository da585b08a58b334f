"""Tells a worker which calls it may move into their groups now, so that they keep their order."""

from __future__ import annotations

from contextlib import suppress
from itertools import takewhile
from typing import Final

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.peek import PeekSequences
from leveret.broker.queues.actions.ungrouped import ListUngrouped
from leveret.broker.queues.delivery_ids import parse_id
from leveret.broker.queues.group_headers import GROUP_HEADER
from leveret.extensions.waiting_calls import OrderedUngrouped, OrderUngrouped
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.management.operations.queues.leaders import call_queue_leader, run_as_leader

STEP_MESSAGES: Final = 64


async def order_ungrouped(
    context: NodeContext, vhost: str, request: OrderUngrouped
) -> OrderedUngrouped:
    """Return the deliveries that no other call without a group comes before.

    Raises:
        OperationError: the leader hasn't answered.
    """
    queue = context.catalog.model.queue(vhost, request.queue)
    if queue is None or not request.ids:
        return OrderedUngrouped(request.ids)
    sequences = {id_: parse_id(id_, queue.uid)[0] for id_ in request.ids}
    first_other = await call_queue_leader(
        context, queue, find_local_ungrouped, own=list(sequences.values()), tasks=request.tasks
    )
    ids = sorted(sequences, key=sequences.__getitem__)
    return OrderedUngrouped(list(takewhile(lambda id_: sequences[id_] < first_other, ids)))


@operation(name="node find_ungrouped")
async def find_local_ungrouped(
    context: NodeContext, uid: int, own: list[int], tasks: list[str]
) -> int:
    """Return the first call of `tasks` that lacks a group and isn't in `own`, or a later number."""
    stop = max(own)
    ungrouped = await run_as_leader(context, uid, ListUngrouped(stop))
    others = sorted(set(ungrouped).difference(own))
    async for start in paced(range(0, len(others), STEP_MESSAGES)):
        peek = PeekSequences(others[start : start + STEP_MESSAGES], body_bytes=0)
        for message in await run_as_leader(context, uid, peek):
            with suppress(AmqpError):
                headers = Properties.decode(message.header).headers or {}
                # A call with an ETA joins its group when it is due, so it holds up no other.
                is_due = not headers.get("eta")
                if is_due and GROUP_HEADER not in headers and headers.get("task") in tasks:
                    return message.sequence
    return stop + 1
