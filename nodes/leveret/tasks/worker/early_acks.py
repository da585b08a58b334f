"""Acknowledges the messages of tasks with `acks_late=False`, before these tasks start.

A task may start only when the broker has stored its acknowledgement. Otherwise a failure could
bring the message back. Tasks that are about to start at the same time share one request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from leveret.client import Channel, Message


class _Batch:
    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.outcomes: list[bool | None] = []
        self.answered = trio.Event()


class EarlyAcks:
    """For the deliveries of one channel."""

    def __init__(self, channel: Channel, nursery: trio.Nursery) -> None:
        self._channel = channel
        self._nursery = nursery
        self._next = _Batch()
        self._is_sending = False

    async def ack(self, message: Message) -> bool | None:
        """Return whether the task may start here; see `Channel.ack_confirmed`."""
        batch, index = self._next, len(self._next.messages)
        batch.messages.append(message)
        if not self._is_sending:
            self._is_sending = True
            self._nursery.start_soon(self._send)
        await batch.answered.wait()
        return batch.outcomes[index]

    async def _send(self) -> None:
        while self._next.messages:
            batch, self._next = self._next, _Batch()
            batch.outcomes = await self._channel.ack_confirmed(batch.messages)
            batch.answered.set()
        self._is_sending = False
