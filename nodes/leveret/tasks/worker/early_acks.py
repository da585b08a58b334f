"""Acknowledges the messages of tasks with `acks_late=False`, before these tasks start.

A task may start only when the broker has stored its acknowledgement. Otherwise a failure could
bring the message back. Tasks that are about to start at the same time share one request.

With Celery's default settings, a task in a child process starts without waiting, as in Celery. If
many short tasks follow each other, their acknowledgements are collected for a few milliseconds,
because a request costs the worker and the broker more than such a task.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sized

    from leveret.client import Channel, Message

COLLECT_S: Final = 0.005
"""How long acknowledgements that no task waits for may be collected after the previous request."""


class _AckBatch:
    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.outcomes: list[bool | None] = []
        self.answered = trio.Event()
        self.is_due = trio.Event()

    async def outcome(self, index: int) -> bool | None:
        if not self.answered.is_set():
            await self.answered.wait()
        return self.outcomes[index]


class EarlyAckBatcher:
    """Batches the confirmed acknowledgements for one channel's deliveries.

    waiting_tasks: the tasks that wait for a slot.
    """

    def __init__(self, channel: Channel, nursery: trio.Nursery, waiting_tasks: Sized) -> None:
        self._waiting_tasks = waiting_tasks
        self._channel = channel
        self._nursery = nursery
        self._next_batch = _AckBatch()
        self._is_sending = False

    def ack(self, message: Message, *, is_urgent: bool) -> Callable[[], Awaitable[bool | None]]:
        """Acknowledge a message, and return a function that waits for the broker's answer.

        The answer is True if the task may start here, False if another worker may have the message,
        or None if the connection broke first.

        is_urgent: the task waits for the answer before it starts.
        """
        batch, index = self._next_batch, len(self._next_batch.messages)
        batch.messages.append(message)
        # The broker sends more tasks only after an acknowledgement, so don't run out of them.
        if is_urgent or len(batch.messages) >= len(self._waiting_tasks):
            batch.is_due.set()
        if not self._is_sending:
            self._is_sending = True
            self._nursery.start_soon(self._send_batches)
        return partial(batch.outcome, index)

    async def _send_batches(self) -> None:
        while self._next_batch.messages:
            batch, self._next_batch = self._next_batch, _AckBatch()
            sent_s = trio.current_time()
            batch.outcomes = await self._channel.ack_confirmed(batch.messages)
            batch.answered.set()
            if self._waiting_tasks and not self._next_batch.is_due.is_set():
                with trio.move_on_at(sent_s + COLLECT_S):
                    await self._next_batch.is_due.wait()
        self._is_sending = False
