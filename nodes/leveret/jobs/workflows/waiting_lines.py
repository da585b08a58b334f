"""Decides which waiting runs get their places next. No I/O.

Runs with the same limits, keys and group form a line, oldest first. Each line waits at one of its
limits, and the lines at a limit take turns. So a freed place costs the same with any backlog.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count
from typing import NamedTuple

from leveret.task_protocol.histories.places import RunLimit

_Pool = tuple[str, tuple[str, bool, str | None]]
"""The places of one limit and key in one virtual host."""


class LimitedRun(NamedTuple):
    """The facts that decide a run's turn."""

    vhost: str
    group: str
    limits: tuple[RunLimit, ...]

    @property
    def pools(self) -> tuple[_Pool, ...]:
        """One for each limit. The last is the widest."""
        return tuple((self.vhost, limit.identity) for limit in self.limits)


@dataclass(eq=False, slots=True)
class _Line:
    key: tuple[str, tuple[_Pool, ...]]
    waits_at: _Pool
    runs: dict[int, LimitedRun] = field(default_factory=dict)
    order: list[int] = field(default_factory=list)
    """A heap of the uids in `runs`, and of some that have left."""

    def first(self) -> int:
        while self.order[0] not in self.runs:
            heappop(self.order)
        return self.order[0]


class WaitingLines:
    """The open runs that have limits, by the uids of their queues.

    number_of: returns the number in force for a limit in a virtual host. It is 0 during a pause.
    """

    def __init__(self, number_of: Callable[[str, RunLimit], float]) -> None:
        self._number_of = number_of
        self._used = Counter[_Pool]()
        self._held: dict[int, dict[_Pool, float]] = {}
        """Each admitted run's pools, and for how long each place stays used after its release."""
        self._releases: list[tuple[float, int, _Pool]] = []
        """A heap of the times at which the places of rates are free again."""
        self._release_numbers = count()
        self._lines: dict[tuple[str, tuple[_Pool, ...]], _Line] = {}
        self._line_of: dict[int, _Line] = {}
        self._turns: dict[_Pool, OrderedDict[_Line, None]] = {}
        self._to_check: OrderedDict[_Pool, None] = OrderedDict()

    @property
    def has_waiting_runs(self) -> bool:
        """Whether any run waits."""
        return bool(self._line_of)

    @property
    def next_release_s(self) -> float:
        """When a rate allows another start."""
        return self._releases[0][0] if self._releases else math.inf

    def set_waiting(self, uid: int, run: LimitedRun, now_s: float) -> None:
        """Note that a run needs its place."""
        if uid in self._line_of:
            return
        self.remove(uid, now_s)
        key = run.group, run.pools
        if (line := self._lines.get(key)) is None:
            line = self._lines[key] = _Line(key, run.pools[0])
            self._join(line, line.waits_at)
            self._to_check[line.waits_at] = None
        line.runs[uid] = run
        heappush(line.order, uid)
        self._line_of[uid] = line

    def set_admitted(self, uid: int, run: LimitedRun, now_s: float, *, has_begun: bool) -> None:
        """Note that a run has its place. It keeps those of its rates until it has begun."""
        self._leave_line(uid)
        held = self._held.setdefault(uid, {})
        for pool, limit in zip(run.pools, run.limits, strict=True):
            if limit.is_rate and has_begun:
                if pool in held:
                    self._release(pool, held.pop(pool), now_s)
            elif pool not in held:
                rate = self._number_of(run.vhost, limit) if limit.is_rate else 0
                held[pool] = math.ceil(rate) / rate if 0 < rate < math.inf else 0.0
                self._used[pool] += 1

    def remove(self, uid: int, now_s: float) -> None:
        """Note that a run neither has nor needs a place."""
        self._leave_line(uid)
        for pool, delay_s in self._held.pop(uid, {}).items():
            self._release(pool, delay_s, now_s)

    def on_numbers_changed(self) -> None:
        """Look at all lines again."""
        self._to_check.update(dict.fromkeys(self._turns))

    def admit_next(self, now_s: float) -> int | None:
        """Do one step of work. Return a run that is now admitted, or None."""
        if self.next_release_s <= now_s:
            self._release(heappop(self._releases)[2], 0.0, now_s)
            return None
        pool = next(iter(self._to_check))
        if (turns := self._turns.get(pool)) is None:
            del self._to_check[pool]
            return None
        line = next(iter(turns))
        uid = line.first()
        run = line.runs[uid]
        pools = run.pools
        limits = zip(pools, run.limits, strict=True)
        full = [one for one, limit in limits if self._used[one] >= self._number_of(one[0], limit)]
        if pool in full:
            del self._to_check[pool]
            return None
        self._leave_turns(line)
        # A line whose own limit has room again must not overtake those at the wider one.
        if full or (pool != pools[-1] and pools[-1] in self._turns):
            self._join(line, full[0] if full else pools[-1])
            return None
        self._join(line, pools[-1])
        self._to_check[pools[-1]] = None
        self.set_admitted(uid, run, now_s, has_begun=False)
        return uid

    def has_work(self, now_s: float) -> bool:
        """Return whether `admit_next` may be called."""
        return bool(self._to_check) or self.next_release_s <= now_s

    def _release(self, pool: _Pool, delay_s: float, now_s: float) -> None:
        if delay_s:
            heappush(self._releases, (now_s + delay_s, next(self._release_numbers), pool))
            return
        self._used[pool] -= 1
        if not self._used[pool]:
            del self._used[pool]
        if pool in self._turns:
            self._to_check[pool] = None

    def _join(self, line: _Line, pool: _Pool) -> None:
        line.waits_at = pool
        self._turns.setdefault(pool, OrderedDict())[line] = None

    def _leave_turns(self, line: _Line) -> None:
        turns = self._turns[line.waits_at]
        del turns[line]
        if not turns:
            del self._turns[line.waits_at]

    def _leave_line(self, uid: int) -> None:
        if (line := self._line_of.pop(uid, None)) is None:
            return
        del line.runs[uid]
        if not line.runs:
            self._leave_turns(line)
            del self._lines[line.key]
        elif len(line.order) > 2 * len(line.runs):
            line.order = list(line.runs)
            heapify(line.order)
