"""Revokes a task before format 10, while only workers keep track of revocations."""

from __future__ import annotations

from leveret.amqp import Properties
from leveret.extensions.revocations import Revoke, Revoked
from leveret.management.operations.context import NodeContext
from leveret.management.operations.direct_channel import DirectChannel
from leveret.task_protocol.names import (
    RESULT_STREAM,
    REVOCATION_STREAM,
    REVOCATION_STREAM_ARGUMENTS,
)
from leveret.task_protocol.results import revoked_message
from leveret.task_protocol.revocations import SIGNAL_HEADER


async def revoke_through_stream(
    context: NodeContext, channel: DirectChannel, vhost: str, request: Revoke
) -> Revoked:
    """Append the ID to the stream that workers read, and store REVOKED without waiting for them."""
    (task_id,) = request.ids
    await channel.declare_queue(REVOCATION_STREAM, REVOCATION_STREAM_ARGUMENTS, durable=True)
    properties = Properties(headers={SIGNAL_HEADER: request.signal} if request.signal else None)
    await channel.send("", REVOCATION_STREAM, properties, task_id.encode())
    if context.catalog.model.queue(vhost, RESULT_STREAM) is not None:
        await channel.send("", RESULT_STREAM, *revoked_message(task_id))
    return Revoked([""], is_released=True)
