"""What a worker holds during a backlog, and how soon it reaches its full speed."""

import gc
import weakref
from functools import partial

import pytest
import trio

from leveret.tasks.endpoint.shared_loop import run_on_asyncio
from leveret.tasks.worker import prefetch


@pytest.fixture(autouse=True)
def restore_collector():
    thresholds = gc.get_threshold()
    yield
    gc.set_threshold(*thresholds)
    gc.enable()


def make_task(app, kind, on_call, **options):
    def note(self):
        on_call(self.request)

    async def note_async(self):
        note(self)

    if kind == "thread":
        return app.task(bind=True, **options)(note)
    return app.task(bind=True, async_library=kind, **options)(note_async)


async def call_in_turn(task, count):
    for _ in range(count):
        await task.send()
        await trio.sleep(1)


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("kind", ["thread", "trio", "asyncio"])
@pytest.mark.parametrize(
    ("ignore_result", "turn_off"), [(True, gc.disable), (False, partial(gc.set_threshold, 0))]
)
async def test_a_finished_call_is_freed_at_once_if_the_collector_is_off(
    app, leveret_worker, kind, ignore_result, turn_off
):
    requests = []
    task = make_task(
        app, kind, lambda one: requests.append(weakref.ref(one)), ignore_result=ignore_result
    )

    async with leveret_worker(app):
        turn_off()
        await call_in_turn(task, 3)

        assert [True, True] == [request() is None for request in requests[:-1]]


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("kind", ["thread", "trio", "asyncio"])
async def test_a_finished_call_stays_until_the_next_young_collection(app, leveret_worker, kind):
    requests = []
    task = make_task(app, kind, lambda one: requests.append(weakref.ref(one)), ignore_result=True)

    async with leveret_worker(app):
        gc.set_threshold(1_000_000)
        await call_in_turn(task, 3)
        assert [False, False] == [request() is None for request in requests[:-1]]

        gc.collect(0)
        assert [True, True] == [request() is None for request in requests[:-1]]


async def test_a_finished_asyncio_job_stays_until_the_next_young_collection():
    jobs = []

    async def run_job():
        async def work():
            pass

        jobs.append(weakref.ref(work))
        await run_on_asyncio(work)

    gc.set_threshold(1_000_000)
    for _ in range(3):
        await run_job()
    assert jobs[0]() is not None

    gc.collect(0)
    assert jobs[0]() is None


class RecordingChannel:
    def __init__(self):
        self.counts = []

    async def set_prefetch(self, count):
        self.counts.append(count)


async def test_the_prefetch_count_rises_early_and_then_changes_seldom(autojump_clock, nursery):
    channel = RecordingChannel()
    credit = prefetch.AdaptivePrefetch(2)
    await credit.start(channel, None)
    nursery.start_soon(credit.follow_runtimes)

    for _ in range(100):
        credit.record_runtime(0.000_01)
    await trio.sleep(0.03)
    assert [2, 1_002] == channel.counts

    credit.record_runtime(10.0)
    await trio.sleep(0.2)
    assert [2, 1_002] == channel.counts
    await trio.sleep(0.1)
    assert [2, 1_002, 2] == channel.counts
