"""Runs start in turns, or in order, by key."""

import pytest
import trio

from leveret.tasks import App
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.workflows import Cancelled, wakeup_consumer
from leveret.testing.tasks import worker


@pytest.fixture
async def app(leveret_broker):
    return App("shop", broker=leveret_broker.url, backend="rpc://", set_as_current=False)


async def test_a_new_customers_run_does_not_wait_for_anothers_backlog(
    app, autojump_clock, monkeypatch, done
):
    monkeypatch.setattr(wakeup_consumer, "WAKEUP_PREFETCH", 1)

    @app.workflow(fair_by="customer")
    async def export(flow, customer):
        await flow.call(done.append, customer)

    async with app.open():
        runs = [await export.send(customer) for customer in ["large"] * 5 + ["small"]]
        async with worker(app, app.conf.broker_url):
            for run in runs:
                await run

    assert ["large", "small"] == done[:2]


async def test_runs_of_one_key_start_in_order_even_if_later_ones_are_woken(
    app, autojump_clock, done
):
    async def apply(order, step):
        await trio.sleep(30 - 10 * step)
        done.append((order, step))

    @app.workflow(ordered_by="order")
    async def event(flow, order, step):
        await flow.call(apply, order, step)
        return await flow.wait_for("go")

    url = app.conf.broker_url
    async with app.open(), worker(app, url), worker(app, url):
        runs = [await event.send(1, step) for step in range(3)]
        cancelled, other = await event.send(1, 3), await event.send(2, 2)
        await cancelled.cancel_async()
        await runs[2].signal_async("go", "early")
        await runs[0].signal_async("go", "during the step")
        with pytest.raises(Cancelled):
            await cancelled
        assert "early" == await event.run(runs[2].id)
        for run in (runs[1], other):
            await run.signal_async("go", "late")
            assert "late" == await run

    assert [(2, 2), (1, 0), (1, 1), (1, 2)] == done


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"fair_by": "flow"}, "cannot use fair_by='flow'"),
        ({"ordered_by": "order", "fair_by": "order"}, "Remove fair_by"),
    ],
)
async def test_invalid_group_options_are_refused(app, options, text):
    async def event(flow, order):
        pass

    with pytest.raises(ImproperlyConfigured, match=text):
        app.workflow(**options)(event)
