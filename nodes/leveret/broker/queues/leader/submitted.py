"""The messages that a queue's leader knows to be on their way through the log.

A declaration counts them as ready. A client that has seen this count expects to find them through
any node, so requests that would miss them wait. Nodes report them by batch of commands, and the log
knows each node's last applied batch, so no message counts twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from leveret.broker.queues.logs.shard import Shard

    from .incremental import WakeTimer

WAIT_MAX_MS: Final = 5_000
"""After this time, as on a full disk, a request goes on without the unconfirmed messages."""
PEEK_WAIT_MAX_MS: Final = 500
"""The same for monitoring, which must answer especially when a disk hangs."""
CHECK_INTERVAL_MS: Final = 20
"""How often waiting requests are checked. A refused command has no effect that wakes the leader."""


class _Waiter(NamedTuple):
    last_batches: dict[int, tuple[int, int]]
    deadline_ms: int
    request: Callable[[], None]


class SubmittedMessages:
    """Counts the reported messages that aren't applied yet, and holds requests back for them."""

    def __init__(self, shard: Shard, timer: WakeTimer) -> None:
        self._shard = shard
        self._timer = timer
        self.reports: dict[int, tuple[int, Sequence[tuple[int, int]]]] = {}
        """Each node's boot, and its ascending batches with their numbers of messages."""
        self.waiters: list[_Waiter] = []

    def count(self) -> int:
        """Return the number of messages that aren't applied yet, and drop outdated reports."""
        total = 0
        for node, (boot, counts) in list(self.reports.items()):
            applied, before = self._shard.last_applied_batch(node), total
            for number, count in counts:
                if (boot, number) > applied:
                    total += count
            if total == before:
                del self.reports[node]
        return total

    def hold(self, request: Callable[[], None], within_ms: int) -> bool:
        """Call `request` after the messages reported so far. Return False if there are none."""
        if not self.count():
            return False
        self.end_deferral()
        now_ms = self._shard.now_ms()
        last = {node: (boot, counts[-1][0]) for node, (boot, counts) in self.reports.items()}
        self.waiters.append(_Waiter(last, now_ms + within_ms, request))
        self._timer.wake_no_later_than(now_ms + CHECK_INTERVAL_MS, now_ms)
        return True

    def end_deferral(self) -> None:
        """Have this node's deferred messages written now."""
        self._shard.deferrer.flush()

    def take_due(self, now_ms: int) -> list[Callable[[], None]]:
        """Remove and return the requests that needn't wait any longer."""
        waiters, self.waiters, due = self.waiters, [], []
        for waiter in waiters:
            if now_ms < waiter.deadline_ms and any(
                node in self.reports and self._shard.last_applied_batch(node) < last
                for node, last in waiter.last_batches.items()
            ):
                self.waiters.append(waiter)
            else:
                due.append(waiter.request)
        if self.waiters:
            self._timer.wake_no_later_than(now_ms + CHECK_INTERVAL_MS, now_ms)
        return due
