"""What methods mean that name the pseudo-queue of direct reply-to, or a requester's name.

They ask no catalog and check no permission: who has the name was asked.  All other methods find
no such queue.  Codes and texts are RabbitMQ's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from leveret.amqp import errors, spec
from leveret.broker.channels.operations.asking import WITHIN_S
from leveret.broker.channels.operations.naming import make_consumer_tag, no_queue
from leveret.broker.replies import REPLY_QUEUE

if TYPE_CHECKING:
    from leveret.amqp.method import Method
    from leveret.broker.channels.state import ChannelState


async def consume(channel: ChannelState, method: spec.BasicConsume) -> Method | None:
    """Add the channel's consumer of replies. The caller must write the result at once."""
    tag = method.consumer_tag
    if tag in channel.consumers:
        raise errors.not_allowed(f"attempt to reuse consumer tag '{tag}'")
    if not method.no_ack:
        raise errors.precondition_failed("reply consumer cannot acknowledge")
    consuming = channel.consuming
    if consuming.replies is not None:
        raise errors.precondition_failed("reply consumer already set")
    await channel.publishing.all_answered()
    if channel.is_closed:
        return None
    consumer = channel.services.directory.replies.add(
        channel.connection.ref,
        channel.number,
        tag=tag or make_consumer_tag(channel),
        vhost=channel.vhost,
        secret=channel.services.random_bytes(16),
    )
    consuming.consume_replies(consumer)
    return spec.BasicConsumeOk(consumer_tag=consumer.tag)


async def declare(channel: ChannelState, method: spec.QueueDeclare) -> Method:
    """Answer as for a queue that is there and has its one consumer; nothing is ever declared."""
    name = method.queue
    if name != REPLY_QUEUE and not await _is_there(channel, name):
        raise no_queue(channel, name)
    channel.last_queue = name
    return spec.QueueDeclareOk(queue=name, message_count=0, consumer_count=1)


async def _is_there(channel: ChannelState, name: str) -> bool:
    """Say whether `name` leads to a requester, on whatever node."""
    answers: list[bool] = []
    answered = trio.Event()

    def done(is_there: bool) -> None:  # noqa: FBT001 - the answer itself
        answers.append(is_there)
        answered.set()

    channel.services.directory.replies.look_up(channel.vhost, name, done)
    with trio.move_on_after(WITHIN_S):
        await answered.wait()
    return answers == [True]
