"""Ack timeouts, after which a message is requeued and its consumer cancelled.

There is no timer per message. Instead, the leader scans its consumers at the earliest time at which
any message could be overdue. A new leader counts from the time when the consumer reattached.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

from .consumer import Consumer

ACK_TIMEOUT_GRACE_MS: Final = 500
"""Extra time added to each ack timeout, because batching may delay an ack on its way to the
leader."""


class ConsumerTimeouts:
    """Finds the consumers of a queue that have exceeded their ack timeout."""

    def __init__(self, queue_timeout_ms: int | None) -> None:
        """Use `queue_timeout_ms` for consumers without their own timeout.

        If it is None, the default of the consumer's node applies.
        """
        self._queue_timeout_ms = queue_timeout_ms
        self.deadline_ms: float = math.inf
        """When `find_overdue` should be called next."""

    def set_queue_timeout(
        self, queue_timeout_ms: int | None, consumers: Iterable[Consumer], now_ms: int
    ) -> None:
        """Change the queue's default timeout."""
        self._queue_timeout_ms = queue_timeout_ms
        self.deadline_ms = math.inf
        for consumer in consumers:
            self.add_consumer(consumer, min(consumer.held_messages.values(), default=now_ms))

    def add_consumer(self, consumer: Consumer, now_ms: int) -> None:
        """Schedule a check for a new consumer."""
        timeout_ms = self._timeout_of(consumer)
        if timeout_ms:
            self.deadline_ms = min(self.deadline_ms, now_ms + timeout_ms)

    def find_overdue(
        self, consumers: Collection[Consumer], now_ms: int
    ) -> list[tuple[Consumer, list[int]]]:
        """Return each consumer that has overdue messages, with those messages.

        Return an empty list if no check is due yet.
        """
        if now_ms < self.deadline_ms:
            return []
        late: list[tuple[Consumer, list[int]]] = []
        times: list[int] = []
        for consumer in consumers:
            timeout_ms = self._timeout_of(consumer)
            if not timeout_ms:
                continue
            times.append(now_ms + timeout_ms)
            sequences = [
                s for s, since in consumer.held_messages.items() if since + timeout_ms <= now_ms
            ]
            if sequences:
                late.append((consumer, sequences))
            if len(sequences) < len(consumer.held_messages):
                times.append(
                    timeout_ms
                    + min(
                        since
                        for since in consumer.held_messages.values()
                        if since + timeout_ms > now_ms
                    )
                )
        self.deadline_ms = min(times, default=math.inf)
        return late

    def _timeout_of(self, consumer: Consumer) -> int:
        timeout_ms = consumer.timeout_ms
        if timeout_ms is None:
            timeout_ms = self._queue_timeout_ms or consumer.default_timeout_ms
        return timeout_ms and timeout_ms + ACK_TIMEOUT_GRACE_MS
