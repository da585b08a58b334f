"""Expires a run on the leader of its history, and frees the ID of a failed run for a new start."""

from __future__ import annotations

import logging
from typing import Final

import trio

from leveret.actors.eager import require_task
from leveret.amqp import errors
from leveret.broker.channels.operations.requests import REQUEST_TIMEOUT_S
from leveret.catalog.commands import DeleteQueue
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.jobs.publishing import publish_records
from leveret.node.operations.catalog_access import change_catalog
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import RETRY_DELAY_S, call_queue_leader, catch_up
from leveret.node.operations.operation import node_operation
from leveret.task_protocol.histories import retention, run_states
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import Expired, Expiry, IdFreed, RenewExpiry, Wakeup

from .history import HistoryMessage, load_history
from .listed_state import listed_run_state
from .run_states import local_run_state

log = logging.getLogger(__name__)

_KEPT_STATES: Final = (run_states.FAILURE, run_states.CANCELLED)
LISTING_WAIT_S: Final = 2.0
LISTING_POLL_S: Final = 0.01


@node_operation("node find_obsolete_wakeups")
async def find_obsolete_wakeups(context: JobContext, uid: int, headers: list[bytes]) -> list[bool]:
    """Return for each of these wake-ups whether its run can never need it."""
    _, history = await _load_current(context, uid)
    wakeups = (HistoryMessage(0, header, b"").to_record() for header in headers)
    return retention.find_obsolete(history, wakeups, context.services.now_ms())


@node_operation("node expire_run")
async def expire_run(context: JobContext, uid: int, header: bytes) -> bool:
    """Act on a due expiry, as a worker would. Return False if a worker has the run."""
    queue, history = await _load_current(context, uid)
    expiry = HistoryMessage(0, header, b"").to_record()
    if not (isinstance(expiry, Expiry) and history.is_about_end(expiry)):
        return True
    if context.directory.unacked_count(uid):
        return False
    second = retention.second_expiry(history)
    delay_ms = second.due_ms - context.services.now_ms()
    has_failed = _has_failed(context, queue, history)
    if has_failed and expiry.rule == retention.UNLESS_FAILED and delay_ms > 0:
        await _send_wakeup(context, queue, second)
        freed = retention.end_notice(IdFreed, history)
        await publish_records(context, queue.vhost, [freed], queue.name)
        return True
    if history.state != run_states.SUCCESS and not history.is_expired:
        # The history decides between a resume and this deletion, however long this node stalls.
        expired = retention.end_notice(Expired, history)
        await publish_records(context, queue.vhost, [expired], queue.name)
        _, history = await _load_current(context, uid)
        if not history.is_expired:
            return True
    await change_catalog(context, DeleteQueue(queue.vhost, queue.name, uid))
    if has_failed and expiry.rule != retention.ALWAYS:
        log.warning("the failed workflow run %s has expired, and was deleted", queue.name)
    return True


@node_operation("node renew_expiry")
async def renew_expiry(context: JobContext, uid: int) -> None:
    """Replace the lost expiry of a run whose history this node leads."""
    queue, history = await _load_current(context, uid)
    if history.start is None or (end := history.end_record) is None:
        return
    if not end.expiry_rule:  # Only a worker knows how long to keep it.
        await _send_wakeup(context, queue, RenewExpiry())
    elif end.expiry_ms:
        expiry = retention.create_expiry(history, end.expiry_rule, end.expiry_ms)
        await _send_wakeup(context, queue, expiry)


async def _send_wakeup(context: JobContext, queue: Queue, wakeup: Wakeup) -> None:
    wakeup.run = queue.name
    wakeups = queue.name.partition("/")[0]
    delay_ms = max(wakeup.due_ms - context.services.now_ms(), 0)
    await publish_records(context, queue.vhost, [wakeup], wakeups, delay_ms=delay_ms)


def _has_failed(context: JobContext, queue: Queue, history: History) -> bool:
    model = context.catalog.model
    if parent := model.queue(queue.vhost, retention.cancelling_parent(history) or ""):
        return listed_run_state(model, parent) == run_states.FAILURE
    return history.state == run_states.FAILURE


async def is_replaceable_run(context: JobContext, queue: Queue, replacing_id: object) -> bool:
    """Return whether a new start replaces a run, because the run has given up its ID.

    replacing_id: the ID of a start that replaces any run that has ended, or None.

    Raises:
        AmqpError: 404 if its history stays without a leader.
    """
    if not replacing_id and listed_run_state(context.catalog.model, queue) not in _KEPT_STATES:
        return False
    await require_task()
    with trio.move_on_after(REQUEST_TIMEOUT_S):
        while context.catalog.model.queue_by_uid(queue.uid) is not None:
            try:
                if replacing_id:
                    return await _has_ended_before(context, queue, replacing_id)
                return await call_queue_leader(context, queue, is_run_id_free)
            except OperationError:
                await trio.sleep(RETRY_DELAY_S)
        return True  # another start was faster
    raise errors.not_found(f"queue '{queue.name}' in vhost '{queue.vhost}' has no leader")


async def _has_ended_before(context: JobContext, queue: Queue, start_id: object) -> bool:
    """Return whether a run has ended, and isn't the run of a start that is being resent."""
    found = await call_queue_leader(context, queue, local_run_state, end_offset=0, end_bytes=0)
    if found.state not in run_states.ENDED_STATES or found.start_id == start_id:
        return False
    # Its worker is about to list it by its name, which would list the new run as ended.
    with trio.move_on_after(LISTING_WAIT_S):
        while listed_run_state(context.catalog.model, queue) != found.state:
            if context.catalog.model.queue_by_uid(queue.uid) is None:
                break
            await trio.sleep(LISTING_POLL_S)
    return True


@node_operation("node is_run_id_free")
async def is_run_id_free(context: JobContext, uid: int) -> bool:
    """Return whether a run whose history this node leads has given up its ID."""
    _, history = await _load_current(context, uid)
    return history.is_id_free


async def _load_current(context: JobContext, uid: int) -> tuple[Queue, History]:
    """Read a history with all its confirmed records, even if this node was just deposed."""
    if (queue := context.catalog.model.queue_by_uid(uid)) is None:
        raise OperationError("unavailable", "this node does not know the run")
    if queue.shard:
        await catch_up(context, queue.shard)
    return queue, await load_history(context, queue)
