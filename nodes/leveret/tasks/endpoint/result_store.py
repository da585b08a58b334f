"""Reads, watches and deletes stored results. Leveret's and Celery's processes share this code.

A result's key is its task ID, and the broker finds it in the stream's index. Older nodes have no
index, so the stream is scanned instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from leveret.amqp.fields import SHORTSTR_MAX
from leveret.client import PreconditionFailed, Properties, TimedOut
from leveret.client.core.message import BaseMessage
from leveret.task_protocol import clock
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.results import FINISHED_ATTEMPT_HEADER, STATE_HEADER, result_headers
from leveret.task_protocol.states import FAILURE
from leveret.tasks import states

from .operations import CONSUME_STEP, RECEIVE_STEP, Operation
from .result_queue import DELETE_HEADER, RESULT_PREFETCH, StreamReadMarkers

KEY_ARGUMENT: Final = "x-stream-key"
NEWEST_ARGUMENT: Final = "x-stream-newest"
EXPIRY_HEADER: Final = "told-expires"
"""The header with the time at which a result expires, in seconds since 1970. The stream may keep
the result for longer, because another app may have declared it."""
KEYS_PER_CONSUMER_MAX: Final = 1000
"""The broker's limit."""
POLLED_STATES_MAX: Final = 8
"""If a task has more states, a poll skips to the newest."""
READ_TIMEOUT_S: Final = 60.0
"""How long a read waits for its next message."""
LATE_RESULT_TIMEOUT_S: Final = 2.0
"""How long a deletion waits for a result that the worker has sent directly, but not yet stored."""


class LongHistory(Exception):
    """A poll has skipped to a task's newest state, which is the argument unless it is deleted."""


@dataclass
class StoredMessages:
    """The outcome of a read: the messages of each key, oldest first."""

    by_key: dict[str, list[BaseMessage]] = field(default_factory=dict)
    consumers: list[Any] = field(default_factory=list)
    """The consumers that were left running. They receive the later messages of these keys."""
    is_partial: bool = False
    """Whether messages were skipped."""

    def add(self, key: str, message: BaseMessage) -> None:
        """Add a message, or drop the key's earlier messages if it has expired or is a tombstone."""
        expires_at = message.headers.get(EXPIRY_HEADER)
        has_expired = isinstance(expires_at, float) and expires_at < clock.now().timestamp()
        if has_expired or DELETE_HEADER in message.headers:
            self.by_key.pop(key, None)
        elif message.body:
            kept = self.by_key.setdefault(key, [])
            if kept and (attempt := finished_attempt_of(message)) >= 0:
                # An operator may have run a failed call again.
                kept[:] = [
                    one
                    for one in kept
                    if one.headers.get(STATE_HEADER) != FAILURE
                    or finished_attempt_of(one) >= attempt
                ]
            kept.append(message)

    def pass_to(self, take: Callable[[BaseMessage], None]) -> None:
        """Give all messages to `take`, and don't keep them."""
        while self.by_key:
            for message in self.by_key.popitem()[1]:
                take(message)


def finished_attempt_of(message: BaseMessage) -> int:
    """Return the number of the attempt that a state ends, or -1."""
    attempt = message.headers.get(FINISHED_ATTEMPT_HEADER)
    return attempt if isinstance(attempt, int) else -1


def read_stored(
    keys: Sequence[str],
    *,
    has_index: bool,
    newest: bool = False,
    stream: str = RESULT_STREAM,
    cancels: bool = True,
    limit: int | None = None,
) -> Operation[StoredMessages]:
    """Read the messages that the broker has confirmed for these keys.

    has_index: whether the node knows keyed streams. It refuses them until the whole cluster does.
    newest: only the last message of each key is needed.
    cancels: if False, the caller must cancel the result's `consumers`, or close the channel.
    limit: with an index, give up after this many messages.

    Raises:
        NotFound: the stream doesn't exist.
        TimedOut: the broker stopped sending.
    """
    stored, keys = StoredMessages(), list(filter(_is_valid_key, keys))
    for start in range(0, len(keys), KEYS_PER_CONSUMER_MAX):
        chunk = list(keys[start : start + KEYS_PER_CONSUMER_MAX])
        if has_index:
            try:
                deliveries = yield from _look_up(stored, stream, chunk, newest=newest, limit=limit)
            except PreconditionFailed:  # the cluster still has older nodes
                has_index = False
        if not has_index:
            deliveries = yield from _scan(stored, stream, chunk)
        if cancels:
            yield deliveries.cancel, {}
        else:
            stored.consumers.append(deliveries)
    return stored


def poll_stored(keys: Sequence[str], *, has_index: bool) -> Operation[StoredMessages]:
    """Read the states of one task, or only the newest if there are many."""
    stored = yield from read_stored(keys, has_index=has_index, limit=POLLED_STATES_MAX + 1)
    if stored.is_partial:
        stored = yield from read_stored(keys, has_index=has_index, newest=True)
        stored.is_partial = True
        if any(
            _is_final(one) and finished_attempt_of(one) < 0
            for one in stored.by_key.get(keys[0], ())
        ):
            # Somebody may have revoked a finished task, and the first final state counts.
            return (yield from read_stored(keys, has_index=has_index))
    return stored


