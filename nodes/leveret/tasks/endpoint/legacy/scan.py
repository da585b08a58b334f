"""Finds results by scanning their stream, because the nodes of earlier releases have no index."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from leveret.client import Properties
from leveret.client.core.message import BaseMessage
from leveret.task_protocol.ids import new_id, timestamp_of
from leveret.task_protocol.results import FILTER_VALUE_HEADER
from leveret.tasks.endpoint.operations import AnyDeliveries, OperationChannel
from leveret.tasks.endpoint.result_queue import RESULT_PREFETCH, filter_arguments

CLOCK_SKEW_MARGIN_S: Final = 60.0
"""How long before a task's call time a read of the result stream starts, to allow for clock skew.
With more skew, the read is repeated from the start of the stream."""
_END_MARKER_ID: Final = "last"


async def scan(
    channel: OperationChannel,
    stream: str,
    keys: list[str],
    *,
    receive: Callable[[OperationChannel, AnyDeliveries], Awaitable[BaseMessage]],
    add: Callable[[str, BaseMessage], None],
    forget: Callable[[str], None],
) -> AnyDeliveries:
    """Pass the keys' messages to `add`, and return the consumer. Each attempt calls `forget`."""
    markers = StreamReadMarkers(*keys)
    wanted = set(keys)
    await channel.publish(b"", stream, properties=markers.start_properties)
    deliveries = None
    for options in markers.read_attempts():
        if deliveries is not None:
            await channel.cancel(deliveries)
        for key in keys:
            forget(key)
        deliveries = await channel.consume(stream, prefetch=RESULT_PREFETCH, **options)
        await channel.publish(b"", stream, properties=markers.end_properties)
        while not markers.is_end(message := await receive(channel, deliveries)):
            if (found := message.properties.correlation_id) in wanted:
                add(found, message)
    assert deliveries is not None
    return deliveries


class StreamReadMarkers:
    """A start and an end marker that delimit one scan of a stream that has no index.

    The reader publishes the start marker before it subscribes, and the end marker afterwards.

    If a read sees only the end marker, it started too late, because the caller's or the reader's
    clock is ahead of the broker's. The next attempt then reads from the stream's first message.
    """

    def __init__(self, *ids: str) -> None:
        self._ids = ids
        self._filter_value = new_id()
        self._saw_start = False
        self.start_properties = Properties(headers={FILTER_VALUE_HEADER: self._filter_value})
        self.end_properties = Properties(
            headers={FILTER_VALUE_HEADER: self._filter_value}, correlation_id=_END_MARKER_ID
        )

    def read_attempts(self) -> Iterator[dict[str, Any]]:
        """Yield the consume options for each attempt to read the stream.

        The first attempt starts near the tasks' call time. If it misses the start marker, a second
        attempt starts at the beginning of the stream.
        """
        yield _consume_options_since(*self._ids, self._filter_value)
        if not self._saw_start:
            yield {
                "offset": "first",
                "arguments": filter_arguments(*self._ids, self._filter_value),
            }

    def is_end(self, message: BaseMessage) -> bool:
        """Return whether `message` is the end marker. Remember if it is the start marker."""
        if message.headers.get(FILTER_VALUE_HEADER) != self._filter_value:
            return False
        is_last = message.properties.correlation_id == _END_MARKER_ID
        self._saw_start |= not is_last
        return is_last


def _consume_options_since(*ids: str) -> dict[str, Any]:
    """Return the consume options to read the given tasks' states since they were called."""
    times = [timestamp_of(id_) for id_ in ids]
    offset: object = "first"
    known_times = [at for at in times if at is not None]
    if len(known_times) == len(ids):
        offset = datetime.fromtimestamp(min(known_times), UTC) - timedelta(
            seconds=CLOCK_SKEW_MARGIN_S
        )
    return {"offset": offset, "arguments": filter_arguments(*ids)}
