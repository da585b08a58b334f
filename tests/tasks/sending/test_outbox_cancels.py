"""An outbox refuses a call that was made after another process's cancel, however soon."""

from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from leveret.task_protocol import clock
from leveret.tasks import App, chord, group
from leveret.tasks.sending.outbox.rows import REVOCABLE_KEY, serialize_call
from leveret.tasks.sending.outbox.sender import _parse, _send_messages
from leveret.tasks.sending.outbox.table import Row

IDS = {"ID": "reminder-7", "UUID": str(uuid4())}
WAYS = {
    "alone": lambda call, other: call,
    "chain": lambda call, other: other | call,
    "group": lambda call, other: group(other, call),
    "chord": lambda call, other: chord([other], call),
    "link": lambda call, other: other.set(link=call),
}


@pytest.fixture
def remind(app):
    return app.task(name="remind")(lambda name: name)


@pytest.fixture
def other(app, leveret_blocking_broker):
    """Another process's app."""
    app.conf.broker_url = url = leveret_blocking_broker.url
    with app, App("web", broker=url, backend="rpc://", set_as_current=False) as other:
        yield other


@pytest.fixture
def shift_clock(monkeypatch):
    return lambda seconds: monkeypatch.setattr(
        clock, "now", lambda: datetime.now(UTC) + timedelta(seconds=seconds)
    )


def marked(remind, mark):
    call = remind.si("marked")
    if mark == "stamp":
        call.stamp(customer=17)
    return call.set(task_id=IDS[mark]) if mark in IDS else call


def cancel(app):
    app.control.revoke(IDS.values())
    app.control.revoke_by_stamped_headers(["customer=17"])


def row_of(app, call):
    result, text, _ = serialize_call(app, call)
    return result, _parse(Row(1, text))


@pytest.mark.parametrize("mark", [*IDS, "stamp"])
def test_a_call_right_after_the_cancel_is_refused_in_any_position(
    app, remind, other, shift_clock, mark
):
    def rows():
        calls = (way(marked(remind, mark), remind.si("other")) for way in WAYS.values())
        return [row_of(app, call)[1] for call in calls]

    shift_clock(-1)
    before = rows()
    cancel(other)
    shift_clock(0.1)

    for row in rows():
        with pytest.raises(ValueError, match="was revoked"):
            _send_messages(app, row)
    for row in before:
        assert _send_messages(app, row)  # a worker discards it


def test_the_result_of_a_chain_that_an_outbox_refuses_has_the_error(
    app, remind, other, shift_clock
):
    cancel(other)
    shift_clock(0.1)
    result, row = row_of(app, remind.si("a") | marked(remind, "ID") | remind.si("b"))

    with pytest.raises(ValueError, match="was revoked"):
        _send_messages(app, row)
    with pytest.raises(ValueError, match="reminder-7 was revoked"):
        other.AsyncResult(result.id).get(timeout=60)


def test_a_process_can_cancel_its_call_although_its_clock_is_ahead(app, remind, other, shift_clock):
    shift_clock(5)
    _, row = row_of(app, marked(remind, "ID"))
    cancel(app)

    assert _send_messages(app, row)  # a worker discards it


def test_the_row_of_a_plain_call_has_no_note(app, remind):
    assert REVOCABLE_KEY not in row_of(app, remind.si("a") | remind.si("b"))[1]
