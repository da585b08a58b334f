"""Finds results by scanning their stream, because the nodes of earlier releases have no index."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Final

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
    """Pass the keys' messages to `add`, and return the consumer. Each attempt calls `forget`.

    The reader publishes a start marker before it subscribes, and an end marker afterwards. If it
    sees only the end marker, it started too late, because the caller's or the reader's clock is
    ahead of the broker's. It then reads again, from the stream's first message.
    """
    marker = new_id()
    start = Properties(headers={FILTER_VALUE_HEADER: marker})
    end = Properties(headers={FILTER_VALUE_HEADER: marker}, correlation_id=_END_MARKER_ID)
    arguments = filter_arguments(*keys, marker)
    wanted = set(keys)

    async def read_from(offset: str | datetime) -> tuple[AnyDeliveries, bool]:
        for key in keys:
            forget(key)
        deliveries = await channel.consume(
            stream, prefetch=RESULT_PREFETCH, offset=offset, arguments=arguments
        )
        await channel.publish(b"", stream, properties=end)
        saw_start = False
        while True:
            message = await receive(channel, deliveries)
            key = message.properties.correlation_id or ""
            if message.headers.get(FILTER_VALUE_HEADER) == marker:
                if key == _END_MARKER_ID:
                    return deliveries, saw_start
                saw_start = True
            elif key in wanted:
                add(key, message)

    await channel.publish(b"", stream, properties=start)
    deliveries, saw_start = await read_from(_offset_of_calls(*keys, marker))
    if not saw_start:
        await channel.cancel(deliveries)
        deliveries, _ = await read_from("first")
    return deliveries


def _offset_of_calls(*ids: str) -> str | datetime:
    """Return an offset from before these tasks were called."""
    times = [at for id_ in ids if (at := timestamp_of(id_)) is not None]
    if len(times) < len(ids):
        return "first"
    return datetime.fromtimestamp(min(times), UTC) - timedelta(seconds=CLOCK_SKEW_MARGIN_S)
