"""What publishers and subscriptions need from their connection."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.clients.rights import Rights
    from leveret.catalog.model import Queue


class Host(Protocol):
    """See the module."""

    user: str
    rights: Rights
    chunk_bytes_max: int
    """Frames are gathered into one chunk up to this size."""

    def send(self, frame: bytes) -> None:
        """Send a frame at the end of this batch."""

    def send_stored(self, queue: Queue, *parts: bytes | memoryview) -> None:
        """Send a frame once the stream's messages are as safe as its durability requires."""

    def submit(
        self,
        queue: Queue,
        command: bytes,
        then: Callable[[object], None] | None = None,
        *,
        is_published: bool = False,
    ) -> None:
        """Submit a command to a stream's shard. The connection's actor gives `then` the reply."""

    def ask_consumer(self, subscription: int, *, is_active: bool) -> int:
        """Send a consumer update, and return the correlation id of its answer."""

    def count_published(self, messages: int) -> None:
        """Count messages for operators."""

    def count_confirmed(self, messages: int) -> None:
        """Count messages for operators."""

    def deliver_later(self) -> None:
        """Try again soon, when a damaged entry may have been repaired."""

    def count_delivered(self, queue: Queue, messages: int) -> None:
        """Count messages for operators."""
