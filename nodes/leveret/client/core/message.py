"""The base class of delivered messages. The parser creates them directly, to save a copy."""

from __future__ import annotations

from typing import Final

from leveret.amqp import Delivery, Properties
from leveret.amqp.fields import Table
from leveret.client.errors import AlreadySettled

from .settlements import DeliveryEpoch, Release, Settlements

STREAM_OFFSET: Final = "x-stream-offset"
"""The consumer argument that says where to start in a stream.

Each delivery has its own offset in a header of the same name."""


class BaseMessage(Delivery):
    """A delivered message, with its body, properties and origin.

    `body` has the bytes. `delivery_tag` numbers the deliveries of a channel. `redelivered` is true
    if the message may have been delivered before.
    """

    __slots__ = ("_epoch", "_properties", "_settlements", "remaining")

    _properties: Properties | None
    _settlements: Settlements
    _epoch: DeliveryEpoch | None
    """The delivery epoch (one opening of the channel) in which the message arrived.

    It is None once the message is settled."""
    remaining: int
    """The number of messages left in the queue. Only `get` sets this attribute."""

    @property
    def properties(self) -> Properties:
        """The message's AMQP properties, decoded on first access."""
        if self._properties is None:
            self._properties = Properties.read(self.header)
        return self._properties

    @property
    def headers(self) -> Table:
        """The application's headers, empty if there are none."""
        return self.properties.headers or {}

    @property
    def offset(self) -> int | None:
        """The message's offset in its stream, or None if the queue isn't a stream."""
        offset = self.headers.get(STREAM_OFFSET)
        return int(offset) if isinstance(offset, int) else None

    @property
    def is_end_marker(self) -> bool:
        """Whether this empty message ends the stored matches, for a consumer that reads by key."""
        return self.headers.get("x-stream-end") is True and not self.properties.correlation_id

    @property
    def is_tombstone(self) -> bool:
        """Whether this message of a stream says that its key has been deleted."""
        value = self.headers.get("x-stream-delete")
        return value is True or (isinstance(value, str) and value.lower() == "true")

    @property
    def is_settled(self) -> bool:
        """Whether the message was acknowledged or rejected, or was delivered with `no_ack`."""
        return self._epoch is None

    @property
    def is_stale(self) -> bool:
        """Whether the message's channel was lost, so that the broker delivers it again."""
        return self._epoch is not None and self._epoch.has_ended

    @property
    def can_release(self) -> bool:
        """Whether the broker takes a released message back without counting the delivery."""
        return self._settlements.wire.capabilities.release

    def _ack(self) -> bool:
        """Add an acknowledgement to the next batch.

        Return False if the message's channel was lost.
        """
        epoch = self._epoch
        if epoch is None:
            raise self._already_settled_error()
        self._epoch = None
        if epoch.has_ended:
            self._settlements.stale_count += 1
            return False
        if not epoch.unsent_acks:
            self._settlements.schedule_flush()
        epoch.unsent_acks.append(self.delivery_tag)
        return True

    def _settle(
        self,
        *,
        multiple: bool = False,
        refuse: bool = False,
        requeue: bool = True,
        release: Release | None = None,
        is_failure: bool = False,
    ) -> bool:
        """Acknowledge or reject without batching.

        With `release`, the other arguments apply only if the broker can't release messages.
        Return False if the message's channel was lost.
        """
        epoch = self._epoch
        if epoch is None:
            raise self._already_settled_error()
        self._epoch = None
        if epoch.has_ended:
            self._settlements.stale_count += 1
            return False
        self._settlements.settle(
            self.delivery_tag,
            multiple=multiple,
            refuse=refuse,
            requeue=requeue,
            release=release,
            is_failure=is_failure,
        )
        return True

    def _already_settled_error(self) -> AlreadySettled:
        return AlreadySettled(
            "this message needs no acknowledgement: it was already acknowledged or rejected, or "
            "it was delivered with no_ack"
        )
