"""Marks that travel with tasks, as Celery's do."""

import pytest
import trio

from leveret.client import Properties, connect
from leveret.task_protocol.names import REVOCATION_STREAM, REVOCATION_STREAM_ARGUMENTS
from leveret.task_protocol.revocations import STAMPS_HEADER
from leveret.tasks import chain, chord, group
from leveret.tasks.control import stamps_of
from leveret.tasks.exceptions import ImproperlyConfigured, TaskRevokedError
from leveret.tasks.sending.signature import signature
from leveret.tasks.stamps import StampingVisitor
from leveret.testing.tasks import worker


def add(*args):
    return signature("add", args)


class Numbered(StampingVisitor):
    """Stamps each task with a number, and has the call of each go to a queue."""

    def __init__(self):
        self.asked = []

    def on_signature(self, sig, **headers):
        self.asked.append("signature")
        return {"number": len(self.asked), "queue": "feeds", "stamped_headers": ["number"]}

    def on_callback(self, callback, **header):
        self.asked.append("callback")
        return {}

    def on_chain_start(self, chain, **headers):
        self.asked.append("chain")
        return {"flow": "import"}

    def on_group_start(self, group, **headers):
        self.asked.append("group")
        return {}

    def on_chord_body(self, sig, **header):
        self.asked.append("body")
        return {"last": True}


def test_stamps_stand_in_the_options_by_their_names():
    task = add(1)
    task.stamp(customer="hare")
    assert {"customer": "hare", "stamped_headers": ["customer"]} == task.options

    task.stamp(customer="fox", order=7)
    assert {"customer", "order"} == set(task.options["stamped_headers"])
    assert ("fox", 7) == (task.options["customer"], task.options["order"])

    task.stamp(customer="owl", append_stamps=True)
    assert ["owl", "fox"] == task.options["customer"]


def test_a_call_does_not_change_stamps():
    task = add(1)
    task.stamp(customer="hare")

    assert "hare" == task.clone(customer="fox", queue="feeds").options["customer"]


def test_a_visitor_needs_the_methods_and_no_base() -> None:
    class Numbers:
        def on_signature(self, sig, **headers):
            return {"number": 7}

        on_callback = on_errback = on_signature

    task = signature("add", (1, 1))
    task.stamp(visitor=Numbers())

    assert 7 == task.options["number"]


def test_a_visitor_is_asked_for_each_task_in_its_place():
    visitor = Numbered()
    first = add(1)
    first.link(add(9))
    flow = chain(first, chord([add(2), add(3)], add()))

    flow.stamp(visitor)

    assert ["chain", "callback", "signature", "signature"] == visitor.asked[:4]
    assert ["group", "signature", "signature", "body", "signature"] == visitor.asked[4:]
    before, both = flow.tasks
    assert {"number", "flow", "queue", "stamped_headers", "link"} == before.options.keys()
    assert {"number", "flow"} == set(before.options["stamped_headers"])
    assert "import" == before.options["link"][0].options["flow"]
    assert both.body.options["last"]
    assert "last" not in both.tasks[0].options


async def test_a_running_task_finds_its_stamps_wherever_it_stands(
    app, leveret_worker, autojump_clock
):
    seen = []

    @app.task(bind=True, max_retries=1)
    async def look(self, *_):
        seen.append(self.request.stamps)
        if self.request.retries == 0:
            raise self.retry(countdown=1)

    flow = look.s() | group(look.s(), look.s()) | look.s()
    flow.stamp(customer="hare")
    async with leveret_worker(app):
        await (await flow.send())

    assert [{"customer": "hare"}] * 8 == seen


async def test_tasks_are_revoked_by_a_stamp_in_later_workers_too(
    app, leveret_broker, autojump_clock
):
    @app.task
    async def work():
        return "done"

    async with worker(app, leveret_broker.url) as first:
        stamped = work.s()
        stamped.stamp(customer=["hare", "fox"])
        results = [await app.call_async(one, countdown=20) for one in (stamped, work.s())]
        async with connect(leveret_broker.url) as connection, connection.channel() as channel:
            await channel.declare_queue(REVOCATION_STREAM, arguments=REVOCATION_STREAM_ARGUMENTS)
            headers = {STAMPS_HEADER: '{"customer": "fox"}'}
            await channel.publish(b"", REVOCATION_STREAM, properties=Properties(headers=headers))
        first.stop()
        await trio.sleep(1)
    async with worker(app, leveret_broker.url):
        with pytest.raises(TaskRevokedError):
            await results[0]
        assert "done" == await results[1]


@pytest.mark.parametrize("written", ["hare", ["=hare"], [], None, 7 * ["customer"]])
def test_stamps_that_are_written_otherwise_are_refused(written):
    with pytest.raises(ImproperlyConfigured, match="NAME=VALUE"):
        stamps_of(written)
