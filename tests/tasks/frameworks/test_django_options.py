"""Django's ways in the matrix of tests/tasks/sending/test_option_matrix.py."""

from datetime import timedelta

import pytest
from django.db import connections, transaction

from leveret.task_protocol import clock
from leveret.tasks.django import backend, outbox
from tests.support.tasks.option_probes import (
    ALWAYS_REFUSED,
    DELAY_S,
    PROBES,
    Farm,
    Way,
    observe,
)
from tests.support.waiting import wait_until
from tests.tasks.frameworks.test_django import database, task, task_backends  # noqa: F401

pytestmark = [
    pytest.mark.slow,
    pytest.mark.unwatched("it tests the senders, and each way takes a second"),
    pytest.mark.usefixtures("database"),
]
farms = []


def committed(send):
    def in_transaction(farm, cell):
        from leveret.tasks.django.models import OutboxCall  # noqa: PLC0415 - when Django is ready

        try:
            with transaction.atomic():
                send(farm, cell)
            wait_until(lambda: not OutboxCall.objects.exists())
        finally:
            connections.close_all()

    return in_transaction


@task
def probe(tag):
    farms[-1].begin(tag)[1].has_finished = True


def enqueue(_farm, cell):
    """Django has only three options, and refuses any other name itself."""
    chosen = {
        "queue": {"queue_name": "mails"},
        "priority": {"priority": 100},
        "eta": {"run_after": clock.now() + timedelta(seconds=DELAY_S)},
    }
    probe.using(**chosen.get(cell.name, {})).enqueue(cell.tag())


OUTBOX_WAYS = {
    "apply_async_on_commit": lambda farm, cell: farm.probe.apply_async_on_commit(
        (cell.tag(),), **cell.options
    ),
    "send_on_commit": lambda farm, cell: outbox.send_on_commit(
        farm.app, farm.probe.s(cell.tag()).set(**cell.options)
    ),
}


@pytest.mark.parametrize("name", OUTBOX_WAYS)
async def test_each_option_applies_or_is_refused_in_the_outbox(
    name, leveret_worker, autojump_clock
):
    # The result of a duplicate tells of it, as the matrix shows for SQLAlchemy.
    way = Way(committed(OUTBOX_WAYS[name]), absent=frozenset({"raise_on_duplicate"}))

    found = await observe(way, Farm(), leveret_worker, autojump_clock)

    assert {} == found, str(found)


@pytest.mark.parametrize("send", [enqueue, committed(enqueue)], ids=["at once", "on commit"])
async def test_each_option_of_djangos_tasks_applies(
    send, leveret_worker, autojump_clock, monkeypatch
):
    monkeypatch.setattr(backend, "_apps", {})
    app = task_backends["default"].app
    own = {name: app.conf[name] for name in ("task_queues", "task_default_queue")}
    farms[:] = [Farm(app)]
    app.conf.update(own)
    shows = {
        "queue": lambda _, seen: seen.request.delivery_info["queue"] == "mails",
        "priority": lambda _, seen: seen.request.priority >= 9,
    }
    absent = (PROBES.keys() | ALWAYS_REFUSED.keys()) - {"queue", "priority", "eta"}

    way = Way(send, absent=absent, shows=shows)
    found = await observe(way, farms[0], leveret_worker, autojump_clock)

    assert {} == found, str(found)
