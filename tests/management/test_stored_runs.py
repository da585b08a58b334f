"""Runs that sleep or have finished cost a node nothing in the background."""

from unittest.mock import patch

import trio

from leveret.broker.queues.logs.shard import Shard
from leveret.catalog.model import CatalogModel
from leveret.management.operations.problems import listing
from leveret.tasks import App
from leveret.testing.tasks import worker
from tests.support.http_api import managed


def define_reminder():
    app = App("stored", backend="rpc://", set_as_current=False)

    @app.workflow(name="reminder")
    async def reminder(flow, seconds):
        await flow.sleep(seconds)

    return app, reminder


def spy_on(owner: type, name: str):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def test_periodic_work_and_the_scrape_visit_no_stored_run(autojump_clock) -> None:
    app, reminder = define_reminder()
    async with managed(1) as here, worker(app, here.cluster.url):
        for seconds in (0, 3600):
            await reminder.start_async(str(seconds), seconds)
        await trio.sleep(30)
        with spy_on(CatalogModel, "queue_by_uid") as lookups, spy_on(Shard, "queue_state") as reads:
            await trio.sleep(30)
            await here.api.call("GET", "/metrics")

    model = lookups.call_args.args[0]
    runs = {model.queue("/", f"workflow.reminder/{seconds}").uid for seconds in (0, 3600)}
    assert not runs & {call.args[1] for call in lookups.call_args_list + reads.call_args_list}


async def test_stored_runs_do_not_delay_the_search_for_problems(
    autojump_clock, monkeypatch
) -> None:
    monkeypatch.setattr(listing, "INTERVAL_PER_QUEUE_S", 2)
    async with managed(1) as here:
        history = {"durable": True, "arguments": {"x-leveret-system": "history"}}
        for number in range(30):
            await here.api.call("PUT", f"/api/queues/%2F/workflow.order%2F{number}", history)
        await here.api.call("PUT", "/api/queues/%2F/jobs", {"durable": True})
        job = {"routing_key": "jobs", "payload": "", "payload_encoding": "string", "properties": {}}
        await here.api.call("POST", "/api/exchanges/%2F/amq.default/publish", job)
        await trio.sleep(18)
        problems = await here.api.get("/api/problems")

    assert "jobs" in [problem["subject"] for problem in problems]
