"""A channel's record of one consumer."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from leveret.broker.queues.messages import Deliver, LocalConsumer

    from .interfaces import DeliveryEncoder
    from .positions import PositionHeader


class ConsumerEntry:
    """A channel's record of a consumer.

    Messages fetched with basic.get are held by a pseudo-consumer, which has such a record too.
    """

    __slots__ = (
        "auto_ack",
        "buffered",
        "consumer",
        "encoder",
        "is_ready",
        "own_prefetch",
        "position_header",
        "uid",
    )

    def __init__(
        self,
        uid: int,
        consumer: LocalConsumer,
        encoder: DeliveryEncoder | None,
        own_prefetch: int,
        *,
        auto_ack: bool = False,
    ) -> None:
        self.uid = uid
        self.consumer = consumer
        self.own_prefetch = own_prefetch
        """The consumer's own prefetch limit, ignoring the channel-wide limit."""
        self.auto_ack = auto_ack
        """Whether deliveries are acknowledged automatically.

        If `consumer.no_ack` is set, the queue's leader acknowledges them. Otherwise the channel
        does, so that it can still requeue messages that it hasn't written yet."""
        self.encoder = encoder
        self.position_header: PositionHeader | None = None
        """The header in which the consumer wants each message's position, if it does."""
        self.is_ready = False
        """Whether consume-ok has been written."""
        self.buffered: list[Deliver] = []
        """Deliveries that arrived before consume-ok was written, or that wait for their labels."""
