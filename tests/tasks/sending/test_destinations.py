"""Every message leaves through the current destination."""

import asyncio
from contextvars import copy_context

import pytest
import trio

from leveret.tasks import App, Task, chain, chord, current_app, group, shared_task
from leveret.tasks.protocol.batch import OutgoingBatch
from leveret.tasks.sending.destinations import Capture, Destination, OutboxRow
from leveret.tasks.transport.transports import Transports


@pytest.fixture
def farm(app, monkeypatch):
    """An app that fails the test if it uses a connection."""

    @app.task(name="feed")
    def feed(*_):
        pass

    @app.task(name="shear", unique=True)
    def shear():
        pass

    @app.workflow(name="harvest")
    async def harvest(flow):
        pass

    monkeypatch.setattr(Transports, "blocking", property(lambda _: pytest.fail("it connects")))
    return app


def feed(app):
    return app.tasks["feed"]


def harvest(app):
    return app.workflows["harvest"]


WAYS = {
    "delay": (1, lambda app: feed(app).delay()),
    "apply_async": (1, lambda app: feed(app).apply_async(countdown=5, task_id="own")),
    "send, trio": (1, lambda app: trio.run(feed(app).send)),
    "send, asyncio": (1, lambda app: asyncio.run(feed(app).send())),
    "send_task": (1, lambda app: app.send_task("elsewhere")),
    "unique": (1, lambda app: app.tasks["shear"].delay()),
    "unique, send": (1, lambda app: trio.run(app.tasks["shear"].send)),
    "signature": (1, lambda app: feed(app).s().delay()),
    "chain": (1, lambda app: (feed(app).s() | feed(app).s()).delay()),
    "group": (2, lambda app: group(feed(app).s(), feed(app).s()).delay()),
    "group, send": (2, lambda app: trio.run(group(feed(app).s(), feed(app).s()).send)),
    "chord": (2, lambda app: chord([feed(app).s(), feed(app).s()])(feed(app).s())),
    "lazy chord": (2, lambda app: chord(feed(app).s(one) for one in "ab")(feed(app).s())),
    "chunks": (2, lambda app: feed(app).chunks([(1,), (2,)], 1).delay()),
    "workflow": (1, lambda app: harvest(app).delay()),
    "workflow, start": (1, lambda app: harvest(app).start("own")),
    "workflow, send": (1, lambda app: trio.run(harvest(app).send)),
    "workflow, start_async": (1, lambda app: asyncio.run(harvest(app).start_async("own"))),
    "workflow, signature": (1, lambda app: harvest(app).s().delay()),
    "state": (1, lambda app: feed(app).update_state("other", "PROGRESS")),
    "schedule": (1, lambda app: app.timetable.remove("nightly")),
}


@pytest.mark.parametrize(("count", "send"), WAYS.values(), ids=list(WAYS))
def test_a_collector_catches_every_way_of_sending(farm, count, send):
    row = OutboxRow(farm)
    row.run(send, farm)
    assert len(row.batch.messages) == count


class Recorder(Destination):
    def __init__(self):
        self.apps = []

    def submit(self, app, batch, result):
        self.apps.append(app)


@pytest.mark.parametrize("collector", [OutboxRow, lambda app: Capture(app, OutgoingBatch())])
def test_a_collector_takes_only_the_calls_that_its_owner_will_send(collector):
    own, other = (App(name, set_as_current=False) for name in ("own", "other"))
    outer = Recorder()
    inner = outer.run(collector, own)

    def hook():
        other.send_task("feed")
        return copy_context()  # as a new asyncio task does

    inner.run(hook).run(own.send_task, "feed")
    assert outer.apps == [other, own]
    assert not inner.batch.messages


class Overriding(Task):
    def apply_async(self, *args, **options):
        return super().apply_async(*args, **options)


@pytest.mark.parametrize("canvas", [chain, group])
def test_a_shared_tasks_own_method_sends_to_the_app_of_its_canvas(canvas, monkeypatch):
    monkeypatch.setattr("leveret.tasks.app.base._shared_tasks", {})
    shared_task(base=Overriding, name="graze")(lambda *_: None)
    own = App("own")
    App("current")
    outer = Recorder()

    outer.run(canvas(own.signature("graze"), own.signature("graze"), app=own).delay)

    assert outer.apps == [own]


def test_a_capture_recognizes_its_app_behind_the_proxy():
    own = App("own")
    outer = Recorder()
    inner = outer.run(Capture, current_app, OutgoingBatch())

    inner.run(own.send_task, "feed")

    assert (outer.apps, len(inner.batch.messages)) == ([], 1)
