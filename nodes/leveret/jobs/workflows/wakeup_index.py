"""Finds the wake-ups of a run in its workflow's queue, and the runs whose expiry is due.

Only the queue's leader keeps the index, in memory. It reads each waiting message once.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from leveret.amqp.delivery import Record as Message
from leveret.broker.queues.interfaces import QueueLog
from leveret.broker.queues.leader.header_reader import read_heads
from leveret.broker.queues.replicated.key_index import KeyIndex, hash_key
from leveret.broker.queues.replicated.state import QueueState
from leveret.task_protocol.failures import FAILED_KEEP_MS
from leveret.task_protocol.histories import retention
from leveret.task_protocol.histories.records import Expiry, Record

from .history import HistoryMessage

STEP_MESSAGES: Final = 32
WARNING_MS: Final = FAILED_KEEP_MS // 10
"""How long before the deletion of a failed run the list of problems warns."""
_SEQUENCE_LIMIT: Final = 1 << 42


class WakeupIndex:
    """The index of one wake-up queue."""

    def __init__(self, state: QueueState, log: QueueLog) -> None:
        self.state = state
        self._log = log
        self._by_run = KeyIndex()
        self._indexed_count = 0
        self._checks: list[int] = []
        """A heap. Each number holds a time of the log, and then a sequence number."""

    @property
    def is_outdated(self) -> bool:
        """Whether most indexed messages have left, so that a new index is worth its cost."""
        return self._indexed_count > 2 * self.state.live_count

    @property
    def unread_count(self) -> int:
        """The number of messages that aren't indexed yet."""
        return self.state.live_count_from(self._by_run.next_sequence)

    def read_more(self) -> Iterator[Record]:
        """Index a few more messages, and yield them. Don't pause in between."""
        entries = {}
        unread = self.state.live_from(self._by_run.next_sequence)
        for sequence, (entry, offset, size) in islice(unread, STEP_MESSAGES):
            if entry not in entries:
                entries[entry] = read_heads(self._log, entry, size)
            header = Message(entries[entry][offset : offset + size]).header
            wakeup = HistoryMessage(sequence, header, b"").to_record()
            self._by_run.extend(sequence + 1, [(_hash(wakeup.run), [sequence])])
            self._indexed_count += 1
            if isinstance(wakeup, Expiry):
                self.check_after(sequence, self.due_in_ms(sequence))
                if retention.is_second_expiry(wakeup):
                    self.check_after(sequence, self.due_in_ms(sequence) - WARNING_MS)
            yield wakeup

    def find(self, run: str) -> list[int]:
        """Return the messages that may belong to a run. Other runs can have the same hash."""
        run_hash = _hash(run)
        live: list[int] = []
        gone: list[int] = []
        sequence = self._by_run.next_candidate(run_hash, 1)
        while sequence:
            if self.state.is_live(sequence):
                live.append(sequence)
            else:
                gone.append(sequence)
            sequence = self._by_run.next_candidate(run_hash, sequence + 1)
        if gone:
            self._by_run.remove([(run_hash, gone)])
        return live

    def due_in_ms(self, sequence: int) -> int:
        """Return for how much longer a message is delayed."""
        return max(self.state.attribute("due", sequence) - self._log.now_ms(), 0)

    def check_after(self, sequence: int, delay_ms: int) -> None:
        """Let `take_due` yield a message after a delay."""
        heappush(self._checks, (self._log.now_ms() + delay_ms) * _SEQUENCE_LIMIT + sequence)

    def take_due(self) -> Iterator[int]:
        """Yield the messages whose check is due. They may have left the queue."""
        now_ms = self._log.now_ms()
        while self._checks and self._checks[0] // _SEQUENCE_LIMIT <= now_ms:
            yield heappop(self._checks) % _SEQUENCE_LIMIT


def _hash(run: str) -> int:
    return hash_key(run.encode(errors="replace"))
