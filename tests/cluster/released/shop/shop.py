"""An app that runs on every release. An old one leaves work in it, and today's finishes that."""

import enum
import logging
import os
import time
from dataclasses import dataclass
from pathlib import Path

from leveret.tasks import App

FORMAT = int(os.environ["FORMAT"])
"""The format of the release that left the work."""
IS_OLD = os.environ["RELEASE"] == "old"
YEAR_S = 365 * 86_400
EXPIRES_S = 100 * YEAR_S if FORMAT >= 12 else 40 * 86_400
"""Early releases allow a chord no more than 40 days. Its countdown begins again at each start."""

app = App("shop", broker=os.environ["URL"], backend="rpc://")
app.conf.result_expires = EXPIRES_S


def note(subject, what):
    with Path(f"{subject}.txt").open("a") as file:
        print(what, file=file)
    return what


def notes(subject):
    path = Path(f"{subject}.txt")
    return path.read_text().splitlines() if path.exists() else []


def until(condition):
    while not condition():
        time.sleep(0.1)


def hang(subject, what):
    """Keep the old worker busy until it is killed."""
    note(subject, what)
    until(lambda: not IS_OLD)
    return what


class Declined(Exception):
    def __init__(self, order, code):
        super().__init__(order)


@app.task
def add(x, y):
    note("sums", f"{x}+{y}")
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def echo(value):
    return value


@app.task
def fail():
    raise KeyError("hare")


@app.task(acks_late=True)
def interrupted():
    return hang("interrupted", "began")


@app.task(bind=True)
def retried(self):
    if not self.request.retries:
        raise self.retry(countdown=3600)
    return self.request.retries


@app.task
def charge(drawn):
    note("order", "charge")
    return drawn


def decline():
    note("order", "decline")
    raise KeyError("card")


def refuse():
    raise Declined(7, "no funds")


def pay(run, key, name):
    hang(run, f"{name} {key}")


def until_cancelled():
    note("tolerant", "mail")
    until(lambda: notes("cancel"))


async def fail_later(flow):
    await flow.wait_for("fail")
    raise KeyError


async def finished(flow):
    return await flow.call(add, 20, 1)


async def sleeper(flow):
    await flow.call(note, "sleeper", "tired")
    await flow.sleep(3600)
    return await flow.call(note, "sleeper", "awake")


async def order(flow):
    drawn = [flow.key, flow.random(), str(flow.uuid()), flow.now().isoformat()]
    recorded = await flow.call(charge, drawn)
    try:
        await flow.call(decline)
    except KeyError:
        await flow.sleep(0.01)
    async with flow.open_nursery() as nursery:
        nursery.start_soon(flow.call, note, "order", "reserve")
        nursery.start_soon(flow.call, note, "order", "notify")

    @flow.query
    def is_waiting():
        return True

    answer = await flow.wait_for("approved")
    return [drawn == recorded, answer, await flow.call(note, "order", "ship")]


async def split_bill(flow):
    is_caught = True
    try:
        await flow.call(refuse)
    except Exception as error:  # noqa: BLE001 - its class depends on the release
        is_caught = isinstance(error, Declined)
    await flow.call(echo.s("by signature"))
    for names in (["ada", "bob"], ["cyd", "dan"]):
        async with flow.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(flow.call, pay, flow.id, flow.key, name)
    return is_caught


async def checked(flow):
    await flow.call(echo, "reserve")
    if not IS_OLD and flow.version("check-fraud"):
        await flow.call(pay, flow.id, flow.key, "fraud")
    await flow.call(pay, flow.id, flow.key, "card")


async def tolerant(flow):
    @flow.query
    def is_waiting():
        return waits

    waits = False
    try:
        async with flow.open_nursery() as nursery:
            nursery.start_soon(flow.call, until_cancelled)
            nursery.start_soon(fail_later, flow)
    except* KeyError:
        pass
    waits = True
    await flow.wait_for("approved")
    return "went on"


async def cancelled(flow):
    await flow.call(hang, "cancelled", "charge")
    try:
        await flow.call(note, "cancelled", "ship")
    except Exception:  # noqa: BLE001 - its class depends on the release
        await flow.call(note, "cancelled", "refund")


if FORMAT >= 4:
    finished, sleeper, order, split_bill, checked, tolerant, cancelled = map(
        app.workflow(keep=10 * YEAR_S),
        (finished, sleeper, order, split_bill, checked, tolerant, cancelled),
    )


class Size(enum.Enum):
    SMALL = 1


class Status(enum.StrEnum):
    PAID = "paid"


@dataclass
class Line:
    count: int


def typed():
    return [Line(2), Status.PAID, Size.SMALL, (1, 2), {3: 4}]


def spill(self):
    self.emit("half")
    logging.getLogger("shop").warning("about to fail")
    raise KeyError("log")


def ship(customer, parcel):
    return note("parcels", f"{customer} {parcel}")


async def limited(flow, customer):
    values = await flow.call(typed)
    flow.emit(customer)
    await flow.call(note, "limited", flow.id)
    payloads = [await flow.wait_for("paid"), await flow.wait_for("paid")]
    return [repr(values), payloads]


if FORMAT >= 12:
    spill = app.task(bind=True)(spill)
    ship = app.task(unique=True, at_most=2, limit_by="customer")(ship)
    limited = app.workflow(keep=10 * YEAR_S, at_most=1, limit_by="customer")(limited)
