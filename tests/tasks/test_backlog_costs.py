"""What a worker holds during a backlog, and how soon it reaches its full speed."""

import gc
import weakref

import pytest
import trio

from leveret.tasks.worker import prefetch


@pytest.fixture
def no_collections():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collections", "autojump_clock")
@pytest.mark.parametrize("kind", ["thread", "trio", "asyncio"])
@pytest.mark.parametrize("ignore_result", [False, True])
async def test_a_finished_call_is_freed_without_the_garbage_collector(
    app, leveret_worker, kind, ignore_result
):
    requests = []

    def note(self):
        requests.append(weakref.ref(self.request))

    async def note_async(self):
        note(self)

    if kind == "thread":
        task = app.task(bind=True, ignore_result=ignore_result)(note)
    else:
        task = app.task(bind=True, ignore_result=ignore_result, async_library=kind)(note_async)

    async with leveret_worker(app):
        for _ in range(3):
            await task.send()
            await trio.sleep(1)

        assert [True, True] == [request() is None for request in requests[:-1]]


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
