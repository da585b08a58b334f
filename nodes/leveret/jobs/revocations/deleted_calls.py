"""Ends the calls whose waiting messages an operator deletes, or they would seem to wait forever."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

import trio

from leveret.catalog.commands import DeleteQueue
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.jobs.index.call_index import DeletedCall
from leveret.node.operations.catalog_access import change_catalog_batch
from leveret.node.operations.errors import OperationError
from leveret.node.operations.permissions import may_revoke, may_use_queue
from leveret.task_protocol import states
from leveret.task_protocol.names import CHORD_BODY_SUFFIX, CHORD_QUEUE_PREFIX

from .confirmation import read_states
from .store import RevocationStore
from .waiting_calls import find_calls

log = logging.getLogger("leveret.management")

STEP_CALLS: Final = 1_000
SEARCHES_MAX: Final = 10
"""A long queue takes several searches to index, and an election interrupts one."""
RETRY_DELAY_S: Final = 0.2


async def end_calls(context: JobContext, queue: Queue, calls: Sequence[DeletedCall]) -> None:
    """Store REVOKED for the deleted calls that haven't ended, and have no other message.

    The same goes for the calls that wait for them in a chain or a chord.
    """
    if not calls or not await may_revoke(context, queue.vhost):  # A message can name any call.
        return
    for start in range(0, len(calls), STEP_CALLS):
        try:
            ended = await _end_some(context, queue.vhost, calls[start : start + STEP_CALLS])
            await _end_successors(context, queue.vhost, ended)
        except OperationError as error:  # the messages are deleted, so the request has succeeded
            log.warning(
                "some calls that were deleted from queue %r keep their last state. Revoke them to "
                "end them. Reason: %s",
                queue.name,
                error.text,
            )
            return


async def _end_successors(context: JobContext, vhost: str, ended: Sequence[DeletedCall]) -> None:
    # Without its queue, a chord takes no further parts, and never sends its body.
    chords = dict.fromkeys(group_id for call in ended for group_id in call.chords)
    names = (f"{CHORD_QUEUE_PREFIX}{one}{end}" for one in chords for end in ("", CHORD_BODY_SUFFIX))
    queues = filter(None, (context.catalog.model.queue(vhost, name) for name in names))
    deletions = [
        DeleteQueue(vhost, queue.name, queue.uid)
        for queue in list(queues)
        if await may_use_queue(context, vhost, queue.name, "read")  # A message can name any chord.
    ]
    if deletions:
        await change_catalog_batch(context, deletions)
    waiting = {id_: name for call in ended for id_, name in call.successors.items()}
    calls = [
        DeletedCall(id_, name, is_pending=True, ignores_result=False)
        for id_, name in waiting.items()
    ]
    for start in range(0, len(calls), STEP_CALLS):
        await _end_some(context, vhost, calls[start : start + STEP_CALLS])


async def _end_some(
    context: JobContext, vhost: str, calls: Sequence[DeletedCall]
) -> list[DeletedCall]:
    """Return the calls that have ended now."""
    ids = [call.id for call in calls]
    copies = await _find_copies(context, vhost, ids)
    stored = await read_states(context, vhost, ids)
    ended = []
    for call in calls:
        known = stored.get(call.id)
        is_open = call.is_pending if known is None else known.state not in states.READY_STATES
        if is_open and call.id not in copies:
            ended.append(call)
    names = {call.id: call.name for call in ended if call.id in stored or not call.ignores_result}
    await RevocationStore(context, vhost).report(names)
    return ended


async def _find_copies(context: JobContext, vhost: str, ids: Sequence[str]) -> set[str]:
    for _ in range(SEARCHES_MAX):
        found = await find_calls(context, vhost, ids, "find")
        if found.is_complete:
            return set(found.names)
        await trio.sleep(RETRY_DELAY_S)
    raise OperationError("unavailable", "not all nodes have searched their queues")
