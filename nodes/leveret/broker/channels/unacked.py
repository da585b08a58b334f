"""A channel's delivered but unacknowledged messages. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from leveret.amqp import errors

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.queues.messages import LocalConsumer


REVOKED_UID: Final = 0
"""The placeholder queue uid of a message that was taken back after a consumer timeout."""


class UnackedMessage:
    """A delivered message that the client has not settled."""

    __slots__ = ("consumer", "sequence", "uid")

    def __init__(self, uid: int, sequence: int, consumer: LocalConsumer) -> None:
        self.uid = uid
        self.sequence = sequence
        self.consumer = consumer

    @property
    def counts_toward_limit(self) -> bool:
        """Whether the channel's prefetch limit applies. basic.get and streams are exempt."""
        return self.consumer.tag is not None and self.consumer.stream is None


class UnackedMessages(OrderedDict[int, UnackedMessage]):
    """Unacknowledged messages by delivery tag, in ascending order."""

    def take(self, tag: int, *, multiple: bool) -> Sequence[UnackedMessage]:
        """Remove and return the messages that an ack or nack of `tag` covers.

        Raises:
            AmqpError: 406, there is no such delivery (any more).
        """
        if not multiple:
            unacked = self.pop(tag, None)
            if unacked is None:
                raise errors.precondition_failed(f"unknown delivery tag {tag}")
            return (unacked,)
        if tag == 0:
            return self.take_all()
        if tag not in self:
            raise errors.precondition_failed(f"unknown delivery tag {tag}")
        taken = []
        while True:
            first, unacked = self.popitem(last=False)
            taken.append(unacked)
            if first == tag:
                return taken

    def take_all(self) -> Sequence[UnackedMessage]:
        """Remove and return all messages."""
        taken = list(self.values())
        self.clear()
        return taken
