"""The wake-ups in a workflow's queue, by their runs, and the expiries that are due."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final

from leveret.amqp.delivery import Record as Message
from leveret.broker.queues.interfaces import QueueLog
from leveret.broker.queues.replicated.state import Location, QueueState
from leveret.jobs.index.queue_index import QueueIndex
from leveret.task_protocol.failures import FAILED_KEEP_MS
from leveret.task_protocol.histories import retention
from leveret.task_protocol.histories.records import Expiry, Record

from .history import HistoryMessage

WARNING_MS: Final = FAILED_KEEP_MS // 10
"""How long before the deletion of a failed run the list of problems warns."""
_SEQUENCE_LIMIT: Final = 1 << 42


class Wakeups(QueueIndex):
    """The index of one wake-up queue. Its keys are the runs."""

    def __init__(self, state: QueueState, log: QueueLog) -> None:
        super().__init__(state, log)
        self._checks: list[int] = []
        """A heap. Each number holds a time of the log, and then a sequence number."""

    def read_more(self) -> list[Record]:
        """Index a few more messages, and return them."""
        wakeups = []

        def read_run(sequence: int, _: Location, head: Message) -> list[str]:
            wakeup = HistoryMessage(sequence, head.header, b"").to_record()
            wakeups.append(wakeup)
            if isinstance(wakeup, Expiry):
                self.check_after(sequence, self.due_in_ms(sequence))
                if retention.is_second_expiry(wakeup):
                    self.check_after(sequence, self.due_in_ms(sequence) - WARNING_MS)
            return [wakeup.run]

        self.read_step(read_run)
        return wakeups

    def due_in_ms(self, sequence: int) -> int:
        """Return for how much longer a message is delayed."""
        return max(self.state.attribute("due", sequence) - self.log.now_ms(), 0)

    def check_after(self, sequence: int, delay_ms: int) -> None:
        """Let `take_due` yield a message after a delay."""
        heappush(self._checks, (self.log.now_ms() + delay_ms) * _SEQUENCE_LIMIT + sequence)

    def take_due(self) -> Iterator[int]:
        """Yield the messages whose check is due. They may have left the queue."""
        now_ms = self.log.now_ms()
        while self._checks and self._checks[0] // _SEQUENCE_LIMIT <= now_ms:
            yield heappop(self._checks) % _SEQUENCE_LIMIT
