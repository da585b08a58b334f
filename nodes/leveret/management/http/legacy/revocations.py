"""Revokes a task before format 10, while only workers keep track of revocations."""

from __future__ import annotations

from leveret.amqp import Properties
from leveret.extensions.revocations import Revoked
from leveret.management.operations.direct_channel import DirectChannel
from leveret.task_protocol.names import REVOCATION_STREAM, REVOCATION_STREAM_ARGUMENTS


async def revoke_through_stream(channel: DirectChannel, task_id: str) -> Revoked:
    """Append the ID to the stream that workers read. The call stays in its queue."""
    await channel.declare_queue(REVOCATION_STREAM, REVOCATION_STREAM_ARGUMENTS, durable=True)
    await channel.send("", REVOCATION_STREAM, Properties(), task_id.encode())
    return Revoked([""], is_released=True)
