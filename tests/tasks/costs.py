"""Counts the steps that a job takes on a simulated node."""

from collections import Counter

import pytest
import trio

from leveret.broker.connections.connection import ConnectionActor
from leveret.client.core.wire import Wire
from leveret.consensus.state.applier import EntryApplier
from leveret.storage import Journal
from leveret.tasks.worker.intake.prefetch import AdaptivePrefetch

ROUNDS = 5
COUNTED = {
    "methods": (Wire, "write"),
    "entries": (EntryApplier, "apply"),
    "syncs": (Journal, "_on_synced"),
    "node tasks": (ConnectionActor, "start_background"),
}


async def check_budget(job, budget, *, together=1):
    """Run `job` in rounds of `together`, and compare the counts for one job with `budget`."""
    counts = Counter()

    def counting(original, label):
        def counted(*args, **kwargs):
            counts[label] += 1
            return original(*args, **kwargs)

        return counted

    async def run_round():
        async with trio.open_nursery() as nursery:
            for _ in range(together):
                nursery.start_soon(job)
        await trio.sleep(0.01)

    await trio.sleep(5)  # until the node has agreed on its format
    with pytest.MonkeyPatch.context() as patches:
        # The prefetch count follows real run times, so its requests would depend on the machine.
        patches.setattr(AdaptivePrefetch, "record_runtime", lambda *_: None)
        await run_round()
        for label, (owner, name) in COUNTED.items():
            patches.setattr(owner, name, counting(getattr(owner, name), label))
        for _ in range(ROUNDS):
            await run_round()
    each = {label: counts[label] / (ROUNDS * together) for label in COUNTED}
    assert all(each[label] <= limit for label, limit in budget.items()), each