def _is_valid_key(key: str) -> bool:
    return 0 < len(key.encode(errors="replace")) <= SHORTSTR_MAX


def _look_up(
    stored: StoredMessages, stream: str, keys: list[str], *, newest: bool, limit: int | None = None
) -> Operation[Any]:
    options = {"arguments": {KEY_ARGUMENT: keys, NEWEST_ARGUMENT: newest}}
    deliveries = yield from _consume(stream, {**options, "prefetch": limit or RESULT_PREFETCH})
    count = 0
    while not (message := (yield from _receive(deliveries))).is_end_marker:
        if (count := count + 1) == limit:
            stored.is_partial = True
            break
        stored.add(message.properties.correlation_id or "", message)
    return deliveries


def _scan(stored: StoredMessages, stream: str, keys: list[str]) -> Operation[Any]:
    markers, wanted = StreamReadMarkers(*keys), set(keys)
    yield from _publish_empty(stream, markers.start_properties)
    deliveries: Any = None
    for options in markers.read_attempts():
        if deliveries is not None:
            yield deliveries.cancel, {}
        for key in keys:
            stored.by_key.pop(key, None)
        deliveries = yield from _consume(stream, options)
        yield from _publish_empty(stream, markers.end_properties)
        while not markers.is_end(message := (yield from _receive(deliveries))):
            if (found := message.properties.correlation_id) in wanted:
                stored.add(found, message)
    return deliveries


def _consume(stream: str, options: dict[str, Any]) -> Operation[Any]:
    defaults = {"queue": stream, "prefetch": RESULT_PREFETCH}
    return (yield CONSUME_STEP, defaults | options)


def _receive(deliveries: Any, timeout_s: float = READ_TIMEOUT_S) -> Operation[BaseMessage]:
    message: Any = yield RECEIVE_STEP, {"deliveries": deliveries, "timeout_s": timeout_s}
    if message is None:
        yield deliveries.cancel, {}
        raise TimedOut(f"the broker sent no results for {timeout_s:g} s")
    yield message.ack, {}
    received: BaseMessage = message
    return received


def _publish_empty(stream: str, properties: Properties) -> Operation[None]:
    yield "publish", {"body": b"", "routing_key": stream, "properties": properties}


def watch_states(
    task_ids: Sequence[str],
    take: Callable[[BaseMessage], None],
    on_caught_up: Callable[[], None],
    *,
    has_index: bool,
) -> Operation[None]:
    """Pass the stored and all future states of some tasks to `take`, until this is cancelled."""
    assert len(task_ids) <= KEYS_PER_CONSUMER_MAX
    stored = yield from read_stored(task_ids, has_index=has_index, cancels=False)
    stored.pass_to(take)
    on_caught_up()
    wanted = set(task_ids)
    while stored.consumers:
        message = yield from _receive(stored.consumers[0], inf)
        if message.body and message.properties.correlation_id in wanted:
            take(message)


def start_index(stream: str = RESULT_STREAM) -> Operation[None]:
    """Make the broker index a stream now, so that the first real lookup needn't wait for that."""
    with suppress(PreconditionFailed):  # the cluster still has older nodes
        deliveries = yield from _look_up(StoredMessages(), stream, [stream], newest=True)
        yield deliveries.cancel, {}


def await_earlier_results() -> Operation[None]:
    """Wait until the results that have already reached the broker can be read."""
    yield from _publish_empty(RESULT_STREAM, StreamReadMarkers().start_properties)


def delete_key(key: str, stream: str = RESULT_STREAM) -> Operation[None]:
    """Delete a key's messages. The process that called the task also drops its cached result."""
    if not _is_valid_key(key):
        return
    headers = {**result_headers(key, None), DELETE_HEADER: True}
    yield from _publish_empty(
        stream, Properties(correlation_id=key, delivery_mode=2, headers=headers)
    )


def delete_result(task_id: str, *, has_index: bool, may_be_late: bool) -> Operation[None]:
    """Delete all stored states of a task.

    may_be_late: the worker may have sent the result directly, and not have stored it yet.
    """
    if may_be_late:
        stored = yield from read_stored([task_id], has_index=has_index, cancels=False, newest=True)
        is_stored = any(map(_is_final, stored.by_key.get(task_id, ())))
        for deliveries in stored.consumers:
            options = {"deliveries": deliveries, "timeout_s": LATE_RESULT_TIMEOUT_S}
            while not is_stored and (message := (yield RECEIVE_STEP, options)) is not None:
                yield message.ack, {}
                is_stored = message.properties.correlation_id == task_id and _is_final(message)
            yield deliveries.cancel, {}
    yield from delete_key(task_id)


def _is_final(message: BaseMessage) -> bool:
    if STATE_HEADER not in message.headers:  # from an older worker
        return FINISHED_ATTEMPT_HEADER in message.headers
    return message.headers[STATE_HEADER] in states.READY_STATES
