"""Acknowledgements that the broker confirms, for consumers that must never repeat their work.

AMQP has no answer to basic.ack, so the client declares a pseudo-queue instead, as for direct
reply-to. The argument `x-delivery-tags` lists the deliveries. The queue name in the answer has one
digit for each: 1 if this acknowledgement has removed the message, 0 if it has not.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import tell
from leveret.amqp import errors, spec
from leveret.broker.channels.unacked import NOWHERE
from leveret.broker.queues.messages import ConfirmedSettle

if TYPE_CHECKING:
    from collections.abc import Collection

    from leveret.amqp.method import Method
    from leveret.broker.channels.state import ChannelState

ACK_QUEUE: Final = "amq.leveret.ack"
TAGS: Final = "x-delivery-tags"
TAGS_MAX: Final = 255
"""The length of a queue's name."""


async def confirm_acks(channel: ChannelState, method: spec.QueueDeclare) -> Method | None:
    """Acknowledge deliveries, and answer when their queues have stored that."""
    tags, directory = _tags_of(method), channel.services.directory
    if channel.transaction.is_selected:
        raise errors.precondition_failed(f"'{ACK_QUEUE}' cannot be used in a transaction")
    if not directory.takes_confirmed_acks:
        await trio.sleep_forever()  # the connection is about to close, which returns the messages
    if channel.is_closed:
        return None
    taken = channel.settling.take_confirmed(tags)
    removed: dict[int, Collection[int]] = {NOWHERE: ()}
    by_queue: dict[int, list[int]] = {}
    for unacked in taken:
        if unacked.consumer.stream is None and unacked.uid != NOWHERE:
            by_queue.setdefault(unacked.uid, []).append(unacked.sequence)
    answered = trio.Event()

    def done(uid: int, sequences: Collection[int]) -> None:
        removed[uid] = sequences
        if len(removed) > len(by_queue):
            answered.set()

    for uid, sequences in by_queue.items():
        ref = directory.queue(uid)
        if ref is None or not tell(ref, ConfirmedSettle(sequences, partial(done, uid))):
            done(uid, sequences)  # the queue is deleted
    channel.settling.settle_now()
    directory.confirmed_acks += 1
    try:
        if by_queue:
            await answered.wait()
    finally:
        directory.confirmed_acks -= 1
    left = {(uid, sequence) for uid, sequences in removed.items() for sequence in sequences}
    digits = ""
    for unacked in taken:
        key = unacked.uid, unacked.sequence
        digits += "1" if unacked.consumer.stream is not None or key in left else "0"
        left.discard(key)  # one channel may have got a message twice
    return spec.QueueDeclareOk(queue=digits, message_count=0, consumer_count=0)


def _tags_of(method: spec.QueueDeclare) -> list[int]:
    listed = method.arguments.get(TAGS)
    if isinstance(listed, list):
        tags = [int(tag) for tag in listed if isinstance(tag, int)]
        if len(set(tags)) == len(listed) <= TAGS_MAX:
            return tags
    raise errors.precondition_failed(
        f"invalid arg '{TAGS}' for queue '{ACK_QUEUE}': expected an array of up to {TAGS_MAX} "
        "different delivery tags"
    )
