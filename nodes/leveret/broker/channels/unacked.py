"""A channel's delivered but unacknowledged messages. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from leveret.amqp import errors

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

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

    def take(self, tags: Iterable[tuple[int, bool]], taken: list[UnackedMessage]) -> None:
        """Move the messages that some acks or nacks cover to `taken`.

        tags: for each, the delivery tag and whether it covers all earlier deliveries too.

        Raises:
            AmqpError: 406, there is no such delivery (any more).
        """
        for tag, multiple in tags:
            if multiple and tag == 0:
                taken += self.take_all()
            elif tag not in self:
                raise errors.precondition_failed(f"unknown delivery tag {tag}")
            elif not multiple:
                taken.append(self.pop(tag))
            else:
                first = 0
                while first != tag:
                    first, unacked = self.popitem(last=False)
                    taken.append(unacked)

    def take_all(self) -> Sequence[UnackedMessage]:
        """Remove and return all messages."""
        taken = list(self.values())
        self.clear()
        return taken
