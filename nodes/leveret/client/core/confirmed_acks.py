"""Acknowledgements that the broker answers; see `Channel.ack_confirmed`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from leveret.amqp import spec

if TYPE_CHECKING:
    from .asked import Call
    from .channel import ChannelCore
    from .message import BaseMessage

ACK_QUEUE: Final = "amq.leveret.ack"
TAGS_MAX: Final = 255


def send(channel: ChannelCore, messages: Sequence[BaseMessage], *, is_supported: bool) -> Call:
    """Acknowledge up to `TAGS_MAX` open deliveries of the channel's present life."""
    if not is_supported:
        for message in messages:
            message._ack()
        # This changes nothing, but its answer shows that the broker has read the acknowledgements.
        return channel.ask(spec.ChannelFlow(active=True), spec.ChannelFlowOk, is_repeatable=False)
    life, tags = channel.settlements.life, [message.delivery_tag for message in messages]
    method = spec.QueueDeclare(
        queue=ACK_QUEUE, passive=True, arguments={"x-delivery-tags": list(tags)}
    )
    call = channel.ask(method, spec.QueueDeclareOk, is_repeatable=False)
    for message in messages:
        message._life = None

    def answered(_: Call) -> None:
        # Not earlier: the request may be held back, and a `multiple` ack must not overtake it.
        for tag in tags:
            life.skip(tag)

    call.done = answered
    return call


def outcomes(answer: object, count: int) -> list[bool]:
    """Return for each of `count` messages whether this acknowledgement has removed it."""
    if isinstance(answer, spec.QueueDeclareOk):
        return [digit == "1" for digit in answer.queue]
    return [True] * count
