"""Acknowledges the messages of tasks with `acks_late=False`, before these tasks start.

A task may start only when the broker has stored its acknowledgement. Otherwise a failure could
bring the message back. Tasks that are about to start at the same time share one request.

With Celery's default settings, a task in a child process starts without waiting, as in Celery.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.client import Channel, Message


class _AckBatch:
    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.outcomes: list[bool | None] = []
        self.answered = trio.Event()

    async def outcome(self, index: int) -> bool | None:
        if not self.answered.is_set():
            await self.answered.wait()
        return self.outcomes[index]


class EarlyAckBatcher:
    """Batches the confirmed acknowledgements for one channel's deliveries."""

    def __init__(self, channel: Channel, nursery: trio.Nursery) -> None:
        self._channel = channel
        self._nursery = nursery
        self._next_batch = _AckBatch()
        self._is_sending = False

    def ack(self, message: Message) -> Callable[[], Awaitable[bool | None]]:
        """Acknowledge a message, and return a function that waits for the broker's answer.

        The answer is True if the task may start here, False if another worker may have the message,
        or None if the connection broke first.
        """
        batch, index = self._next_batch, len(self._next_batch.messages)
        batch.messages.append(message)
        if not self._is_sending:
            self._is_sending = True
            self._nursery.start_soon(self._send_batches)
        return partial(batch.outcome, index)

    async def _send_batches(self) -> None:
        while self._next_batch.messages:
            batch, self._next_batch = self._next_batch, _AckBatch()
            batch.outcomes = await self._channel.ack_confirmed(batch.messages)
            batch.answered.set()
        self._is_sending = False
