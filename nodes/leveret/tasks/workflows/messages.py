"""Records as the messages that an app publishes."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from leveret.histories import records
from leveret.histories.records import Record
from leveret.tasks import clock, content, states
from leveret.tasks.endpoint.batch import Outgoing
from leveret.tasks.routing import Queue

_ARGUMENTS: Final = {"x-queue-type": "classic"}
"""Of histories and queues of wake-ups. The default type of the virtual host won't do."""
_OUTCOMES: Final = {
    states.SUCCESS: records.DONE,
    states.RETRY: records.TRIED,
    **dict.fromkeys(states.PROPAGATE_STATES, records.FAILED),
}


def now_ms() -> int:
    """Return the milliseconds since 1970."""
    return int(clock.now().timestamp() * 1000)


@lru_cache(maxsize=1024)
def wakeups_of(workflow: str) -> Queue:
    """Return the queue that wakes the runs of a workflow."""
    return Queue(records.wakeups(workflow), queue_arguments=_ARGUMENTS)


def with_value(record: Record, value: object, serializer: str) -> Record:
    """Put a value into the body of a record.

    Raises:
        TypeError, ValueError: the serializer can't write the value.
    """
    record.content_type, _, record.body = content.encode(value, serializer)
    return record


def to_history(record: Record, run: str) -> Outgoing:
    """Return the message that stores a record, and wakes nobody."""
    return Outgoing("", run, record.properties(now_ms()), record.body)


def to_run(record: Record, run: str) -> Outgoing:
    """Return the message that stores a record, and wakes its run. A start creates the history."""
    queue = wakeups_of(records.split(run)[0])
    properties = record.properties(now_ms(), run=run, CC=[queue.name])
    declare = _ARGUMENTS if record.kind == records.START else None
    return Outgoing("", run, properties, record.body, queue, declare)


def to_workers(record: Record, run: str, after_ms: int = 0) -> Outgoing:
    """Return the message that only wakes a run, now or later."""
    queue = wakeups_of(records.split(run)[0])
    delay = {"x-delay": after_ms} if after_ms > 0 else {}
    properties = record.properties(now_ms(), run=run, **delay)
    return Outgoing("", queue.name, properties, record.body, queue)


def routed(result: Outgoing, key: str, state: str) -> list[Outgoing]:
    """Return the messages for a result: itself, or a record if a run has asked for it."""
    run = result.routing_key
    if not records.is_history(run):
        return [result]
    kind = _OUTCOMES.get(state)
    if kind is None:
        return []  # progress would only fill the history
    record = Record(
        kind, request=key, content_type=result.properties.content_type, body=result.body
    )
    if kind == records.TRIED:
        return [to_history(record, run)]
    record.id = key
    return [to_run(record, run)]
