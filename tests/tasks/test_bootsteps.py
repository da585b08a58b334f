"""Parts of a program that begin and end with its workers."""

from collections import Counter

import pytest
import trio

from leveret.tasks import Queue
from leveret.tasks.bootsteps import Consumer, ConsumerStep, StartStopStep, in_order
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.protocol import serialization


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


async def test_a_worker_takes_messages_that_are_no_tasks(app, leveret_worker, autojump_clock):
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
            await app._async_transport.channel.publish(
                written.body, "orders", properties=written.to_properties({}), mandatory=True
            )
        await app._async_transport.channel.publish(b"no type", "orders")
        await trio.sleep(5)
        channel = app._async_transport.channel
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
