"""Passes on the calls of tasks that this worker lacks, as it may during a rolling deployment."""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Final

from leveret.client import ChannelClosed, ClientError
from leveret.task_protocol import clock
from leveret.tasks.calls.message_groups import retry_headers
from leveret.tasks.protocol.message import UNKNOWN_SINCE_HEADER

from .delays import postpone
from .held_messages import HeldMessages, RequeueMessage

if TYPE_CHECKING:
    from leveret.client import Message
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.protocol.message import Request

DELAY_MIN_S: Final = 1.0
DELAY_MAX_S: Final = 15.0


async def pass_on(
    transport: AsyncTransport,
    held_messages: HeldMessages,
    request: Request,
    delivery: Message,
    timeout_s: float,
) -> bool:
    """Return a call to its queue after a delay. Return False if the call must fail instead.

    Raises:
        RequeueMessage: the worker is shutting down, or the broker can't take the call now.
    """
    now = clock.now()
    since_ms = delivery.headers.get(UNKNOWN_SINCE_HEADER)
    if not isinstance(since_ms, int):
        since_ms = int(max(now, request.eta or now).timestamp() * 1000)
    waited_s = now.timestamp() - since_ms / 1000
    if not timeout_s or waited_s >= timeout_s:
        return False
    delay_s = min(max(abs(waited_s) / 2, DELAY_MIN_S), DELAY_MAX_S)
    headers = {UNKNOWN_SINCE_HEADER: since_ms, **retry_headers(request)}
    if await postpone(transport, request, delivery, max(delay_s, -waited_s), headers):
        return True
    await held_messages.hold_for(delay_s)
    if delivery.is_stale:
        raise RequeueMessage
    # Publish a copy, because requeuing would use up the queue's delivery limit.
    properties, queue = copy(delivery.properties), request.delivery_info["queue"]
    properties.headers, properties.user_id = {**delivery.headers, **headers}, None
    try:
        async with transport.connection.channel() as channel:
            await channel.publish(delivery.body, queue, properties=properties, mandatory=True)
    except ChannelClosed:  # this user may not publish
        return False
    except ClientError as error:
        raise RequeueMessage from error
    await delivery.ack()
    return True
