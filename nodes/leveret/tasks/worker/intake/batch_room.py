"""Raises the prefetch count for batches, and keeps other calls out of that room if they take turns.

A broker fills any room with whatever is next in the queue, and can't reorder what it has delivered.
That is harmless until calls have groups or priorities, so batches get all their room at once.
From then on, the room is *strict*: each call of a batch gets room only once it has arrived. That
alone would take a round trip for every few calls, so a series of calls of one task gets as much
room again in advance. If other calls take that, they go back.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

import trio

from leveret.tasks.sending.message_groups import GROUP_HEADER
from leveret.tasks.worker.attempts.attempt import Attempt
from leveret.tasks.worker.attempts.claim import Resource
from leveret.tasks.worker.attempts.mailbox import Stalled, WorkerMailbox
from leveret.tasks.worker.attempts.request_tracker import RequestTracker

from .held_messages import SMALL_BYTES_MAX
from .prefetch import PREFETCH_WORK_S, AdaptivePrefetch

SERIES_MIN: Final = 8
"""A shorter series gets no room in advance. A call that goes back has lost its group's turn."""
_RETURNABLE: Final = (Resource.SLOT, Resource.ITS_TURN)


@dataclass(slots=True)
class _Share:
    """One task's part of the room."""

    calls: dict[Attempt, None] = field(default_factory=dict)
    """The calls that wait for a batch or run in one, oldest first."""
    running_count: int = 0
    """How many calls the running batches have."""
    batch_size: int = 0
    """The task's `batch_size` while its next batch fills, and 0 otherwise."""
    limit: int = 0
    """How many calls the running batches and the next one take."""
    count: int = 0
    """Its part of the prefetch count."""


class BatchRoom:
    """The room that the batches of one worker have in its prefetch count."""

    is_strict = False
    """Whether a call with a group or a priority has arrived since the first batch."""

    def __init__(self, prefetch: AdaptivePrefetch, attempts: RequestTracker) -> None:
        self._prefetch = prefetch
        self._attempts = attempts
        self._shares: dict[str, _Share] = {}
        """By the task's name."""
        self._series: Counter[str] = Counter()
        """How many calls of each task have arrived since other calls last filled the slots."""
        self._may_have_surplus = trio.Event()
        self._released_count = 0
        self.is_in_use = False
        """Whether other calls can get into the room, so that `on_other_call` must be called."""
        self.other_calls_fill_slots = False
        """Whether the latest such call has left no slot for further deliveries."""

    def add(self, attempt: Attempt) -> None:
        """Make room for a call that has begun to wait for its batch."""
        name = attempt.task.name
        share = self._shares.setdefault(name, _Share())
        share.calls[attempt] = None
        self._series[name] += 1
        self.is_in_use = True
        self._resize(name)
        if self.is_strict and len(share.calls) > share.limit:
            self._may_have_surplus.set()

    def remove(self, attempt: Attempt) -> None:
        """Take back the room of a call that has ended, or goes on alone."""
        del self._shares[attempt.task.name].calls[attempt]
        self._resize(attempt.task.name)

    def fit(self, batch_size: int) -> int:
        """Return how many calls make a full batch. Large calls make it smaller."""
        return min(batch_size, max(self._prefetch.fitting_count, 1))

    def expect_batch(self, name: str, batch_size: int) -> None:
        """Allow room for the next batch of a task, or for none with 0."""
        self._shares.setdefault(name, _Share()).batch_size = batch_size
        self._resize(name)

    def change_running(self, name: str, change: int) -> None:
        """Keep room for the calls of a batch that starts, or take it back at the batch's end."""
        self._shares[name].running_count += change
        self._resize(name)

    def on_other_call(self, attempt: Attempt) -> None:
        """Note the arrival of a call that needs no batch."""
        if attempt.facts.size_bytes > SMALL_BYTES_MAX:  # such calls may fill the room
            for name in self._shares:
                self._resize(name)
        if not self.is_strict:
            if not (attempt.request.priority or GROUP_HEADER in attempt.request.headers):
                return
            self.is_strict = True
            self._prefetch.forget_runtimes()  # Short batches may have raised the count.
            self._series.clear()
            for name in self._shares:
                self._resize(name)
        batched_count = sum(len(share.calls) for share in self._shares.values())
        other_count = self._attempts.id_count - batched_count
        self.other_calls_fill_slots = other_count >= self._prefetch.slot_count
        if self.other_calls_fill_slots:
            self._end_series()  # More such calls may be waiting, and would take the room.
        self._may_have_surplus.set()

    def count_other_calls(self, name: str) -> int:
        """Return how many calls of other tasks the worker has received and kept so far."""
        counts = self._attempts.received_counts
        return counts.total() - counts[name] - self._released_count

    def _end_series(self) -> None:
        while self._series:
            name, _ = self._series.popitem()
            self._resize(name)

    def _resize(self, name: str) -> None:
        share = self._shares[name]
        share.limit = share.running_count + self.fit(share.batch_size)
        count = self._strict_count(name) if self.is_strict else share.limit
        if count != share.count:
            self._prefetch.change_batch_room(count - share.count)
            share.count = count

    def _strict_count(self, name: str) -> int:
        share = self._shares[name]
        in_advance = self._series[name] if self._series[name] >= SERIES_MIN else 0
        count = min(len(share.calls) + in_advance, share.limit)
        # Each change is a request, so the room grows only when it is used up.
        is_used_up = len(share.calls) >= share.count
        return count if is_used_up else min(count, share.count)

    async def give_back_surplus(self, mailbox: WorkerMailbox) -> None:
        """Release the calls that the worker holds only because of a batch, until cancelled."""
        while True:
            await self._may_have_surplus.wait()
            self._may_have_surplus = trio.Event()
            if self._find_surplus():
                self._end_series()
                await self._prefetch.update()  # first, or the broker would deliver them again
                surplus = self._find_surplus()
                self._released_count += len(surplus)
                for resource in _RETURNABLE:
                    mailbox.send(Stalled(surplus, resource))
            await trio.sleep(PREFETCH_WORK_S)
            if not (self._series or self._may_have_surplus.is_set()):
                self.is_in_use = any(share.count for share in self._shares.values())

    def _find_surplus(self) -> list[Attempt]:
        """Return the newest of the calls that have no room of their own, and can go back."""
        counts: Counter[str] = Counter()
        others: list[Attempt] = []
        for attempt in self._attempts:
            name = attempt.task.name
            if batching := attempt.task._batching:
                share = self._shares.get(name) or _Share()
                if attempt.claim.started_at is not None and attempt not in share.calls:
                    continue  # If its batch has failed, it must not go back and join another one.
                counts[name] += 1
                if counts[name] <= max(share.limit, batching[0]):
                    continue
            if not attempt.delivery.is_settled:
                others.append(attempt)
        others.sort(key=lambda attempt: attempt.claim.waits_for in _RETURNABLE)
        surplus = others[self._prefetch.count_without_batches :]
        return [one for one in surplus if one.can_release and one.claim.waits_for in _RETURNABLE]
