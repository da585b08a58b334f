"""Keeps a node from forwarding deliveries that the cluster has given to other consumers.

The other nodes wait at least 1.4 s for a node that is frozen or cut off, and then requeue what its
consumers hold. The node itself may not notice that until it has read its links. So after every such
*lapse*, it first asks each queue's leader. Without a lapse, a delivery costs one look at the clock.

Spec: docs/decisions/0006-deliveries-carry-bodies-from-the-leader.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.transport import Peers

PAUSE_MAX_S: Final = 1.25
"""The longest time between two ticks of the links that doesn't count as a lapse."""


class LapseCounter:
    """Counts the times at which the cluster may have given up on this node."""

    def __init__(self) -> None:
        self.is_watching = False
        """False until the node has had a peer. Nobody can take anything from a single node."""
        self._count = 0
        self._deadline_s = float("inf")
        self._had_majority = True
        self._now_s: Callable[[], float] = float

    def watch(self, links: Peers) -> None:
        """Count each pause of this process, and each loss of contact with the majority."""

        def on_tick() -> None:
            self.is_watching, self._now_s = True, trio.lowlevel.current_clock().current_time
            has_majority = links.has_responsive_majority
            self._count = self.count() + (self._had_majority and not has_majority)
            self._had_majority, self._deadline_s = has_majority, self._now_s() + PAUSE_MAX_S

        links.on_tick(on_tick)

    def count(self) -> int:
        """Return the number of lapses so far, including a pause that has only just ended."""
        if (now_s := self._now_s()) > self._deadline_s:
            self._count += 1
            self._deadline_s = now_s + PAUSE_MAX_S
        return self._count

    def add(self) -> None:
        """Count a lapse that the caller has noticed."""
        self._count += 1


class LapseBarrier:
    """Holds work back after each lapse, until this node has caught up with a Raft group."""

    def __init__(
        self,
        lapses: LapseCounter,
        barrier: Callable[[Callable[[], None]], None],
        on_open: Callable[[], object],
        *,
        starts_closed: bool = False,
    ) -> None:
        """barrier: calls back once this node has applied all that the group has committed."""
        self._lapses = lapses
        self._barrier = barrier
        self._on_open = on_open
        self._passed_count = -1 if starts_closed else lapses.count()
        self._is_waiting = False

    def is_closed(self) -> bool:
        """Return whether the work must wait. If so, `on_open` will be called."""
        count = self._lapses.count()
        if count == self._passed_count:
            return False

        def on_caught_up() -> None:
            self._passed_count, self._is_waiting = count, False
            self._on_open()

        if not self._is_waiting:
            self._is_waiting = True
            self._barrier(on_caught_up)
        return True


class DeliveryLease:
    """A node's right to forward the deliveries that it has received from a queue's leader.

    lapses: the node's count of lapses when the lease was last known to be valid.
    is_ended: the consumers had to reattach since, so no leader can vouch for the deliveries.
    """

    __slots__ = ("is_ended", "lapses", "uid")

    def __init__(self, uid: int, lapses: int) -> None:
        self.uid = uid
        self.lapses = lapses
        self.is_ended = False

    def replace(self) -> DeliveryLease:
        """End this lease, and return the one for later deliveries."""
        self.is_ended = True
        return DeliveryLease(self.uid, self.lapses)
