"""Repeats the check of a unique key through an election."""

from __future__ import annotations

from typing import Final

import trio

from leveret.amqp import errors
from leveret.broker.channels.operations.requests import REQUEST_TIMEOUT_S
from leveret.extensions import waiting_calls
from leveret.management.operations.context import NodeContext
from leveret.management.operations.errors import OperationError
from leveret.management.operations.queues.leaders import LeaderTooOld

from .keys import check_key

RETRY_DELAY_S: Final = 0.1


async def serve_waiting_calls(
    context: NodeContext, vhost: str, request: waiting_calls.CheckKey
) -> waiting_calls.CheckedKey:
    """Answer a client.

    Raises:
        AmqpError: 406 if a queue's leader lacks the request, 404 if it gives no answer.
    """
    reason = "a majority of the nodes is down or not reachable"
    with trio.move_on_after(REQUEST_TIMEOUT_S):
        while True:
            try:
                return await check_key(context, vhost, request)
            except LeaderTooOld as error:
                raise errors.precondition_failed(error.text) from None
            except OperationError as error:
                reason = error.text
            await trio.sleep(RETRY_DELAY_S)
    raise errors.not_found(f"cannot tell which calls are waiting: {reason}")
