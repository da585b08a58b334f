"""Runs start in turns, or in order, by key."""

import pytest
import trio

from leveret.tasks import App
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.workflows import Cancelled, current_step, wakeup_consumer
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
        cancelled = await event.send(1, 3)
        other = await event.send(2, 2)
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


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_run_keeps_its_key_while_a_function_waits_for_its_retry(
    app, autojump_clock, done, is_cancelled
):
    async def book(number):
        if number == 0 and current_step().attempt == 1:
            raise ConnectionError
        done.append(number)

    @app.workflow(ordered_by="account")
    async def booking(flow, account, number):
        await flow.with_options(retries=1, backoff=3600 if is_cancelled else 5).call(book, number)

    async with app.open(), worker(app, app.conf.broker_url):
        runs = [await booking.send(7, number) for number in range(3)]
        await trio.sleep(4)
        assert [] == done
        if is_cancelled:
            await runs[0].cancel_async()
        with trio.fail_after(4):
            await runs[2]

    assert [0, 1, 2][is_cancelled:] == done


async def test_with_ordered_until_end_a_waiting_run_holds_up_only_its_own_key(
    app, autojump_clock, done, monkeypatch
):
    monkeypatch.setattr(wakeup_consumer, "WAKEUP_PREFETCH", 1)

    async def note(what):
        done.append(what)

    @app.workflow(ordered_by="account", ordered_until_end=True)
    async def booking(flow, account, name):
        await flow.call(note, name)
        if name == "first":
            await flow.call(note, await flow.wait_for("go"))

    async with app.open(), worker(app, app.conf.broker_url):
        first = await booking.send(7, "first")
        second = await booking.send(7, "second")
        await (await booking.send(8, "other"))
        await trio.sleep(10)
        await first.signal_async("go", "end of first")
        await second

    assert ["first", "other", "end of first", "second"] == done


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"ordered_until_end": True}, "Add ordered_by"),
        ({"fair_by": "flow"}, "cannot use fair_by='flow'"),
        ({"ordered_by": "order", "fair_by": "order"}, "Remove fair_by"),
    ],
)
async def test_invalid_group_options_are_refused(app, options, text):
    async def event(flow, order):
        pass

    with pytest.raises(ImproperlyConfigured, match=text):
        app.workflow(**options)(event)
