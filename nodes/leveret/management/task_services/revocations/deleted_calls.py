"""Ends the calls whose waiting messages an operator deletes, or they would seem to wait forever."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from leveret.catalog.model import Queue
from leveret.management.operations.call_index import DeletedCall
from leveret.management.operations.context import NodeContext
from leveret.management.operations.errors import OperationError
from leveret.task_protocol import states

from .confirmation import read_states
from .store import RevocationStore
from .waiting_calls import find_calls

log = logging.getLogger("leveret.management")

STEP_CALLS: Final = 1_000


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
