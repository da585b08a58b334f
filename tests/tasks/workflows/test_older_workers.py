"""Workers of the previous release and of this one hand runs to each other."""

import os
import runpy
import time

import pytest

from leveret.tasks.workflows import NoAnswer
from tests.support import released

WITHIN_S = 120
SHOP = """
import os
from contextvars import ContextVar
from enum import Enum
from leveret.tasks import App
from leveret.tasks.workflows import Cancelled, current_step

app = App("shop", broker=os.environ["URL"], backend="rpc://", set_as_current=False)
tenant = ContextVar("tenant", default="nobody")

def keep(value):
    return [value, current_step().key]

def stop():
    raise Cancelled

async def differ(flow):
    async def bill(name):
        tenant.set(name)
        await flow.sleep(0)
        return await flow.call(keep, tenant.get())

    seen = await flow.gather(bill("ash"), bill("birch"))
    for call in (lambda: flow.sleep(-1), lambda: flow.call(stop)):
        try:
            await call()
            seen.append(await flow.call(keep, "fine"))
        except Exception as error:
            seen.append(await flow.call(keep, type(error).__name__))
    await flow.wait_until(lambda: flow.random() < 2)
    await flow.call(keep, [flow.random(), flow.now().timestamp()])
    return seen

@app.workflow(name="begun")
async def begun(flow):
    flow.call(keep, "forgotten")
    before = await differ(flow)
    flow.query(lambda: before)
    await flow.wait_for("go")
    return before, await differ(flow)

@app.workflow(name="late")
async def late(flow, passes_time):
    now = flow.now().timestamp()
    first = await flow.call(keep, now if passes_time else 0)
    flow.query(lambda: first)
    await flow.wait_for("go")
    return first, await flow.call(keep, flow.key)

class Plan(str, Enum):
    OLD = "old"
    NEW = "new"

@app.workflow(name="account")
async def account(flow):
    return [await flow.wait_for("ping"), await flow.wait_for("ping")]

@app.workflow(name="notify")
async def notify(flow):
    await flow.with_options(id=Plan.OLD).start(account)
    await flow.signal(account.run(Plan.OLD), "ping", 1, key=Plan.OLD)
    flow.query(lambda: True)
    await flow.wait_for("go")
    await flow.signal(account.run(Plan.OLD), "ping", "repeat", key=Plan.OLD)
    await flow.signal(account.run(Plan.OLD), "ping", 2)
    return (await flow.with_options(id=Plan.NEW).start(account)).id
"""


@pytest.fixture
def shop(tmp_path, leveret_blocking_broker, monkeypatch):
    """The workflows, and a function that runs a worker of the "old" or the "new" release."""
    url = leveret_blocking_broker.url
    monkeypatch.setenv("URL", url)
    (tmp_path / "shop.py").write_text(SHOP)
    app = runpy.run_path(str(tmp_path / "shop.py"))["app"]
    environments = {"old": released.environment(tmp_path / "old"), "new": os.environ}
    yield app.workflows, lambda name: released.worker_of(name, environments[name], url, tmp_path)
    app.close()


def wait_until(condition):
    deadline = time.monotonic() + WITHIN_S
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    return result


def state_before_signal(run):
    """Wait until a run has come to its signal, and return what it has seen."""

    def ask():
        try:
            return run.query("<lambda>")
        except NoAnswer:
            return None

    return wait_until(ask)


@pytest.mark.slow
def test_a_run_replays_as_the_old_worker_began_it_and_goes_on_with_the_new_rules(shop):
    workflows, worker = shop
    with worker("old"):
        run = workflows["begun"].delay()
        seen = state_before_signal(run)
    with worker("new"):
        run.signal("go")
        before, after = run.result(WITHIN_S)

    assert seen == before  # with the same keys
    assert ["birch", "birch", "ValueError", "Cancelled"] == [value for value, _ in before]
    assert ["ash", "birch", "fine", "StepCancelled"] == [value for value, _ in after]


@pytest.mark.slow
def test_an_old_worker_continues_a_new_run_unless_it_would_give_a_step_another_time(shop):
    workflows, worker = shop
    runs = plain, timed = workflows["late"].delay(False), workflows["late"].delay(True)
    time.sleep(1.5)  # so that the worker corrects their clocks
    with worker("new"):
        seen = list(map(state_before_signal, runs))
    with worker("old"):
        for run in runs:
            run.signal("go")
        plain.result(WITHIN_S)
        wait_until(lambda: timed.status() == "PAUSED")
    with worker("new"):
        results = [run.result(WITHIN_S) for run in runs]

    assert seen == [first for first, _ in results]
    assert all(expected == key for _, (expected, key) in results)


@pytest.mark.slow
def test_a_run_keeps_the_texts_of_the_ids_and_keys_that_it_has_used(shop):
    workflows, worker = shop
    with worker("old"):
        run = workflows["notify"].delay()
        state_before_signal(run)
    with worker("new"):
        run.signal("go")
        assert "new" == run.result(WITHIN_S)
        assert [1, 2] == workflows["account"].run("Plan.OLD").result(WITHIN_S)
