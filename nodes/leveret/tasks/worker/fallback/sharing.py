"""Finds out whether older workers consume a queue. They know of running tasks only by leases."""

from __future__ import annotations

from leveret.client import lowlevel
from leveret.extensions.resumption import CheckedShared, CheckShared
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.worker.batched_lookup import lookup_channel


async def check_shared(transport: AsyncTransport, queues: set[str]) -> dict[str, bool]:
    """Return for each queue whether it has, or has recently had, a consumer that can't resume."""
    with lookup_channel(transport) as channel:
        return {
            queue: (await lowlevel.request(channel, CheckShared(queue), CheckedShared)).is_shared
            for queue in sorted(queues)
        }
