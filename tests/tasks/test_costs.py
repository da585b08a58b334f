"""A small chord takes only a few requests, log entries and syncs."""

from leveret.tasks import chord
from tests.tasks.costs import check_budget


async def test_a_chord_of_three_tasks_stays_within_its_budget(app, leveret_worker, autojump_clock):
    @app.task
    async def noop():
        pass

    async def call_and_wait():
        await (await app.call_async(chord([noop.s() for _ in range(3)], noop.si())))

    async with leveret_worker(app):
        await check_budget(
            call_and_wait, {"methods": 8, "entries": 10.5, "syncs": 10, "node tasks": 0}
        )
