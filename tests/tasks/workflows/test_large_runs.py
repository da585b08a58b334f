"""A run stays in memory in proportion to what its replay costs, within a limit for the worker."""

from contextlib import AsyncExitStack

import pytest
import trio

from leveret.client import connect
from leveret.jobs.workflows import watchdog
from leveret.tasks.workflows import large_runs, reader, wakeup_consumer
from leveret.tasks.workflows.activation import WorkflowActivation
from leveret.tasks.workflows.wakeup_consumer import WakeupConsumer
from leveret.testing.tasks import worker
from tests.support.http_api import managed
from tests.support.management.lost_calls import take_away
from tests.support.management.workflows import RUNS

pytestmark = pytest.mark.usefixtures("_virtual_time")


@pytest.fixture
def _heavy_records(monkeypatch):
    """Each record earns its run 20 s in memory."""
    monkeypatch.setattr(reader, "RECORD_BYTES", 20 * large_runs.BYTES_PER_LINGER_S)


@pytest.fixture
def replays(monkeypatch):
    """The activations that have loaded their run."""
    loaded = []
    continue_run = WorkflowActivation._continue_run

    async def note(activation):
        loaded.append(activation)
        return await continue_run(activation)

    monkeypatch.setattr(WorkflowActivation, "_continue_run", note)
    return loaded


@pytest.fixture
def batch(app):
    @app.task(name="render")
    async def render(seconds):
        await trio.sleep(seconds)
        return 1

    @app.workflow(name="batch")
    async def batch(flow, durations):
        return sum(await flow.gather(*[flow.call(render, seconds) for seconds in durations]))

    return batch


@pytest.fixture
def unanswered(app):
    """A workflow whose tasks no worker takes."""

    @app.task(name="report", queue="reports")
    async def report(): ...

    @app.workflow(name="unanswered")
    async def unanswered(flow, count):
        await flow.gather(*[flow.call(report) for _ in range(count)])

    return unanswered


@pytest.mark.parametrize(("quick", "expected"), [(0, 4), (70, 1)])
async def test_only_a_small_run_is_replayed_for_each_late_answer(
    app, batch, replays, leveret_worker, quick, expected
):
    async with leveret_worker(app, concurrency=10):
        assert quick + 3 == await (await batch.send([0] * quick + [2, 4, 6]))

    assert expected == len(replays)


@pytest.mark.usefixtures("_heavy_records")
async def test_neither_a_backlog_nor_a_second_worker_makes_anybody_read_a_large_run_again(
    app, batch, replays, monkeypatch
):
    reads = []
    load_history = watchdog.load_history

    async def note(context, queue):
        reads.append(queue.name)
        return await load_history(context, queue)

    monkeypatch.setattr(watchdog, "load_history", note)
    monkeypatch.setattr(WakeupConsumer, "_has_backlog", lambda _: True)
    async with managed() as here, AsyncExitStack() as workers:
        for _ in range(2):
            await workers.enter_async_context(worker(app, here.cluster.url, concurrency=10))
        assert 4 == await (await batch.send([10, 30, 50, 70]))
        assert 1 == sum(activation._replay.scheduler.has_started for activation in replays)

    assert 1 == len(reads)


@pytest.mark.parametrize("limit", ["count", "bytes"])
async def test_the_largest_runs_stay_within_the_limit_until_their_time_is_up(
    app, unanswered, replays, monkeypatch, limit
):
    monkeypatch.setattr(reader, "RECORD_BYTES", 2 * large_runs.BYTES_PER_LINGER_S)
    if limit == "count":
        monkeypatch.setattr(large_runs.LargeRuns, "count_max", 2)
    else:
        monkeypatch.setattr(large_runs, "BYTES_MAX", 13 * reader.RECORD_BYTES)

    def loaded():
        return {run._history_queue[-1] for run in replays if run.steps is not None}

    async with managed() as here, worker(app, here.cluster.url, queues=["celery"]):
        for name, count in {"a": 1, "b": 2, "c": 3, "d": 2}.items():
            await unanswered.start_async(name, count)
            await trio.sleep(0.5)
        await trio.sleep(2)
        assert {"b", "c"} == loaded()
        await trio.sleep(8)
        assert {"c"} == loaded()
        await trio.sleep(4)
        assert not loaded()


