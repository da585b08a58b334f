"""A call follows every change of its task and of the settings."""

from itertools import cycle
from types import SimpleNamespace

import pytest

from leveret.tasks import Task
from leveret.tasks.transport.blocking_transport import BlockingTransport


@pytest.fixture
def sent(app, monkeypatch):
    """The messages that reach the transport."""
    messages = []
    monkeypatch.setattr(BlockingTransport, "send", lambda _, batch: messages.extend(batch.messages))
    monkeypatch.setattr(app._results, "reply_to", lambda: "replies")
    return messages


def test_a_call_follows_changes_of_the_task_and_the_settings(app, sent):
    ping = app.task(name="ping")(lambda: None)
    source = SimpleNamespace(task_default_priority=2)

    def priority():
        ping.delay()
        return sent[-1].properties.priority

    assert 0 == priority()
    app.conf.task_default_priority = 1
    assert 1 == priority()
    del app.conf["task_default_priority"]
    app.config_from_object(source)
    assert 2 == priority()
    source.task_default_priority = 3
    assert 3 == priority()
    ping.priority = 4
    assert 4 == priority()
    app.conf.task_default_delivery_mode = "transient"
    ping.delay()
    assert 1 == sent[-1].properties.delivery_mode


def test_an_overridden_signature_may_return_a_chain(app, sent):
    class Logged(Task):
        def signature(self, *args, **options):
            return super().signature(*args, **options) | app.signature("log")

    add = app.task(name="add", base=Logged)(lambda x, y: x + y)
    add.apply_async((2, 2), priority=1)

    assert ["add"] == [message.properties.headers["task"] for message in sent]


def test_each_call_reads_a_property_of_its_task_once(app, sent):
    queues = cycle(["left", "right"])

    class Alternating(Task):
        queue = property(lambda _: next(queues))

    ping = app.task(name="ping", base=Alternating)(lambda: None)
    for _ in range(4):
        ping.delay()

    assert ["left", "left", "right", "right"] == sorted(one.routing_key for one in sent)
