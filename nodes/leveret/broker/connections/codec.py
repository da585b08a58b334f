"""What a connection asks of its protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from leveret.amqp.errors import AmqpError


class Codec(Protocol):
    """Parses a client's bytes into events. Only the protocol's own actor looks at the events."""

    @property
    def frame_max(self) -> int:
        """The largest frame that may be written."""

    @property
    def unfinished_bytes(self) -> int:
        """What is here of messages that are not whole yet."""

    def receive_data(self, data: bytes) -> list[Any]:
        """Return what `data` ends."""

    def fail(self, error: AmqpError) -> bytes:
        """Return the bytes that close the connection with `error`, after its actor has crashed."""
