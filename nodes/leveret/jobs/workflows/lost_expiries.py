"""Replaces the expiries that a wake-up queue has lost, because it was purged or deleted."""

from __future__ import annotations

from collections import deque
from typing import Final

from leveret.actors import paced
from leveret.broker.queues.replicated.balance import DROP_REASONS, decode_removal
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.node.operations.catalog_access import read_catalog
from leveret.node.operations.leaders import call_queue_leader
from leveret.task_protocol.histories import names, run_states
from leveret.task_protocol.histories.records import Expiry, RenewExpiry

from .expiry import renew_expiry
from .history import is_run, read_local_record
from .wakeups import Wakeups

RUNS_PER_SWEEP: Final = 250


class LostExpiries:
    """Searches the ended runs of one workflow after each loss. A duplicate expiry is harmless."""

    def __init__(self, context: JobContext, queue: Queue) -> None:
        self._context = context
        self._queue = queue
        self._searched_drop_count: int | None = None
        self._runs: deque[Queue] = deque()

    async def renew_some(self, index: Wakeups) -> None:
        """Send some of the missing expiries.

        Raises:
            OperationError: the next call tries again.
        """
        drop_count = sum(
            count
            for removal_code, count in index.state.removal_counts.items()
            if decode_removal(removal_code)[0] in DROP_REASONS
        )
        if drop_count != self._searched_drop_count:
            self._runs = await self._find_suspects(has_dropped=drop_count > 0)
            self._searched_drop_count = drop_count
        async for _ in paced(range(min(len(self._runs), RUNS_PER_SWEEP))):
            self._runs.rotate()  # A run without a leader must not hold up the others.
            run = self._runs[0]
            if is_run(self._context, run) and not self._has_expiry(index, run.name):
                await call_queue_leader(self._context, run, renew_expiry)
            self._runs.popleft()

    async def _find_suspects(self, *, has_dropped: bool) -> deque[Queue]:
        """Return the ended runs. Without drops, only those that are older than the queue."""
        model = await read_catalog(self._context)
        vhost = self._queue.vhost
        workflow = self._queue.name.removeprefix(names.QUEUE_PREFIX)
        suspects: deque[Queue] = deque()
        for state in run_states.ENDED_STATES:
            listing = model.bindings_from(vhost, names.listing_exchange_name(workflow, state))
            async for binding in paced(list(listing)):
                run = model.queue(vhost, binding.destination)
                if run is not None and (has_dropped or run.uid < self._queue.uid):
                    suspects.append(run)
        return suspects

    def _has_expiry(self, index: Wakeups, run: str) -> bool:
        for location in filter(None, map(index.state.locate, index.find(run))):
            wakeup = read_local_record(self._context, self._queue, location)
            if wakeup.run == run and isinstance(wakeup, Expiry | RenewExpiry):
                return True
        return False
