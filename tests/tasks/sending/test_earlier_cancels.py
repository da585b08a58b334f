"""A cancel discards only the calls that were made before it. A later one runs, or is refused."""

from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from uuid import uuid4

import pytest
import trio

from leveret.task_protocol import clock
from leveret.task_protocol.revocations import REUSE_AFTER_S
from leveret.tasks import App, chord, group
from leveret.tasks.config import dialects
from leveret.tasks.sending.outbox.rows import serialize_call
from leveret.tasks.sending.outbox.sender import _parse, _send_messages
from leveret.tasks.sending.outbox.table import Row
from leveret.tasks.transport.revocations import revoke
from leveret.testing.patches import replaced
from leveret.testing.tasks import worker

IDS = {"ID": "reminder-7", "UUID": str(uuid4())}
WAYS = {
    "alone": lambda call, other: call,
    "unique": lambda call, other: call.set(unique_key="a"),
    "chain": lambda call, other: other | call,
    "group": lambda call, other: group(other, call),
    "chord": lambda call, other: chord([other], call),
    "link": lambda call, other: other.set(link=call),
}


@pytest.fixture
def ran():
    return []


@pytest.fixture
def remind(app, ran):
    @app.task(name="remind")
    async def remind(name):
        ran.append(name)

    return remind


@pytest.fixture
def other(app, leveret_blocking_broker):
    """Another process's app."""
    app.conf.broker_url = url = leveret_blocking_broker.url
    with app, App("web", broker=url, backend="rpc://", set_as_current=False) as other:
        yield other


@pytest.fixture
def shift_clock():
    """Unlike `monkeypatch`, this can't put back the clock of a worker that has ended."""
    now = clock.now
    with ExitStack() as shifts:
        yield lambda seconds: shifts.enter_context(
            replaced(clock, "now", lambda: now() + timedelta(seconds=seconds))
        )


def marked(remind, mark):
    call = remind.si("marked")
    if mark == "stamp":
        call.stamp(customer=17)
    return call.set(task_id=IDS[mark]) if mark in IDS else call


def cancel(app):
    app.control.revoke(IDS.values())
    app.control.revoke_by_stamped_headers(["customer=17"])


@pytest.mark.parametrize("backend", ["rpc://", None])
def test_a_call_after_the_cancel_is_refused(app, remind, other, backend):
    app.conf.result_backend = backend
    cancel(other)

    for mark in *IDS, "stamp":
        for name, way in WAYS.items():
            if backend or name != "chord":
                with pytest.raises(ValueError, match="was revoked"):
                    way(marked(remind, mark), remind.si("other")).delay()
        with app.pipeline(), pytest.raises(ValueError, match="was revoked"):
            marked(remind, mark).delay()
        if backend:
            with pytest.raises(ValueError, match="was revoked"):
                chord(remind.si(one) for one in "ab")(marked(remind, mark))
    assert 0 == app.control.purge()


def test_a_signature_that_was_frozen_before_the_cancel_of_its_stamp_is_sent(app, remind, other):
    earlier = marked(remind, "stamp")
    later = marked(remind, "stamp")
    frozen = earlier.freeze()
    cancel(app)
    later.freeze()

    assert frozen.id == earlier.delay().id
    with pytest.raises(ValueError, match="was revoked"):
        later.delay()


def test_celery_mode_accepts_it(remind, other, monkeypatch):
    cancel(other)
    monkeypatch.setattr(dialects, "current", dialects.CELERY)

    assert "REVOKED" == marked(remind, "ID").delay().state


@pytest.mark.parametrize("mark", [*IDS, "stamp"])
def test_an_outbox_refuses_a_call_after_the_cancel(app, remind, other, shift_clock, mark):
    def row():
        return _parse(Row(1, serialize_call(app, marked(remind, mark))[1]))

    before = row()
    cancel(other)
    shift_clock(5)

    assert 1 == len(_send_messages(app, before))  # a worker discards it
    with pytest.raises(ValueError, match="was revoked"):
        _send_messages(app, row())
    cancel(app)
    with pytest.raises(ValueError, match="was revoked"):
        row()


@pytest.mark.parametrize("mark", ["ID", "stamp"])
async def test_a_worker_that_has_heard_the_cancel_runs_a_much_later_call(
    app, remind, ran, leveret_worker, autojump_clock, shift_clock, mark
):
    async with leveret_worker(app):
        await marked(remind, mark).set(countdown=5).send()
        cancel = partial(revoke, ids=[IDS["ID"]], stamps={"customer": 17})
        await app._transports.opened.inner.run_operation(cancel)
        with pytest.raises(ValueError, match="was revoked"):
            await marked(remind, mark).send()
        await trio.sleep(10)
        shift_clock(2 * REUSE_AFTER_S)
        await (await marked(remind, mark).send())

    assert ["marked"] == ran


async def test_a_schedule_says_that_its_id_is_revoked(
    app, remind, ran, leveret_broker, autojump_clock, caplog
):
    entry = {"task": "remind", "args": ["tick"], "schedule": 10.0}
    app.conf.beat_schedule = {"each": entry | {"options": {"task_id": IDS["ID"]}}}
    async with worker(app, leveret_broker.url, beat=True):
        await trio.sleep(25)
        await app._transports.opened.inner.run_operation(partial(revoke, ids=[IDS["ID"]]))
        count = len(ran)
        await trio.sleep(25)

    assert 0 < count == len(ran)
    assert "reminder-7 was revoked" in caplog.text
