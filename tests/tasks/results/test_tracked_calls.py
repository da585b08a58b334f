"""A tracked call exists for its caller as soon as the broker has confirmed it."""

import pytest

from leveret.client.core.message import BaseMessage
from leveret.tasks import group
from leveret.tasks.results.reader import Results


@pytest.fixture
def add(app, leveret_blocking_broker, monkeypatch):
    """A tracked task, whose states are pushed to its caller later than the test ends."""
    take_reply = Results.take_reply

    def drop_pushed(self, reply, cache=None):
        if not isinstance(reply, BaseMessage):
            take_reply(self, reply, cache)

    monkeypatch.setattr(Results, "take_reply", drop_pushed)
    app.conf.broker_url = leveret_blocking_broker.url

    @app.task(track_called=True)
    def add(x, y):
        return x + y

    yield add
    app.close()


def test_a_call_exists_before_its_state_is_pushed(add):
    result = add.delay(1, 2)

    assert add.AsyncResult(result.id).exists()
    assert ["PENDING"] == [state for state, _ in result.history]


def test_the_members_of_a_group_exist(add):
    members = group(add.s(number, 1) for number in range(3)).delay().results

    assert [True] * 3 == [member.exists() for member in members]


def test_a_call_exists_after_its_pipeline(app, add):
    with app.pipeline():
        result = add.delay(1, 2)

    assert result.exists()


async def test_an_awaited_call_exists(add):
    assert (await add.send(1, 2)).exists()


def test_an_untracked_call_has_no_state(add):
    assert [] == add.apply_async((1, 2), track_called=False).history
