"""Errors that say what a program or a test lacks."""

import pytest

from leveret.tasks import exceptions
from leveret.tasks.app import dynamic_schedule
from leveret.testing.tasks import worker


def test_skip_time_without_a_virtual_clock_names_the_fixture(app):
    with (
        pytest.raises(TypeError, match="use the fixture leveret_worker"),
        worker(app, "memory://", skip_time=True),
    ):
        pass


def test_asking_without_a_scheduler_says_how_to_start_one(
    app, leveret_blocking_broker, monkeypatch
):
    monkeypatch.setattr(dynamic_schedule, "ANSWER_TIMEOUT_S", 0.01)
    app.conf.broker_url = leveret_blocking_broker.url

    with app, pytest.raises(exceptions.TimeoutError, match=r"no scheduler .*leveret beat"):
        app.timetable.ask().get()
