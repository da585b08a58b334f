"""Starts that cancel the open run take turns, also if they come at the same moment."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from leveret.tasks import App
from leveret.tasks.workflows import Cancelled

TEXTS = ["a", "b", "c", "d"]


@pytest.fixture
def index():
    app = App("search", backend="rpc://", set_as_current=False)

    @app.workflow(name="index")
    async def index(flow, text):
        await flow.wait_for("go")
        return text

    return index.with_options(if_exists="cancel")


@pytest.mark.parametrize("is_open", [False, True])
async def test_each_start_begins_a_run(index, is_open, leveret_worker, autojump_clock):
    runs = {}

    async def start(text):
        runs[text] = await index.start_async("7", text)

    async with leveret_worker(index.app):
        if is_open:
            await index.start_async("7", "old")
        async with trio.open_nursery() as nursery:
            for text in TEXTS:
                nursery.start_soon(start, text)
        assert [run.is_new for run in runs.values()] == [True] * len(TEXTS)
        await index.run("7").signal_async("go")
        last = await index.run("7")
        assert await runs.pop(last) == last
        for run in runs.values():
            with pytest.raises(Cancelled):
                await run


@pytest.mark.slow
def test_threads_take_turns(index, leveret_worker):
    with leveret_worker(index.app), ThreadPoolExecutor(len(TEXTS)) as pool:
        index.start("7", "old")
        runs = list(pool.map(lambda text: index.start("7", text), TEXTS))
        assert [run.is_new for run in runs] == [True] * len(TEXTS)
        index.run("7").signal("go")
        assert index.run("7").result(60) in TEXTS
