"""What a channel needs of the connection on which it is."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from leveret.actors import Ref
    from leveret.amqp.delivery import Record
    from leveret.amqp.errors import AmqpError
    from leveret.broker.clients.exclusive_queues import ExclusiveQueues
    from leveret.broker.clients.flow import Flow
    from leveret.broker.clients.rights import Rights
    from leveret.broker.clients.services import Services
    from leveret.broker.clients.session import Session
    from leveret.broker.queues.messages import Deliver

    from .confirms import Confirm


class Encoder(Protocol):
    """What writes the deliveries of one consumer, in the client's protocol."""

    def append(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        redelivered: bool,  # noqa: FBT001 - positional for speed: called once a delivery
        record: bytes | memoryview,
        frame_max: int,
    ) -> None:
        """Append what delivers `record` to `out`."""

    def append_changed(
        self,
        out: list[bytes | memoryview],
        delivery_tag: int,
        record: Record,
        header: bytes,
        frame_max: int,
    ) -> None:
        """As `append`, with another content header payload."""


class Connection(Protocol):
    """See the module: what the client is and has, and what is written to it."""

    ref: Ref[object]
    services: Services
    session: Session
    rights: Rights
    flow: Flow
    exclusive_queues: ExclusiveQueues
    out: list[bytes | memoryview]
    """Encoded frames of this batch."""
    frame_max: int
    """The negotiated largest frame, in bytes."""

    def on_confirm(self, channel: int, confirm: Confirm) -> None:
        """Tell a publisher the outcome of one or more messages."""

    def on_return(self, channel: int, record: bytes) -> None:
        """Return an unroutable mandatory message to a publisher that doesn't use confirms."""

    def on_cancel(self, channel: int, tag: str) -> None:
        """Tell the client that the broker has cancelled one of its consumers."""

    def on_channel_error(self, channel: int, error: AmqpError) -> None:
        """Close a channel, or the whole connection, because of `error`."""

    def encoder_of(self, channel: int, tag: str) -> Encoder:
        """Return what writes the deliveries of a new consumer."""

    def written(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Note deliveries that leave with this batch, to the client or back to the queue."""

    def beside(self, task: Awaitable[None]) -> None:
        """Run a task beside the connection's actor."""
