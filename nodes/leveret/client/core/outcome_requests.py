"""Sends the requests of `leveret.task_protocol.outcomes`, and tracks what they settle."""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.amqp import spec
from leveret.task_protocol.outcomes import OUTCOME_QUEUE, Answer, OutcomeRequest

from .pending_calls import MethodCall

if TYPE_CHECKING:
    from .channel import ChannelCore
    from .message import BaseMessage


def send(channel: ChannelCore, message: BaseMessage, request: OutcomeRequest) -> MethodCall:
    """Send a request that the broker may decline. If it can't be sent, the reply is None."""
    method = spec.QueueDeclare(queue=OUTCOME_QUEUE, passive=True, arguments=request.to_arguments())
    epoch = message._epoch
    if epoch is None or not _can_send(message, method):
        unsent = MethodCall(method, spec.QueueDeclareOk)
        unsent.succeed(None)
        return unsent
    assert message._settlements is channel.settlements, "another channel has delivered it"

    def on_reply(call: MethodCall) -> None:
        if answer_to(call) == Answer.SETTLED:
            # Only now, or an ack with `multiple` could cover a message that is declined.
            epoch.mark_settled(message.delivery_tag)
        else:
            message._epoch = epoch

    call = channel.call(method, spec.QueueDeclareOk, is_repeatable=False)
    call.on_done, message._epoch = on_reply, None
    return call


def answer_to(call: MethodCall) -> Answer:
    """Return the answer to a completed call of `send`."""
    if call.error is None and isinstance(reply := call.result(), spec.QueueDeclareOk):
        return Answer(reply.message_count)
    return Answer.DECLINED


def send_or_ack(message: BaseMessage, request: OutcomeRequest) -> bool:
    """Send a request that needs no answer, or else an ack. Return False if the delivery is lost."""
    arguments, wire = request.to_arguments(), message._settlements.wire
    method = spec.QueueDeclare(queue=OUTCOME_QUEUE, passive=True, nowait=True, arguments=arguments)
    with wire.lock, wire.guard:
        epoch = message._epoch
        if epoch is None or not _can_send(message, method):
            return message._ack()
        message._epoch = None
        wire.write(message.channel, method)
        epoch.mark_settled(message.delivery_tag)
        return True


def send_after_ack(message: BaseMessage, request: OutcomeRequest) -> None:
    """Send a request about an acknowledged message, if its channel is open. It needs no answer."""
    arguments, wire = request.to_arguments(), message._settlements.wire
    method = spec.QueueDeclare(queue=OUTCOME_QUEUE, passive=True, nowait=True, arguments=arguments)
    with wire.lock, wire.guard:
        is_open = not message._settlements.epoch.has_ended
        if is_open and wire.capabilities.outcomes and len(method.encode()) <= wire.payload_max:
            wire.write(message.channel, method)


def _can_send(message: BaseMessage, method: spec.QueueDeclare) -> bool:
    settlements = message._settlements
    return (
        settlements.wire.capabilities.outcomes
        and not (message.is_stale or settlements.epoch.is_settled(message.delivery_tag))
        and len(method.encode()) <= settlements.wire.payload_max
    )
