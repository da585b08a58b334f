"""A run that nothing will wake up is repaired or paused within a minute, and no other run is."""

from __future__ import annotations

from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest
import trio

from leveret.client import connect
from leveret.jobs.workflows import watchdog
from leveret.tasks import App
from leveret.tasks.workflows import UnknownRun
from leveret.testing.tasks import worker
from tests.support.http_api import managed
from tests.support.management.lost_calls import take_away
from tests.support.management.workflows import RUNS


class Office:
    def __init__(self) -> None:
        self.app = app = App("office", backend="rpc://", set_as_current=False)

        @app.task(name="report", queue="reports", shared=False)
        async def report():
            return "reported"

        @app.task(name="archive", acks_late=False, shared=False)
        async def archive():
            await trio.sleep(50)

        @app.workflow(name="approval")
        async def approval(flow):
            await flow.wait_for("approved")

        @app.workflow(name="reminder")
        async def reminder(flow, seconds):
            await flow.sleep(seconds)

        @app.workflow(name="parent")
        async def parent(flow):
            await flow.call(approval)

        @app.workflow(name="reporting")
        async def reporting(flow):
            await flow.call(report)

        @app.workflow(name="archiving")
        async def archiving(flow):
            await flow.call(archive)

        self.approval = approval
        self.reminder = reminder
        self.parent = parent
        self.report = report
        self.reporting = reporting
        self.archiving = archiving


@asynccontextmanager
async def office_on(nodes: int = 1):
    office = Office()
    async with managed(nodes) as here, worker(office.app, here.cluster.url, queues=["celery"]):
        yield office, here.api


async def remove(api, queue: str, suffix: str = "") -> None:
    answer = await api.call("DELETE", f"/api/queues/%2F/{quote(queue, safe='')}{suffix}")
    assert answer.status < 300


async def states(api) -> dict[str, str]:
    return {
        run["workflow"]: f"{run['state']} {run['reason']}".strip() for run in await api.get(RUNS)
    }


async def test_runs_that_lost_their_history_child_or_task_are_paused(autojump_clock) -> None:
    async with office_on(3) as (office, api):
        await office.reminder.start_async("1", 3600)
        await office.parent.start_async("1")
        await office.reporting.start_async("1")
        await trio.sleep(3)
        child = (await api.get(f"{RUNS}/parent/1"))["waits_for"][0]["key"]
        await remove(api, "workflow.reminder/1", "/contents")
        await remove(api, f"workflow.approval/{child}")
        await take_away(api, "reports")
        await trio.sleep(40)
        paused = await states(api)

        await api.call("POST", f"{RUNS}/reminder/1/cancel")
        for name in ("parent", "reporting"):
            await api.call("POST", f"{RUNS}/{name}/1/retry", {"step": "1"})
        await trio.sleep(3)
        retried = await states(api)
        reports = await api.get("/api/queues/%2F/reports")

    assert {
        "reminder": "PAUSED The run's history was deleted, for example by a purge, so the run "
        "cannot continue.",
        "parent": f"PAUSED Step 1 waits for the run {child} of approval, which was deleted.",
        "reporting": "PAUSED Step 1 waits for the task report, which is neither in a queue nor "
        "running.",
    } == paused
    assert dict.fromkeys(("parent", "approval", "reporting"), "RUNNING") == retried
    assert 1 == reports["messages"]


@pytest.mark.parametrize("interval_s", [0.7, 7, 45])
async def test_a_run_is_paused_and_stays_so_while_a_caller_looks(
    autojump_clock, interval_s
) -> None:
    async with office_on() as (office, api):
        run = await office.reporting.start_async("1")
        await trio.sleep(0.3)
        await take_away(api, "reports")
        for _ in range(int(45 / interval_s)):
            await run.query_async("")
            await trio.sleep(interval_s)
        with trio.move_on_after(1):
            await office.reporting.run("1")

        assert "PAUSED" == await run.status_async()
        assert (await states(api))["reporting"].startswith("PAUSED Step 1 waits")


async def test_a_forced_cancel_ends_a_run_whose_task_is_lost(autojump_clock) -> None:
    async with office_on() as (office, api):
        run = await office.reporting.start_async("1")
        await trio.sleep(3)
        await take_away(api, "reports")
        await trio.sleep(45)
        await run.cancel_async(force=True)
        await trio.sleep(3)

        assert (await states(api))["reporting"].startswith("CANCELLED")


