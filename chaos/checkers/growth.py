"""What must not grow over a long run: memory, disk, descriptors; and tasks, which end."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import Final

from chaos.history import Called, Event, Level

MIB: Final = 1024 * 1024
SPARE: Final = {"memory": 32 * MIB, "disk": 128 * MIB, "descriptors": 50}
"""What may come on top of a quarter: queues fill, and files are cut off a whole one at a time."""
SETTLED: Final = 0.25
"""The part of a run that is for warming up."""
PART: Final = 0.2
"""Of a run, at the begin and at the end of the rest: these two are compared."""


def growth(events: Iterable[Event]) -> Iterator[str]:
    """Complain of what a node takes at the end of a long run, and did not before."""
    levels = [event for event in events if isinstance(event, Level)]
    end = max((level.t for level in levels), default=0.0)
    for node in sorted({level.node for level in levels}):
        mine = [level for level in levels if level.node == node]
        early = [level for level in mine if SETTLED <= level.t / end < SETTLED + PART]
        late = [level for level in mine if level.t / end >= 1 - PART]
        if not early or not late:
            continue  # it was replaced
        for name, spare in SPARE.items():
            before, after = _typical(early, name), _typical(late, name)
            if after > before * 1.25 + spare:
                yield f"growth: {name} of node {node} went from {before:,.0f} to {after:,.0f}"


def _typical(levels: Sequence[Level], name: str) -> float:
    return float(median(getattr(level, name) for level in levels))


def tasks(events: Iterable[Event]) -> Iterator[str]:
    """Complain of tasks without a result, or with another one than was asked for."""
    for event in events:
        if isinstance(event, Called) and not event.is_right:
            came = "no result" if event.until == float("inf") else "a wrong result"
            yield f"task: {came} of a call at {event.t:.1f}"
