"""Consumer acknowledgements that the broker confirms, for `Channel.ack_confirmed`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from leveret.amqp import spec

if TYPE_CHECKING:
    from .channel import ChannelCore
    from .message import BaseMessage
    from .pending_calls import MethodCall

ACK_QUEUE: Final = "amq.leveret.ack"
TAGS_PER_REQUEST_MAX: Final = 255


def send_acks(
    channel: ChannelCore, messages: Sequence[BaseMessage], *, is_supported: bool
) -> MethodCall:
    """Acknowledge `messages`, and return a call that completes when the broker confirms.

    Pass at most `TAGS_PER_REQUEST_MAX` unsettled messages, all delivered since the channel last
    opened.
    """
    if not is_supported:
        for message in messages:
            message._ack()
        # channel.flow has no effect, but its reply shows that the broker has read the
        # acknowledgements.
        return channel.call(spec.ChannelFlow(active=True), spec.ChannelFlowOk, is_repeatable=False)
    epoch, tags = channel.settlements.epoch, [message.delivery_tag for message in messages]
    method = spec.QueueDeclare(
        queue=ACK_QUEUE, passive=True, arguments={"x-delivery-tags": list(tags)}
    )
    call = channel.call(method, spec.QueueDeclareOk, is_repeatable=False)
    for message in messages:
        message._epoch = None

    def on_reply(_: MethodCall) -> None:
        # Mark the tags as settled only now. The request may have been deferred, and an ack with
        # `multiple` must not overtake it.
        for tag in tags:
            epoch.mark_settled(tag)

    call.on_done = on_reply
    return call


def parse_reply(reply: object, count: int) -> list[bool]:
    """Return, for each of `count` messages, whether the acknowledgement took effect."""
    if isinstance(reply, spec.QueueDeclareOk):
        return [digit == "1" for digit in reply.queue]
    return [True] * count
