"""How a queue's lead reaches whom it serves: on its own node, and over the links."""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from leveret.broker.queues import protocol
from leveret.broker.queues.messages import AskAgain

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from leveret.actors import Ref
    from leveret.broker.queues.messages import ForLead
    from leveret.broker.queues.seams import Entries, QueueContext

    from .consumer import Consumer, Delivery

    Parcel = tuple[Sequence[int], Sequence[bool], Sequence[bytes | memoryview]]
    """Numbers of deliveries, whether each came before, and the messages."""
    HandOn = Callable[[protocol.Deliver], None]
    """Gives a consumer of this node what is for it."""
    Answer = Callable[[int, protocol.Answer | protocol.ToConsumer], None]
    """Takes the answer to a request of this node."""

DISPATCH_BYTES_MAX: Final = 1 << 20
"""Bodies in one message to another node."""
ASK_AGAIN_S: Final = 0.05
"""How soon the lead looks again whether a congested node takes deliveries."""

_size_of: Final = attrgetter("location.size")


class Outlet:
    """See the module."""

    def __init__(
        self,
        uid: int,
        *,
        context: QueueContext,
        ref: Ref[ForLead],
        hand_on: HandOn,
        answer: Answer,
    ) -> None:
        self._uid = uid
        self._context = context
        self._ref = ref
        self._hand_on = hand_on
        self._answer = answer
        self._is_to_ask_again = False

    def takes(self, node: int) -> bool:
        """Whether a node may be sent deliveries now: not while much is on its way to it already.

        Then the queue's actor is told to ask again.
        """
        if node == self._context.node or not self._context.is_congested(node):
            return True
        if not self._is_to_ask_again:
            self._is_to_ask_again = True
            self._context.after(ASK_AGAIN_S, self._ref, AskAgain())
        return False

    def ask_again(self) -> None:
        """Note that the time to ask again has come; the lead's `flush` follows."""
        self._is_to_ask_again = False

    def deliver(
        self,
        consumer: Consumer,
        deliveries: list[Delivery],
        parcel: Callable[[Sequence[Delivery]], Parcel],
    ) -> None:
        """Hand `deliveries` to the consumer, as `parcel` packs them."""
        node, number = consumer.key
        if node == self._context.node:
            self._hand_on(protocol.Deliver(number, consumer.attachment, *parcel(deliveries)))
            return
        start, totals = 0, list(accumulate(map(_size_of, deliveries), initial=0))
        while start < len(deliveries):
            stop = bisect_left(totals, totals[start] + DISPATCH_BYTES_MAX)
            message = protocol.Deliver(number, consumer.attachment, *parcel(deliveries[start:stop]))
            self._context.send(node, self._uid, message)
            start = stop

    def reply(self, node: int, request: int, answer: protocol.Answer | protocol.ToConsumer) -> None:
        """Answer request `request` of the actor on `node`."""
        if node == self._context.node:
            self._answer(request, answer)
        else:
            self._context.send(node, self._uid, protocol.reply_on_link(request, answer))


def read_records(log: Entries, deliveries: Iterable[Delivery]) -> list[bytes | memoryview]:
    """Return the messages of `deliveries` as they are stored, without copying them."""
    records: list[bytes | memoryview] = []
    last, entry = -1, memoryview(b"")
    for _, (index, offset, size), _ in deliveries:
        if index != last:
            last, entry = index, log.read(index)
        records.append(entry[offset : offset + size])
    return records
