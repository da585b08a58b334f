"""Lowers a workflow's prefetch count while its wake-ups are large.

A wake-up carries its record, such as a run's arguments, and stays in memory as long as the run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain
from math import inf
from typing import Final

import trio

from leveret.client import Channel

from .delivered import DeliveredRecord

WAKEUP_BYTES_MAX: Final = 32 * 2**20
COUNT_MIN: Final = 4
CHECK_INTERVAL_S: Final = 0.25


class WakeupPrefetch:
    """Keeps the wake-ups of one workflow within `WAKEUP_BYTES_MAX`, or at one for each slot.

    wakeups: those that the worker holds, by their run.
    usual_count: the consumer's own prefetch count.
    """

    def __init__(
        self, wakeups: Mapping[str, Sequence[DeliveredRecord]], usual_count: int, slot_count: int
    ) -> None:
        self._wakeups = wakeups
        self._usual_count = usual_count
        self._count_min = min(max(slot_count, COUNT_MIN), usual_count)
        self._share_bytes = WAKEUP_BYTES_MAX // usual_count
        self._outdated = trio.Event()
        self._is_closed = False
        self.count = usual_count

    def on_wakeup(self, wakeup: DeliveredRecord) -> None:
        """Note that a wake-up has arrived."""
        if self.count < self._usual_count or self._is_large(wakeup):
            self._outdated.set()

    def holds_up_others(self, wakeups: Sequence[DeliveredRecord]) -> bool:
        """Return whether a run's wake-ups are large, while the runs use up the lowered count."""
        is_used_up = self.count < self._usual_count and len(self._wakeups) > self.count // 2
        return is_used_up and any(map(self._is_large, wakeups))

    async def follow_sizes(self, channel: Channel) -> None:
        """Limit the consumer's channel, until `close` is called."""
        self.count = self._usual_count
        while not self._is_closed:
            with trio.move_on_after(CHECK_INTERVAL_S if self.count < self._usual_count else inf):
                await self._outdated.wait()
            self._outdated = trio.Event()
            count = self._fitting_count()
            is_usual = count == self._usual_count
            if count != self.count and (is_usual or not 0.8 < count / self.count < 1.25):
                self.count = count
                await channel.set_prefetch(0 if is_usual else count)

    def close(self) -> None:
        """Let `follow_sizes` return, because no more wake-ups will arrive."""
        self._is_closed = True
        self._outdated.set()

    def _is_large(self, wakeup: DeliveredRecord) -> bool:
        return len(wakeup.message.body) > self._share_bytes

    def _fitting_count(self) -> int:
        sizes = [len(one.message.body) for one in chain.from_iterable(self._wakeups.values())]
        if not any(sizes):
            return self._usual_count
        count = WAKEUP_BYTES_MAX * len(sizes) // sum(sizes)
        return min(max(count, self._count_min), self._usual_count)
