"""Finishes what `leave.py` and `outboxes.py` have left, and checks every outcome."""

import datetime as dt
import decimal
import json
from pathlib import Path

import shop
from shop import FORMAT, app, notes


def expect(wanted, found):
    assert wanted == found, f"expected {wanted!r}, but found {found!r}"


ids = json.loads(Path("calls.json").read_text()) | json.loads(Path("rows.json").read_text())
calls = {name: app.AsyncResult(task_id) for name, task_id in ids.items()}
rich = [dt.datetime(2020, 2, 29, tzinfo=dt.UTC), decimal.Decimal("1.10"), b"\xff"]
results = {
    "queued": 2,
    "succeeded": 4,
    "rich result": rich,
    "rich call": rich,
    "countdown": 6,
    "retried": 1,
    "interrupted": "began",
    "chain": 13,
    "chord": 26,
    "queued chord": 17,
    "sqlalchemy": 20,
    "sqlalchemy chain": 23,
    "sqlalchemy chord": 50,
    "django": 28,
}
for name, result in results.items():
    expect((name, result), (name, calls[name].get(timeout=60)))
expect("KeyError('hare')", repr(calls["failed"].get(timeout=60, propagate=False)))
if FORMAT >= 10:
    expect("REVOKED", calls["revoked"].state)

if FORMAT >= 4:
    if dt.datetime.now(dt.UTC).year < 2035:  # A run is kept for ten years at most.
        expect(21, shop.finished.run("finished").result(timeout=60))
    expect("awake", shop.sleeper.run("sleeper").result(timeout=60))
    expect(["tired", "awake"], notes("sleeper"))

    shop.order.run("order").signal("approved", "yes")
    expect([True, "yes", "ship"], shop.order.run("order").result(timeout=60))
    expect(["charge", "decline", "notify", "reserve", "ship"], sorted(notes("order")))

    # Early releases lost the error's class, and gave a nursery's steps one key.
    expect(FORMAT > 5, shop.split_bill.run("bill").result(timeout=60))
    payments = [line.split() for line in sorted(notes("bill"))]
    expect(["ada", "ada", "bob", "bob", "cyd", "dan"], [name for name, _ in payments])
    expect(4, len(set(notes("bill"))))
    expect(4 if FORMAT > 5 else 3, len({key for _, key in payments}))

    # An open run keeps its path and its key through a deployment, and a new run takes the new path.
    shop.checked.run("checked").result(timeout=60)
    shop.checked.start("new").result(timeout=60)
    expect([notes("checked")[0]] * 2, notes("checked"))
    expect(["fraud", "card"], [line.split()[0] for line in notes("new")])
if 4 <= FORMAT <= 6:
    shop.tolerant.run("tolerant").signal("approved")
    expect("went on", shop.tolerant.run("tolerant").result(timeout=60))
if FORMAT >= 7:
    shop.cancelled.run("cancelled").result(timeout=60)
    expect(["charge", "charge", "refund"], notes("cancelled"))

if FORMAT >= 12:
    # Calls and runs keep the types that they began with.
    typed = repr([{"count": 2}, "paid", shop.Size.SMALL, (1, 2), {3: 4}])
    expect(typed, repr(calls["typed call"].get(timeout=60)))
    expect("ada hay", calls["unique"].get(timeout=60))
    expect(["ada hay"], notes("parcels"))

    expect(["placed"], notes("limited"))
    for run in map(shop.limited.run, ["placed", "in line"]):
        run.signal("paid", 1, key="first")
        run.signal("paid", 2, key="second")
        expect([1, 2], run.result(timeout=60)[1])
        expect(["ada"], [entry.value for entry in run.output(timeout=60)])
    expect(typed, shop.limited.run("placed").result(timeout=60)[0])

sums = notes("sums")
expect(sorted(set(sums) - {"0+0"}), sorted(sums))  # Nothing ran twice, and nothing revoked ran.
