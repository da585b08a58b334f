"""`delay` neither copies nor expands a signature, but sends the same messages as one."""

import random
from datetime import UTC, datetime
from itertools import count

import pytest

from leveret.task_protocol import clock
from leveret.tasks import App
from leveret.tasks.sending import planner, unique

SETTINGS = {
    "task_ignore_result": True,
    "task_track_called": True,
    "task_default_priority": 3,
    "task_default_queue": "other",
    "task_routes": {"farm.*": "routed"},
    "task_serializer": "msgpack",
    "result_backend": "rpc://",
}
TASK_OPTIONS = {
    "ignore_result": True,
    "track_called": True,
    "unique": True,
    "queue": "own",
    "priority": 5,
    "time_limit": 30,
    "serializer": "json",
}


def some(rng, options):
    return {name: value for name, value in options.items() if rng.random() < 0.4}


def calls(seed, monkeypatch, *, by_signature):
    """Call a task with random settings, and return the results, messages and unique keys."""
    rng = random.Random(seed)
    numbers = count()
    sent = []
    app = App("farm", set_as_current=False)
    app.conf.update(some(rng, SETTINGS))

    @app.task(name="farm.add", **some(rng, TASK_OPTIONS))
    def add(x, y=0):
        return x + y

    def send(batch, key=None, result=None):
        sent.append((batch.queues, batch.messages, key))
        return result

    monkeypatch.setattr(clock, "now", lambda: datetime(2030, 1, 1, tzinfo=UTC))
    monkeypatch.setattr(planner, "new_id", lambda: f"id-{next(numbers)}")
    monkeypatch.setattr(unique, "send_unique", lambda _, *arguments: send(*arguments))
    monkeypatch.setattr(app._sender, "publish", send)
    monkeypatch.setattr(app._results, "reply_to", lambda: "replies" if app.has_results else None)
    delay = add.s().delay if by_signature else add.delay

    def send_task(name, args=()):
        if by_signature:
            return app.signature(name, args, ignore_result=False).delay()
        return app.send_task(name, args)

    results = [
        delay(rng.randrange(9)),
        delay(1, y=rng.random()),
        send_task("farm.add", (2,)),
        send_task("unknown"),
    ]
    assert len(results) == len(sent)
    return [(result.id, result.ignored) for result in results], sent


@pytest.mark.parametrize("seed", range(40))
def test_the_fast_path_sends_what_the_general_path_would(seed, monkeypatch):
    fast = calls(seed, monkeypatch, by_signature=False)

    assert calls(seed, monkeypatch, by_signature=True) == fast
