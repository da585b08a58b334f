"""Builds the messages that carry workflow records."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from functools import lru_cache
from typing import Final

from leveret.amqp.fields import Value
from leveret.amqp.system_queues import system_mark
from leveret.client.type_tags import TYPES_HEADER
from leveret.task_protocol import clock
from leveret.task_protocol.histories import names, places, wire
from leveret.task_protocol.histories.keys import revoked_record_id
from leveret.task_protocol.histories.records import (
    AttemptFailed,
    Record,
    Start,
    StepDone,
    StepFailed,
    StepRecord,
)
from leveret.task_protocol.labels import LABELS_ARGUMENT
from leveret.tasks import states
from leveret.tasks.protocol import serialization
from leveret.tasks.protocol.batch import OutgoingMessage
from leveret.tasks.protocol.routing import Queue
from leveret.tasks.sending.message_groups import ordered_headers

_QUEUE_ARGUMENTS: Final = {"x-queue-type": "classic"}
"""The arguments of history and wake-up queues, which must be classic queues regardless of the
vhost's default type."""
_HISTORY_ARGUMENTS: Final = _QUEUE_ARGUMENTS | system_mark("history")


def now_ms() -> int:
    """Return the current time in milliseconds since 1970."""
    return int(clock.now().timestamp() * 1000)


@lru_cache(maxsize=1024)
def wakeup_queue(workflow: str) -> Queue:
    """Return the queue of wake-up messages, which tell workers to continue a workflow's runs."""
    return Queue(
        names.wakeup_queue_name(workflow),
        queue_arguments=_QUEUE_ARGUMENTS | system_mark("timers"),
    )


def set_record_value[R: Record](record: R, value: object, serializer: str) -> R:
    """Put a value into the body of a record.

    Raises:
        TypeError, ValueError: the serializer can't write the value.
    """
    encoded = serialization.encode(value, serializer)
    record.content_type, _, record.body = encoded
    record.types = serialization.type_headers(value, encoded).get(TYPES_HEADER, "")
    return record


def history_message(record: Record, run: str) -> OutgoingMessage:
    """Return a message that appends a record to a run's history without waking the run."""
    return OutgoingMessage("", run, wire.encode(record, now_ms()), record.body)


def history_and_wakeup_message(record: Record, run: str, **headers: Value) -> OutgoingMessage:
    """Return a message that appends a record to a run's history and also wakes the run.

    The message for a start also declares the history queue.
    """
    queue = wakeup_queue(names.split_history_queue_name(run)[0])
    properties = wire.encode(record, now_ms(), run=run, CC=[queue.name], **headers)
    declare = _history_arguments(record) if isinstance(record, Start) else None
    return OutgoingMessage("", run, properties, record.body, queue, declare)


def _history_arguments(start: Start) -> Mapping[str, object]:
    """With these in the catalog, any node finds and schedules a run without reading a history."""
    if not (start.labels or start.fair_group or start.limits):
        return _HISTORY_ARGUMENTS
    own = {
        LABELS_ARGUMENT: start.labels,
        places.GROUP_ARGUMENT: start.fair_group,
        places.LIMITS_ARGUMENT: start.limits,
    }
    return {**_HISTORY_ARGUMENTS, **{name: value for name, value in own.items() if value}}


def wakeup_message(record: Record, run: str, after_ms: int = 0) -> OutgoingMessage:
    """Return a message that wakes a run after `after_ms`, without adding to its history."""
    queue = wakeup_queue(names.split_history_queue_name(run)[0])
    headers: dict[str, Value] = {"x-delay": after_ms} if after_ms > 0 else {}
    if isinstance(record, Start) and record.ordered_group:  # a postponed start keeps its place
        headers |= ordered_headers(record.ordered_group, is_retry=True)
    properties = wire.encode(record, now_ms(), run=run, **headers)
    return OutgoingMessage("", queue.name, properties, record.body, queue)


def requeue_message(start: Start, run: str) -> OutgoingMessage:
    """Return the wake-up with which a run goes to the end of the line for its ordered key."""
    queue = wakeup_queue(names.split_history_queue_name(run)[0])
    wakeup = copy(start)
    wakeup.has_begun = True
    properties = wire.encode(wakeup, now_ms(), run=run, **ordered_headers(start.ordered_group))
    return OutgoingMessage("", queue.name, properties, start.body, queue)


def convert_result_for_destination(
    result: OutgoingMessage, key: str, state: str, revocation_id: str = ""
) -> list[OutgoingMessage]:
    """Return the messages to publish for a task's result.

    A result for a workflow run is converted to a history record, or dropped if it only reports
    progress. Any other result is returned unchanged.

    revocation_id: that of a task. A child run has none.
    """
    run = result.routing_key
    if not names.is_history_queue(run):
        return [result]
    record: StepRecord
    if state == states.SUCCESS:
        record = StepDone(key)
    elif state == states.REVOKED and revocation_id:
        record = StepFailed(revoked_record_id(revocation_id), is_cancelled=True)
    elif state in states.PROPAGATE_STATES:
        record = StepFailed(key, is_cancelled=state == states.REVOKED)
    elif state == states.RETRY:
        record = AttemptFailed()
    else:
        return []  # progress would only fill the history
    record.request_id = key
    record.content_type = result.properties.content_type
    record.body = result.body
    record.types = str((result.properties.headers or {}).get(TYPES_HEADER, ""))
    if state == states.RETRY:
        return [history_message(record, run)]
    return [history_and_wakeup_message(record, run)]
