"""How queues have been in the last quarter of an hour: for rates, averages and charts.

Each node looks every five seconds, at the queues that it leads and at what it delivered to its own
clients, and keeps what has changed.  So a rate is there for whoever asks for the first time.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from leveret.broker.clients.counters import Deliveries
from leveret.histories.records import is_history

from .rates import PAST_EVERY_MS, PAST_MAX
from .rows import ROWS_AT_ONCE

if TYPE_CHECKING:
    from collections.abc import Collection

    from leveret.broker.clients.counters import Counters
    from leveret.broker.directory import Directory
    from leveret.catalog.model import Queue

SAMPLES_MAX: Final = 50_000
"""Of all queues together, some 15 MB: with many busy ones the past is shorter."""
MINUTE: Final = 60_000 // PAST_EVERY_MS
SAMPLES_MIN: Final = 3
"""Of one queue: as many as rates need."""
_counts_of: Final = attrgetter(*Deliveries.__slots__)


class Sample(NamedTuple):
    """What a node knew of a queue; the counts but `ready` and `unacknowledged` only grow.

    `arrived` is -1 where another node leads the queue.
    """

    arrived: int
    ready: int
    unacknowledged: int
    acknowledged: int = 0
    delivered: int = 0
    delivered_no_ack: int = 0
    got: int = 0
    got_empty: int = 0
    got_no_ack: int = 0
    redelivered: int = 0


ELSEWHERE: Final = (-1, 0, 0)
Past = list[tuple[int, Sample]]
"""Each with its time, in `PAST_EVERY_MS` since 1970; between two it was like the earlier one."""


class QueuePasts:
    """The pasts of the queues that one node has to do with; `run` must do so."""

    def __init__(self, directory: Directory, counters: Counters) -> None:
        self._directory = directory
        self._counters = counters
        self._pasts: dict[int, Past] = {}

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            slot, passed_ms = divmod(self._directory.now_ms(), PAST_EVERY_MS)
            await trio.sleep((PAST_EVERY_MS - passed_ms) / 1000)
            # It may wake a little too early by the clock, and not count for the time before.
            await self._look(max(slot + 1, self._directory.now_ms() // PAST_EVERY_MS))

    async def _look(self, slot: int) -> None:
        directory, counters = self._directory, self._counters.queues
        uids = {*directory.awake, *counters, *self._pasts}
        samples_max = max(SAMPLES_MAX // (len(uids) or 1), SAMPLES_MIN)
        for place, uid in enumerate(uids):
            if place % ROWS_AT_ONCE == ROWS_AT_ONCE - 1:
                await trio.lowlevel.checkpoint()
            queue = directory.catalog.model.queue_by_uid(uid)
            if queue is None or (uid not in directory.awake and is_history(queue.name)):
                self._pasts.pop(uid, None)
                counters.pop(uid, None)
                continue
            sample, past = self.now(queue), self._pasts.setdefault(uid, [])
            if not past or past[-1][1] != sample:
                past.append((slot, sample))
            while len(past) > 1 and (past[1][0] <= slot - PAST_MAX or len(past) > samples_max):
                del past[0]

    def now(self, queue: Queue) -> Sample:
        """Return what is known of a queue at this moment."""
        directory = self._directory
        counts = self._counters.queues.get(queue.uid)
        sent = () if counts is None else _counts_of(counts)
        if not directory.logs.leads(queue):
            return Sample(*ELSEWHERE, *sent)
        state, unacknowledged = directory.state(queue.uid), directory.unacked(queue.uid)
        if state is None:
            return Sample(0, 0, 0, *sent)
        ready = max(state.live - unacknowledged, 0)
        return Sample(state.next - 1, ready, unacknowledged, *sent)

    def busy(self) -> Collection[int]:
        """Return the uids of the queues that clients of this node used, or that changed lately."""
        changed = {uid for uid, past in self._pasts.items() if len(past) > 1}
        return changed | self._counters.queues.keys()

    def ease(self, queue: Queue) -> tuple[int, float]:
        """Return when a queue changed last, and how much of the last minute nothing waited in it.

        The time is in `PAST_EVERY_MS` since 1970, 0 if it is not known.
        """
        until = slot = self._directory.now_ms() // PAST_EVERY_MS
        past = self._pasts.get(queue.uid)
        if not past:
            return 0, float(not self.now(queue).ready)
        # What came in the last tenth of a second may be on its way.
        came = past[-1][1].arrived - past[0][1].arrived
        passing = 1 + came * 100 // PAST_EVERY_MS // max(slot - past[0][0], 1)
        free = 0
        for since, sample in reversed(past):
            begin = max(since, slot - MINUTE)
            free += until - begin if sample.ready <= passing else 0
            until = begin
            if begin > since:
                break
        if until == slot:
            return past[-1][0], float(past[-1][1].ready <= passing)
        return past[-1][0], free / (slot - until)

    def of(self, queue: Queue) -> Past:
        """Return a queue's past with how it is now."""
        now = self._directory.now_ms() // PAST_EVERY_MS + 1
        return [*self._pasts.get(queue.uid, ()), (now, self.now(queue))]

    def rates(self, queue: Queue) -> tuple[Sample, tuple[float, ...]]:
        """Return how a queue is now, and how much each of its numbers grew a second, lately."""
        now_ms, now = self._directory.now_ms(), self.now(queue)
        slot = now_ms // PAST_EVERY_MS - 1
        past = self._pasts.get(queue.uid)
        if not past:
            return now, (0.0,) * len(now)
        since, before = next((one for one in reversed(past) if one[0] <= slot), past[0])
        span_s = max(now_ms / 1000 - max(since, slot) * PAST_EVERY_MS / 1000, 1.0)
        if now.arrived < 0 or before.arrived < 0:  # it did not lead all the time
            before = Sample(*now[:3], *before[3:])
        pairs = zip(now, before, strict=True)
        return now, tuple((after - first) / span_s for after, first in pairs)
