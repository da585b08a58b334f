"""Deletes the output and the log of the failed calls that an operator discards."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from leveret.amqp import Properties
from leveret.amqp.fields import Table
from leveret.broker.queue_traits import traits_of
from leveret.broker.stream_keys import DELETE_HEADER
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.jobs.index.call_index import DeletedCall
from leveret.jobs.publishing import publish_messages
from leveret.jobs.revocations.deleted_calls import STEP_CALLS
from leveret.jobs.revocations.store import read_newest
from leveret.node.operations.errors import OperationError
from leveret.node.operations.permissions import may_revoke
from leveret.task_protocol.entries import record_key
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.result_reader import Report
from leveret.task_protocol.results import FILTER_VALUE_HEADER

log = logging.getLogger("leveret.management")


async def delete_records(context: JobContext, queue: Queue, calls: Sequence[DeletedCall]) -> None:
    """Delete the records of deleted calls, if these had failed. Their results stay."""
    if not traits_of(queue).keeps_failures_of:
        return
    if not calls or not await may_revoke(context, queue.vhost):  # A message can name any call.
        return
    try:
        for start in range(0, len(calls), STEP_CALLS):
            await _delete_some(context, queue.vhost, calls[start : start + STEP_CALLS])
    except OperationError as error:  # the messages are deleted, so the request has succeeded
        log.warning(
            "the output and the log of some discarded calls stay until their results expire. "
            "Reason: %s",
            error.text,
        )


async def _delete_some(context: JobContext, vhost: str, calls: Sequence[DeletedCall]) -> None:
    numbers = {record_key(call.id): call.number for call in calls}
    tombstones = []
    for key, newest in (await read_newest(context, vhost, RESULT_STREAM, numbers)).items():
        stored = newest.headers or {}
        is_of_later_call = Report.from_headers(stored).call_number > numbers[key]
        if DELETE_HEADER not in stored and not is_of_later_call:
            headers: Table = {FILTER_VALUE_HEADER: key, DELETE_HEADER: True}
            tombstone = Properties(correlation_id=key, delivery_mode=2, headers=headers)
            tombstones.append((tombstone, b""))
    if tombstones:
        await publish_messages(context, vhost, tombstones, RESULT_STREAM)
