"""Looks into the heap of a dispatcher's alarms without changing it. Pure."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from heapq import heappop, heappush, nsmallest

from leveret.broker.queues.replicated.state import QueueState

Alarms = list[tuple[int, int, bool]]
"""A heap of when (ms) a message is due or expires, its number, and whether it expires."""


def first_due(
    alarms: Alarms, delayed: AbstractSet[int], state: QueueState, count: int
) -> list[int]:
    """Return the `count` delayed messages that will be due first.

    The alarms are a heap, so this takes few steps, unless many messages expire before them.
    """
    found: dict[int, None] = {}
    ahead = [(alarms[0], 0)] if alarms else []
    steps = 0
    while ahead and len(found) < min(count, len(delayed)):
        steps += 1
        if steps > len(delayed):
            return nsmallest(count, delayed, key=lambda s: (state.trait("due", s), s))
        (due, sequence, expires), place = heappop(ahead)
        if not expires and sequence in delayed and due == state.trait("due", sequence):
            found[sequence] = None
        for below in range(2 * place + 1, min(2 * place + 3, len(alarms))):
            heappush(ahead, (alarms[below], below))
    return list(found)