async def test_a_lost_timer_is_replaced(autojump_clock) -> None:
    async with office_on() as (office, api):
        await office.reminder.start_async("1", 30)
        await trio.sleep(3)
        await remove(api, "workflow.reminder")
        await trio.sleep(45)
        assert {"reminder": "SUCCESS"} == await states(api)


@pytest.mark.parametrize("lost", ["start", "signal"])
async def test_a_lost_wakeup_is_replaced_once(autojump_clock, lost) -> None:
    office = Office()
    async with managed() as here:
        api = here.api
        url = here.cluster.url
        office.app.conf.broker_url = url
        async with worker(office.app, url) if lost == "signal" else office.app.open():
            await office.approval.start_async("1")
            await trio.sleep(3)
        await api.call("POST", f"{RUNS}/approval/1/signal", {"name": "approved"})
        await remove(api, "workflow.approval", "/contents")
        await trio.sleep(80)
        assert 1 == (await api.get("/api/queues/%2F/workflow.approval"))["messages"]
        async with worker(office.app, url):
            await trio.sleep(3)
        assert {"approval": "SUCCESS"} == await states(api)


async def test_a_queue_without_a_start_is_listed_as_paused(autojump_clock) -> None:
    async with office_on() as (office, api):
        await trio.sleep(1)
        ghost = {"durable": True, "arguments": {"x-queue-type": "classic"}}
        await api.call("PUT", "/api/queues/%2F/workflow.approval%2F1", ghost)
        await trio.sleep(40)
        assert {"approval": "PAUSED The run has a queue, but was never started."} == await states(
            api
        )
        await office.approval.start_async("1")
        await trio.sleep(3)
        assert {"approval": "RUNNING"} == await states(api)


async def test_healthy_runs_are_read_once_and_left_alone(autojump_clock, monkeypatch) -> None:
    read = []
    published = []
    waits_of = watchdog.waits_of

    def counted(history, *args, **kwargs):
        read.append(history.start.id)
        return waits_of(history, *args, **kwargs)

    async def publish(*args):
        published.append(args)

    monkeypatch.setattr(watchdog, "waits_of", counted)
    monkeypatch.setattr(watchdog, "publish_records", publish)
    async with office_on() as (office, api):
        await office.reminder.start_async("1", 3600)
        for workflow in (office.parent, office.reporting, office.archiving):
            await workflow.start_async("1")
        await trio.sleep(70)
        found = await states(api)

    running = dict.fromkeys(("reminder", "parent", "approval", "reporting"), "RUNNING")
    assert running | {"archiving": "SUCCESS"} == found
    assert (5, 5, []) == (len(read), len(set(read)), published)


@pytest.mark.parametrize("waits", ["before the purge", "after the purge", "after the pause"])
@pytest.mark.parametrize("is_starter", [True, False])
async def test_the_result_of_a_purged_run_is_an_error_that_says_so(
    autojump_clock, waits, is_starter
) -> None:
    async def purge_after(seconds: float) -> None:
        await trio.sleep(seconds)
        await remove(api, "workflow.approval/1", "/contents")

    async with office_on() as (office, api), trio.open_nursery() as nursery:
        started = await office.approval.start_async("1")
        nursery.start_soon(purge_after, 30)
        await trio.sleep({"before the purge": 0, "after the purge": 31}.get(waits, 90))
        with trio.fail_after(120), pytest.raises(UnknownRun, match="its history was purged"):
            await (started if is_starter else office.approval.run("1"))


async def test_waiting_for_a_result_adds_nothing_to_a_sound_history(autojump_clock) -> None:
    async with office_on() as (office, api):
        await (await office.reminder.start_async("1", 40))
        await office.reminder.start_async("2", 40)
        await trio.sleep(50)
        queues = [await api.get(f"/api/queues/%2F/workflow.reminder%2F{id_}") for id_ in "12"]

    assert queues[0]["messages"] == queues[1]["messages"]


async def test_only_an_ordered_run_whose_start_was_purged_is_paused(autojump_clock) -> None:
    app = App("bank", backend="rpc://", set_as_current=False)

    @app.workflow(name="book", ordered_by="account", ordered_until_end=True)
    async def book(flow, account):
        await flow.sleep(3600 * account)

    async def by_run() -> dict[str, str]:
        return {run["run"]: run["state"].lower() for run in await here.api.get(RUNS)}

    async with managed() as here:
        app.conf.broker_url = here.cluster.url
        async with app.open():
            await book.start_async("lost", 0)
        await remove(here.api, "workflow.book", "/contents")
        async with worker(app, here.cluster.url):
            for run in ("first", "second"):
                await book.start_async(run, 1)
            await trio.sleep(60)
            assert {"lost": "paused", "first": "running", "second": "running"} == await by_run()
            assert (await here.api.call("POST", f"{RUNS}/book/lost/resume", {})).status < 300
            await trio.sleep(10)
            assert "success" == (await by_run())["lost"]


