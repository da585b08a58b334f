"""Starting and ending a run takes only a few round trips and messages."""

import statistics
from collections import Counter
from functools import partialmethod

import pytest
import trio

from leveret.client import Channel
from leveret.tasks.workflows import wakeup_consumer
from leveret.tasks.workflows.activation import WorkflowActivation
from tests.tasks.costs import check_budget


@pytest.fixture
def short(app):
    async def step():
        pass

    @app.workflow
    async def short(flow):
        await flow.call(step)
        return trio.current_time()

    return short


async def test_a_new_run_writes_only_its_steps_and_its_end(app, short, leveret_worker, monkeypatch):
    written = []

    async def note(channel, publish, body, key="", *, properties, **options):
        written.append(properties.type)
        await publish(channel, body, key, properties=properties, **options)

    async with leveret_worker(app):
        for name in "publish", "_publish_unless":
            monkeypatch.setattr(Channel, name, partialmethod(note, getattr(Channel, name)))
        await (await short.send())

    assert ["done", "ended"] == [kind for kind in written if kind]


async def test_runs_that_follow_each_other_wait_for_nothing(
    app, short, leveret_worker, autojump_clock
):
    async with leveret_worker(app):
        times = [await (await short.send()) for _ in range(5)]

    assert times[-1] - times[0] < wakeup_consumer.BATCH_GAP_S


async def test_runs_that_are_woken_in_quick_succession_begin_together(
    app, short, leveret_worker, monkeypatch, autojump_clock
):
    began, run = Counter(), WorkflowActivation.run

    async def slowly(activation):
        began[trio.current_time()] += 1
        await trio.sleep(0.005)
        return await run(activation)

    monkeypatch.setattr(WorkflowActivation, "run", slowly)
    async with leveret_worker(app):
        started = []
        for _ in range(100):
            started.append((trio.current_time(), await short.send()))
            await trio.sleep(0.002)
        waits = [await one - sent for sent, one in started]

    assert len(began) <= 6
    assert max(waits) <= wakeup_consumer.BATCH_WAIT_MAX_S + 0.006


async def test_one_disk_sync_stores_a_new_run_with_its_queue(
    app, short, leveret_broker, autojump_clock
):
    app.conf.broker_url, disk, counts = leveret_broker.url, leveret_broker._nodes[1].disk, []
    async with app.open():
        for _ in range(11):
            await trio.sleep(0.01)
            before = disk.sync_count
            await short.send()
            counts.append(disk.sync_count - before)

    assert statistics.median(counts) == 1


@pytest.mark.parametrize(
    ("together", "budget"),
    [
        (1, {"methods": 5, "entries": 8.5, "syncs": 6.5, "node tasks": 0}),
        (32, {"methods": 5, "entries": 3, "syncs": 1.6, "node tasks": 1}),
    ],
)
async def test_a_run_of_one_step_stays_within_its_budget(
    app, short, leveret_worker, autojump_clock, together, budget
):
    async def start_and_wait():
        await (await short.send())

    async with leveret_worker(app):
        await check_budget(start_and_wait, budget, together=together)
