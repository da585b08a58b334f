"""Leaves calls and runs in every state. The old worker doesn't consume the queue `later`."""

import contextlib
import datetime as dt
import decimal
import json
from pathlib import Path

import shop
from shop import FORMAT, add, app, notes, until

from leveret.tasks import chord, group

LATER = {"queue": "later"}

# The first use of the results' stream decides how long it keeps them.
app.conf.result_expires = 100 * shop.YEAR_S
calls = {"queued": add.apply_async((1, 1), **LATER)}
assert calls["queued"].state == "PENDING"
app.conf.result_expires = shop.EXPIRES_S
print("ready for the worker", flush=True)

rich = [dt.datetime(2020, 2, 29, tzinfo=dt.UTC), decimal.Decimal("1.10"), b"\xff"]
calls |= {
    "succeeded": add.delay(2, 2),
    "failed": shop.fail.delay(),
    "rich result": shop.echo.delay(rich),
    "rich call": shop.echo.apply_async((rich,), **LATER),
    "countdown": add.apply_async((3, 3), countdown=3600),
    "retried": shop.retried.delay(),
    "interrupted": shop.interrupted.delay(),
    "chain": (add.s(4, 4) | add.s(5).set(**LATER)).delay(),
    "chord": chord([add.s(6, 6), add.s(7, 7).set(**LATER)])(shop.total.s()),
    "queued chord": (group(add.s(n, 0).set(**LATER) for n in (8, 9)) | shop.total.s()).delay(),
}
until(lambda: all(calls[name].ready() for name in ("succeeded", "failed", "rich result")))
until(lambda: calls["retried"].state == "RETRY")
until(lambda: notes("interrupted") and {"4+4", "6+6"} <= set(notes("sums")))
if FORMAT >= 10:  # Earlier, a revocation lasted for a day.
    calls["revoked"] = add.apply_async((0, 0), **LATER)
    calls["revoked"].revoke()
if FORMAT >= 12:
    calls["typed call"] = shop.echo.apply_async([shop.typed()], **LATER)
    calls["unique"] = shop.ship.apply_async(["ada", "hay"], labels={"order": 7}, **LATER)
    calls["spilled"] = shop.spill.delay()
    until(calls["spilled"].ready)
Path("calls.json").write_text(json.dumps({name: call.id for name, call in calls.items()}))


def is_waiting(run):
    with contextlib.suppress(Exception):
        return run.query("is_waiting")


if FORMAT >= 4:
    shop.finished.start("finished").result(timeout=120)
    shop.sleeper.start("sleeper")
    shop.split_bill.start("bill")
    shop.checked.start("checked")
    order = shop.order.start("order")
    until(lambda: is_waiting(order))
    until(lambda: notes("sleeper") and notes("checked") and len(notes("bill")) == 2)
if 4 <= FORMAT <= 6:  # These releases lose a cancel that meets an error.
    run = shop.tolerant.start("tolerant")
    until(lambda: notes("tolerant"))
    run.signal("fail")
    run.cancel()
    run.query("is_waiting", timeout=120)
    shop.note("cancel", "is sent")
    until(lambda: is_waiting(run))
if FORMAT >= 12:  # One run has the limit's place, and the other waits for it.
    shop.limited.start("placed", "ada").signal("paid", 1, key="first")
    until(lambda: notes("limited"))
    shop.limited.with_labels(order=8).start("in line", "ada")
if FORMAT >= 7:
    run = shop.cancelled.start("cancelled")
    until(lambda: notes("cancelled"))
    run.cancel()
