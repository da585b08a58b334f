"""Ends the calls whose waiting messages an operator deletes, or they would seem to wait forever."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from leveret.actors import paced
from leveret.amqp import Properties
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.peek import PeekedMessage, PeekSequences
from leveret.catalog.model import Queue
from leveret.management.operations.context import NodeContext
from leveret.management.operations.errors import OperationError
from leveret.management.operations.queues.leaders import run_as_leader
from leveret.task_protocol import states
from leveret.task_protocol.histories.names import is_history_queue

from .confirmation import read_states
from .store import RevocationStore
from .waiting_calls import STEP_MESSAGES, find_calls

log = logging.getLogger("leveret.management")

STEP_CALLS: Final = 1_000


class DeletedCall(msgspec.Struct, array_like=True):
    """A call whose message is deleted.

    is_awaited: whether it gets an end even if it has no stored state.
    """

    id: str
    name: str
    is_awaited: bool


async def read_calls(
    context: NodeContext, uid: int, sequences: Sequence[int]
) -> dict[int, DeletedCall]:
    """Return the calls among some messages of a queue that this node leads, by their numbers."""
    queue = context.catalog.model.queue_by_uid(uid)
    calls: dict[int, DeletedCall] = {}
    if queue is None or not RevocationStore(context, queue.vhost).keeps_results:
        return calls
    for start in range(0, len(sequences), STEP_MESSAGES):
        peek = PeekSequences(sequences[start : start + STEP_MESSAGES], body_bytes=0)
        async for message in paced(await run_as_leader(context, uid, peek)):
            with suppress(AmqpError):
                if (call := _call_in(message)) is not None:
                    calls[message.sequence] = call
    return calls


def _call_in(message: PeekedMessage) -> DeletedCall | None:
    properties = Properties.decode(message.header)
    headers = properties.headers or {}
    id_ = properties.correlation_id
    is_call = bool(id_ and headers.get("task")) and headers.get("id") == id_
    if not is_call or is_history_queue(properties.reply_to or ""):  # a run notices a lost step
        return None
    is_awaited = message.place == "delayed" and not headers.get("ignore_result")
    return DeletedCall(str(id_), str(headers["task"]), is_awaited)


async def end_calls(context: NodeContext, queue: Queue, calls: Sequence[DeletedCall]) -> None:
    """Store REVOKED for the deleted calls that haven't ended, and have no other message."""
    for start in range(0, len(calls), STEP_CALLS):
        try:
            await _end_some(context, queue.vhost, calls[start : start + STEP_CALLS])
        except OperationError as error:  # the messages are deleted, so the request has succeeded
            log.warning(
                "some calls that were deleted from queue %r keep their last state. Revoke them to "
                "end them. Reason: %s",
                queue.name,
                error.text,
            )
            return


async def _end_some(context: NodeContext, vhost: str, calls: Sequence[DeletedCall]) -> None:
    ids = [call.id for call in calls]
    copies = await find_calls(context, vhost, ids, "find")
    if not copies.is_complete:
        raise OperationError("unavailable", "not all nodes have searched their queues")
    stored = await read_states(context, vhost, ids)
    names = {}
    for call in calls:
        known = stored.get(call.id)
        is_open = call.is_awaited if known is None else known.state not in states.READY_STATES
        if is_open and call.id not in copies.names:
            names[call.id] = call.name
    await RevocationStore(context, vhost).report(names)
