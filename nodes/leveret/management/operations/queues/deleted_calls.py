"""Finds out which calls end if an operator deletes some messages."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.delivery import encode_route
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.peek import PeekedMessage, PeekSequences
from leveret.management.operations.call_index import DeletedCall
from leveret.management.operations.context import NodeContext
from leveret.management.operations.queues.leaders import run_as_leader
from leveret.task_protocol.failures import FAILURE_HEADER
from leveret.task_protocol.histories.names import is_history_queue
from leveret.task_protocol.names import RESULT_STREAM

STEP_MESSAGES: Final = 250
_END_HEADERS: Final = frozenset({"x-death", FAILURE_HEADER})


async def read_calls(
    context: NodeContext, uid: int, sequences: Sequence[int]
) -> dict[int, DeletedCall]:
    """Return the calls among some messages of a queue that this node leads, by their numbers."""
    queue = context.catalog.model.queue_by_uid(uid)
    calls: dict[int, DeletedCall] = {}
    if queue is None or context.catalog.model.queue(queue.vhost, RESULT_STREAM) is None:
        return calls
    for start in range(0, len(sequences), STEP_MESSAGES):
        peek = PeekSequences(sequences[start : start + STEP_MESSAGES], body_bytes=0)
        messages = await run_as_leader(context, uid, peek)
        async for message in paced(messages):
            with suppress(AmqpError):
                if (call := _call_in(message, queue.name)) is not None:
                    calls[message.sequence] = call
    return calls


def _call_in(message: PeekedMessage, queue: str) -> DeletedCall | None:
    properties = Properties.decode(message.header)
    headers = properties.headers or {}
    id_ = properties.correlation_id
    is_call = bool(id_ and headers.get("task")) and headers.get("id") == id_
    if not is_call or is_history_queue(properties.reply_to or ""):  # a run notices a lost step
        return None
    # Other messages may be left from a call that ended so long ago that its result has expired.
    is_original = message.route == encode_route("", queue) and _END_HEADERS.isdisjoint(headers)
    is_awaited = (is_original or message.place == "delayed") and not headers.get("ignore_result")
    return DeletedCall(str(id_), str(headers["task"]), is_awaited)