@pytest.mark.usefixtures("_heavy_records")
async def test_a_large_run_is_paused_within_a_minute_if_its_task_or_child_is_lost(app, unanswered):
    @app.workflow(name="approval")
    async def approval(flow):
        await flow.wait_for("approved")

    @app.workflow(name="parent")
    async def parent(flow):
        await flow.with_options(id="child").call(approval)

    async with managed() as here, worker(app, here.cluster.url, queues=["celery"]):
        await unanswered.send(3)
        await parent.send()
        await trio.sleep(3)
        await take_away(here.api, "reports")
        await here.api.call("DELETE", "/api/queues/%2F/workflow.approval%2Fchild")
        await trio.sleep(55)

        assert ["PAUSED", "PAUSED"] == [run["state"] for run in await here.api.get(RUNS)]


@pytest.mark.usefixtures("_heavy_records")
async def test_a_large_run_holds_up_neither_the_next_run_of_its_key_nor_a_stop(
    app, done, leveret_worker
):
    @app.task(name="report", queue="reports")
    async def report(): ...

    @app.workflow(ordered_by="key")
    async def ordered(flow, key, number):
        done.append(number)
        await flow.call(report)

    async with leveret_worker(app, queues=["celery"]):
        runs = [await ordered.send("key", number) for number in range(2)]
        await trio.sleep(3)
        assert [0, 1] == done
        await runs[0].signal_async("load it again")
        await trio.sleep(3)
        stopped_s = trio.current_time()

    assert trio.current_time() < stopped_s + 3


@pytest.mark.usefixtures("_heavy_records")
async def test_signals_do_not_hide_the_lost_child_of_a_large_run(app):
    @app.workflow(name="approval")
    async def approval(flow):
        await flow.wait_for("approved")

    @app.workflow(name="parent")
    async def parent(flow):
        await flow.with_options(id="child").call(approval)

    async with managed() as here, worker(app, here.cluster.url, queues=["celery"]):
        run = await parent.send()
        await trio.sleep(3)
        await here.api.call("DELETE", "/api/queues/%2F/workflow.approval%2Fchild")
        for _ in range(3):
            await run.signal_async("heartbeat")
            await trio.sleep(20)

        assert ["PAUSED"] == [run["state"] for run in await here.api.get(RUNS)]


@pytest.mark.usefixtures("_heavy_records")
async def test_the_redelivered_wakeups_of_a_large_run_keep_no_other_run_waiting(
    app, done, monkeypatch
):
    monkeypatch.setattr(wakeup_consumer, "WAKEUP_PREFETCH", 5)

    @app.workflow(name="approval")
    async def approval(flow, name):
        done.append(name)
        await flow.wait_for("approved")

    async with managed() as here:
        async with worker(app, here.cluster.url, queues=["celery"]):
            run = await approval.send("large")
            await trio.sleep(1)
        app.conf.broker_url = here.cluster.url
        async with app.open():
            for _ in range(5):
                await run.signal_async("other")
        async with connect(here.cluster.url) as connection, connection.channel() as channel:
            while await channel.get("workflow.approval"):
                pass  # they return as redelivered
        async with worker(app, here.cluster.url, queues=["celery"]):
            await approval.send("next")
            await trio.sleep(5)

            assert "next" in done


async def test_the_limit_counts_the_decoded_values_of_a_run(app, replays, monkeypatch):
    monkeypatch.setattr(large_runs, "BYTES_MAX", 4 * 2**20)

    @app.task(name="report", queue="reports")
    async def report(): ...

    @app.workflow(name="holder")
    async def holder(flow, value):
        await flow.call(report)

    values = {"text": "x" * 10**6, "rows": [{"name": "x" * 20, "id": 1}] * 25_000}
    async with managed() as here, worker(app, here.cluster.url, queues=["celery"]):
        for name, value in values.items():
            await holder.start_async(name, value)
        await trio.sleep(2)

        assert ["text"] == [run._history_queue[-4:] for run in replays if run.steps is not None]
