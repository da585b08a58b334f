"""A call whose waiting message an operator deletes ends as REVOKED."""

import pytest
import trio

from leveret.client import Properties, connect
from leveret.management.operations.queues.actions import cancel_delayed, discard_messages
from leveret.server import boot
from leveret.task_protocol.failures import FAILURE_HEADER
from leveret.tasks.exceptions import TaskRevokedError
from leveret.testing.tasks import worker


@pytest.fixture
def contexts(monkeypatch):
    """The contexts of the nodes that start after this fixture."""
    contexts = []
    inspector = boot.ClusterKeyInspector

    def note(context):
        contexts.append(context)
        return inspector(context)

    monkeypatch.setattr(boot, "ClusterKeyInspector", note)
    return contexts


@pytest.fixture
def operate(contexts, leveret_drops, autojump_clock):
    leveret_drops.expect("cancelled", "celery")
    return lambda operation, **arguments: operation(contexts[0], "/", "celery", **arguments)


@pytest.fixture
def feed(app):
    @app.task(name="feed", bind=True)
    async def feed(self, *, retries=False):
        if retries:
            raise self.retry(countdown=600)
        return "fed"

    return feed


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [
        (cancel_delayed, {}),
        (cancel_delayed, {"sequence": 1}),
        (discard_messages, {"sequences": [1]}),
    ],
)
async def test_a_deleted_retry_is_revoked(app, feed, operate, leveret_broker, operation, arguments):
    async with worker(app, leveret_broker.url):
        result = await feed.send(retries=True)
        await trio.sleep(5)
        assert 1 == (await operate(operation, **arguments)).messages
        with trio.fail_after(5), pytest.raises(TaskRevokedError):
            await result


async def test_a_deleted_call_with_a_countdown_is_revoked(app, feed, operate, leveret_broker):
    async with worker(app, leveret_broker.url):
        result = await feed.s().set(countdown=600).send()
        await operate(cancel_delayed)
        with trio.fail_after(5), pytest.raises(TaskRevokedError):
            await result


async def test_a_call_with_another_message_still_runs(app, feed, operate, leveret_broker):
    async with worker(app, leveret_broker.url):
        await feed.s().set(countdown=600, task_id="twice").send()
        result = await feed.s().set(countdown=60, task_id="twice").send()
        await operate(cancel_delayed, sequence=1)
        assert "fed" == await result


async def test_a_deleted_call_that_waits_for_a_worker_is_revoked(
    app, feed, operate, leveret_broker
):
    app.conf.broker_url = leveret_broker.url
    async with app.open():
        result = await feed.send()
        assert 1 == (await operate(discard_messages, sequences=[1])).messages
        with trio.fail_after(5), pytest.raises(TaskRevokedError):
            await result


@pytest.mark.parametrize(
    ("exchange", "headers"),
    [("amq.fanout", {}), ("", {"x-death": []}), ("", {FAILURE_HEADER: "{}"})],
)
async def test_what_is_left_of_an_expired_call_gets_no_end(
    app, feed, operate, leveret_broker, exchange, headers
):
    app.conf.broker_url = leveret_broker.url
    async with app.open(), connect(leveret_broker.url) as connection:
        await feed.send()
        async with connection.channel() as channel:
            await channel.bind_queue("celery", "amq.fanout")
            call = Properties(
                correlation_id="old", headers={"task": "feed", "id": "old", **headers}
            )
            await channel.publish(b"", "celery", exchange=exchange, properties=call)
        assert 1 == (await operate(discard_messages, sequences=[2])).messages
        with trio.move_on_after(5) as wait:
            await app.AsyncResult("old")

    assert wait.cancelled_caught
