"""Finds out which calls end if an operator deletes some messages."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.errors import AmqpError
from leveret.amqp.events import split_route
from leveret.amqp.fields import Table
from leveret.broker.queues.actions.peek import PeekedMessage, PeekMessages, PeekSequences, ReadBody
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.jobs.index.call_index import DeletedCall
from leveret.node.operations.leaders import run_as_leader
from leveret.task_protocol.enqueued import shown_name_in
from leveret.task_protocol.failures import FAILURE_HEADER
from leveret.task_protocol.histories.names import is_history_queue
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.result_reader import Report
from leveret.task_protocol.successors import read_successors

STEP_MESSAGES: Final = 250
PEEKED_BODY_BYTES: Final = 16 * 1024
"""Larger bodies are read one by one."""
_END_HEADERS: Final = frozenset({"x-death", FAILURE_HEADER})


async def read_calls(
    context: JobContext, uid: int, sequences: Sequence[int]
) -> dict[int, DeletedCall]:
    """Return the calls among some messages of a queue that this node leads, by their numbers."""
    queue = context.catalog.model.queue_by_uid(uid)
    calls: dict[int, DeletedCall] = {}
    if queue is None or context.catalog.model.queue(queue.vhost, RESULT_STREAM) is None:
        return calls
    for start in range(0, len(sequences), STEP_MESSAGES):
        peek = PeekSequences(sequences[start : start + STEP_MESSAGES], PEEKED_BODY_BYTES)
        messages = await run_as_leader(context, uid, peek)
        async for message in paced(messages):
            with suppress(AmqpError):
                if (call := await _read_call(context, queue, message)) is not None:
                    calls[message.sequence] = call
    return calls


async def begins_with_calls(context: JobContext, uid: int) -> bool:
    """Return whether a call is among the first messages of a queue that this node leads."""
    peek = PeekMessages(offset=0, count=STEP_MESSAGES, body_bytes=0, only_delayed=False)
    for message in await run_as_leader(context, uid, peek):
        with suppress(AmqpError):
            if _is_call(Properties.decode(message.header)):
                return True
    return False


def _is_call(properties: Properties) -> bool:
    headers = properties.headers or {}
    id_ = properties.correlation_id
    return bool(id_ and headers.get("task")) and headers.get("id") == id_


async def _read_call(
    context: JobContext, queue: Queue, message: PeekedMessage
) -> DeletedCall | None:
    properties = Properties.decode(message.header)
    headers = properties.headers or {}
    # A run notices a lost step.
    if not _is_call(properties) or is_history_queue(properties.reply_to or ""):
        return None
    body = message.body
    if len(body) < message.body_size:
        whole = await run_as_leader(context, queue.uid, ReadBody(message.sequence, slice(None)))
        body = b"" if whole is None else whole[0]
    successors = read_successors(properties.content_type, body, headers.get("group"))
    # Other messages may be left from a call that ended so long ago that its result has expired.
    is_original = _END_HEADERS.isdisjoint(headers) and _leads_only_to(
        context, queue, message.route, headers
    )
    return DeletedCall(
        str(properties.correlation_id),
        shown_name_in(headers),
        is_pending=is_original or message.place == "delayed",
        ignores_result=bool(headers.get("ignore_result")),
        successors={call.id: call.name for call in successors.calls},
        chords=successors.chords,
        number=Report.from_headers(headers).call_number,
    )


def _leads_only_to(context: JobContext, queue: Queue, route: bytes, headers: Table) -> bool:
    exchange, routing_key = split_route(route)
    router = context.services.routers.router(queue.vhost, exchange)
    queues = () if router is None else router.route(routing_key, lambda: headers)
    return [one.uid for one in queues] == [queue.uid]