@pytest.mark.parametrize("busy_with", ["timers", "a function", "tasks"])
async def test_a_busy_run_stays_paused_while_its_task_is_lost(
    autojump_clock, busy_with, caplog
) -> None:
    office = Office()
    ticks = []

    @office.app.task(name="tick", acks_late=False, shared=False)
    async def tick(seconds=3):
        await trio.sleep(seconds)
        ticks.append(seconds)

    async def work(seconds):
        await tick.run(seconds)

    async def keep_busy(flow):
        while True:
            if busy_with == "timers":
                await flow.sleep(3)
            await flow.call(*{"timers": (work, 0), "tasks": (tick,)}.get(busy_with, (work, 95)))

    @office.app.workflow(name="busy")
    async def busy(flow):
        await flow.gather(flow.call(office.report), keep_busy(flow))

    async with managed() as here, worker(office.app, here.cluster.url, queues=["celery"]):
        run = await busy.start_async("1")
        await trio.sleep(45)
        assert {"busy": "RUNNING"} == await states(here.api)
        await take_away(here.api, "reports")
        await trio.sleep(45)
        ticks.clear()
        for _ in range(3):
            assert (await states(here.api))["busy"].startswith("PAUSED Step 1.1.1 waits")
            assert "PAUSED" == await run.status_async()
            await trio.sleep(4)
        assert ticks
        await here.api.call("POST", f"{RUNS}/busy/1/retry", {"step": "1.1.1"})
        await trio.sleep(95 if busy_with == "a function" else 5)
        assert {"busy": "RUNNING"} == await states(here.api)
        assert 1 == (await here.api.get("/api/queues/%2F/reports"))["messages"]
    assert 1 == caplog.text.count("is paused")


@pytest.mark.parametrize("ends_at_once", [True, False])
async def test_a_run_that_gives_up_its_lost_task_is_paused_no_more(
    autojump_clock, ends_at_once
) -> None:
    office = Office()

    async def work():
        await trio.sleep(60)

    @office.app.workflow(name="hedged")
    async def hedged(flow):
        await flow.first(flow.call(office.report), flow.call(work))
        if not ends_at_once:
            await flow.wait_for("approved")

    async with managed() as here, worker(office.app, here.cluster.url, queues=["celery"]):
        await hedged.start_async("1")
        await trio.sleep(3)
        await take_away(here.api, "reports")
        await trio.sleep(55)
        assert (await states(here.api))["hedged"].startswith("PAUSED")
        await trio.sleep(3 if ends_at_once else 20)
        assert {"hedged": "SUCCESS" if ends_at_once else "RUNNING"} == await states(here.api)


async def test_busy_runs_take_turns_within_a_budget(autojump_clock, monkeypatch) -> None:
    office = Office()
    read = []
    load_history = watchdog.load_history

    async def counted(context, queue):
        read.append(queue.name)
        return await load_history(context, queue)

    async def work():
        await trio.sleep(100)

    @office.app.workflow(name="working")
    async def working(flow):
        await flow.call(work)

    monkeypatch.setattr(watchdog, "load_history", counted)
    monkeypatch.setattr(watchdog, "BUSY_RECORDS_PER_SWEEP", 4)
    async with managed() as here, worker(office.app, here.cluster.url):
        for number in range(10):
            await working.start_async(str(number))
        await trio.sleep(90)
    assert 3 < len(read) == len(set(read)) < 10


async def test_a_step_behind_an_ordinary_message_pauses_no_run(autojump_clock) -> None:
    office = Office()
    async with managed() as here, worker(office.app, here.cluster.url, queues=["celery"]):
        async with connect(here.cluster.url) as client, client.channel() as channel:
            await channel.declare_queue("reports")
            await channel.publish({"hello": 1}, "reports")
        call = await office.report.send()
        await office.reporting.start_async("7")
        await trio.sleep(60)

        assert (await states(here.api))["reporting"].startswith("RUNNING")
        assert "ready" == (await here.api.get(f"/api/tasks/%2F/{call.id}"))["place"]
