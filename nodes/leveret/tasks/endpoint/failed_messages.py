"""Ends the messages that a worker can't handle, and that aren't calls of tasks."""

from __future__ import annotations

import logging
from traceback import format_exception

from leveret.client import Channel, ClientError, Message, lowlevel
from leveret.client.outcomes import describe_failure, is_dead_lettered, keep_failed

log = logging.getLogger("leveret.tasks.worker")


async def give_up(
    channel: Channel, queue: str, message: Message, handler: str, error: BaseException
) -> None:
    """Dead-letter a message, or else keep it among its queue's failed calls."""
    try:
        has_dead_letter = await is_dead_lettered(channel, queue, message)
        if not has_dead_letter:
            failure = describe_failure(handler, error, "".join(format_exception(error)))
            await keep_failed(
                lowlevel.connection_of(channel), queue, message.body, message.properties, failure
            )
    except (ClientError, TypeError, ValueError) as reason:
        log.warning("could not keep a failed message, so it stays unacknowledged: %s", reason)
    else:
        await (message.ack() if has_dead_letter is False else message.reject())
