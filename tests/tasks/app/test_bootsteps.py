"""Parts of a program that begin and end with its workers."""

from collections import Counter
from unittest.mock import patch

import pytest
import trio

from leveret.task_protocol import clock
from leveret.tasks import Queue
from leveret.tasks.bootsteps import Consumer, ConsumerStep, StartStopStep, in_order
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.protocol import serialization
from leveret.tasks.worker.intake.stalls import LoopProbe


async def test_steps_begin_and_end_with_a_worker_in_their_order(app, leveret_worker, caplog):
    told = []

    class Database(StartStopStep):
        def start(self, worker):
            told.append(("open", worker.hostname))

        def stop(self, worker):
            told.append("close")

    class Report(StartStopStep):
        requires = (Database, "celery.worker.components:Pool")

        def start(self, worker):
            told.append("report")

        def stop(self, worker):
            told.append("reported")
            raise SystemExit

    class Never(StartStopStep):
        enabled = False

        def start(self, worker):
            pytest.fail("it is off")

    for step in (Report, Never, Database):
        app.steps["worker"].add(step)

    async with leveret_worker(app, hostname="w1@field"):
        assert [("open", "w1@field"), "report"] == told

    assert ["reported", "close"] == told[2:]
    assert "could not stop the bootstep Report" in caplog.text


async def test_a_consumer_step_handles_plain_messages(app, leveret_worker, autojump_clock):
    taken = []

    class Orders(ConsumerStep):
        def get_consumers(self, channel):
            queues = [Queue("orders")]
            return [Consumer(channel, queues, callbacks=[self.handle], accept=["json"])]

        def handle(self, body, message):
            taken.append((body, message.delivery_info["redelivered"]))
            if body == "bad":
                raise LookupError(body)
            if body == "again" and not message.delivery_info["redelivered"]:
                message.requeue()
            else:
                message.ack()

    app.steps["consumer"].add(Orders)
    async with leveret_worker(app):
        await trio.sleep(1)
        for value, kind in (("again", "json"), ("ours", "msgpack"), ("bad", "json"), (7, "json")):
            written = serialization.encode(value, kind)
            await app._transports.opened.inner.channel.publish(
                written.body, "orders", properties=written.to_properties({}), mandatory=True
            )
        await app._transports.opened.inner.channel.publish(b"no type", "orders")
        await trio.sleep(5)
        channel = app._transports.opened.inner.channel
        kept = await channel.declare_queue("celery.failed-calls.orders", passive=True)
        assert kept.message_count == 2

    # What a callback could not handle comes once more.
    expected = [("again", False), ("again", True), ("bad", False), ("bad", True), (7, False)]
    assert Counter([*expected, (b"no type", False)]) == Counter(taken)


def test_steps_that_require_each_other_are_refused():
    class One(StartStopStep):
        pass

    class Other(StartStopStep):
        requires = (One,)

    One.requires = (Other,)
    with pytest.raises(ImproperlyConfigured, match="require each other"):
        in_order([One, Other])


async def test_the_timer_calls_functions_until_they_are_cancelled(
    app, leveret_worker, autojump_clock, caplog
):
    calls = []

    class Probe(StartStopStep):
        requires = ("celery.worker.components:Timer",)

        def start(self, worker):
            repeated = worker.timer.call_repeatedly(2, calls.append, ("repeated",), priority=10)
            worker.timer.call_after(1, lambda: 1 / 0)
            worker.timer.call_after(7, repeated.cancel)
            worker.timer.call_at(clock.now(), worker.timer.call_after, (9, calls.append, ["once"]))

    app.steps["worker"].add(Probe)
    async with leveret_worker(app):
        await trio.sleep(20)

    assert ["repeated", "repeated", "repeated", "once"] == calls
    assert 1 == caplog.text.count("ZeroDivisionError")


async def test_the_timer_pauses_while_the_asyncio_loop_is_blocked(
    app, leveret_worker, autojump_clock
):
    calls = []

    async with leveret_worker(app) as worker:
        with patch.multiple(LoopProbe, is_blocked=True, is_healthy=False):
            worker.timer.call_repeatedly(2, calls.append, ("alive",))
            await trio.sleep(20)
        assert [] == calls
        await trio.sleep(3)

    assert ["alive", "alive"] == calls
