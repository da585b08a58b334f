"""How much a node does a second: its counters, looked at twice a second."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import trio

from leveret.broker.clients.counters import Counters
from leveret.catalog import Catalog
from leveret.catalog.commands import Created, Deleted, Event
from leveret.catalog.model import Queue
from leveret.consensus import Group
from leveret.storage import Journal

from .replies import Counts, Rates, Totals

SAMPLE_S: Final = 5.0
"""The rates of a queue or connection are over so long a time, or since somebody looked last."""
LOOK_S: Final = 0.5
WINDOW: Final = 4
"""Looks that a rate is over: two seconds, as long as one remembers what the number was before."""
PAST_EVERY_MS: Final = 5_000
PAST_MAX: Final = 180
"""A quarter of an hour, for charts that begin before somebody looks."""
_NAMES: Final = Counts.__struct_fields__


class Past(NamedTuple):
    """What a node did at one time, in `PAST_EVERY_MS` since 1970: messages a second, and there."""

    slot: int
    published: float
    delivered: float
    acknowledged: float
    ready: int
    unacknowledged: int


class RateMeter:
    """The rates of one node's counters."""

    def __init__(
        self,
        counters: Counters,
        catalog: Catalog,
        journal: Journal,
        *,
        is_leader: Callable[[], bool],
    ) -> None:
        """is_leader: whether this node leads the catalog, so that one counts what all hear of."""
        self._counters = counters
        self._is_leader = is_leader
        self._created = 0
        self._deleted = 0
        self._journal = journal
        self._syncs = 0
        self._commits_s: dict[int, float] = {}
        self._looks: deque[tuple[float, Totals]] = deque(maxlen=WINDOW + 1)
        self.past: deque[Past] = deque(maxlen=PAST_MAX)
        catalog.on_change(self._changed)
        journal.on_durable(self._synced)

    async def run(self, now_ms: Callable[[], int], depth: Callable[[], tuple[int, int]]) -> None:
        """Look until cancelled.

        depth: gives how many messages are ready, and how many are unacknowledged.
        """
        while True:
            self._looks.append((trio.current_time(), self.totals()))
            slot = now_ms() // PAST_EVERY_MS
            if not self.past or self.past[-1].slot != slot:
                rates = self.rates()
                flows = (rates.published, rates.delivered, rates.acknowledged)
                self.past.append(Past(slot, *flows, *depth()))
            await trio.sleep(LOOK_S)

    def time_commits(self, groups: Iterable[Group]) -> Mapping[int, float]:
        """Return by group how long what was submitted took to be applied here, in seconds.

        It is measured from one call to the next, for groups that have something under way.
        """
        for group in groups:
            begun_s = trio.current_time()

            def done(number: int = group.number, begun_s: float = begun_s) -> None:
                took_s = trio.current_time() - begun_s
                self._commits_s[number] = took_s or self._commits_s.get(number, 0.0)

            group.submitted(done)
        return self._commits_s

    def totals(self) -> Totals:
        """Return what was counted since the node started."""
        own = {
            "queues_created": self._created,
            "queues_deleted": self._deleted,
            "journal_records": self._journal.durable,
            "journal_syncs": self._syncs,
        }
        counters = self._counters
        return Totals(
            **{name: getattr(counters, name) for name in _NAMES if name not in own}, **own
        )

    def rates(self) -> Rates:
        """Return how much that was a second lately."""
        if len(self._looks) < 2:
            return Rates(**dict.fromkeys(_NAMES, 0.0))
        (since_s, before), (until_s, now) = self._looks[0], self._looks[-1]
        span_s = until_s - since_s
        return Rates(
            **{name: (getattr(now, name) - getattr(before, name)) / span_s for name in _NAMES}
        )

    def _synced(self) -> None:
        self._syncs += 1

    def _changed(self, event: Event) -> None:
        match event:
            case Created(Queue()) if self._is_leader():
                self._created += 1
            case Deleted(Queue()) if self._is_leader():
                self._deleted += 1


class _Sample(NamedTuple):
    """What something had counted at a time."""

    time_s: float
    counts: tuple[int, ...]


class Flows:
    """How much goes through exchanges, connections or channels a second.

    They count that anyway, so nothing is kept for those that nobody looks at: two samples are taken
    when somebody does. The first look tells no rate.
    """

    def __init__(self) -> None:
        self._samples: dict[Hashable, tuple[_Sample, _Sample]] = {}

    def look(self, key: Hashable, *counts: int) -> tuple[float, ...]:
        """Return the rates of what has these counts now."""
        now = _Sample(trio.current_time(), counts)
        before, last = self._samples.get(key, (now, now))
        if now.time_s - last.time_s >= SAMPLE_S:
            before, last = last, now
        self._samples[key] = before, last
        span_s = now.time_s - before.time_s
        if not span_s:
            return (0.0,) * len(counts)
        pairs = zip(counts, before.counts, strict=True)
        return tuple((now_there - was_there) / span_s for now_there, was_there in pairs)

    def drop(self, key: Hashable) -> None:
        """Drop the samples of one that is gone."""
        self._samples.pop(key, None)

    def forget(self, is_there: Callable[[Any], bool]) -> None:
        """Drop the samples of what is not there any more."""
        for key in [key for key in self._samples if not is_there(key)]:
            del self._samples[key]
