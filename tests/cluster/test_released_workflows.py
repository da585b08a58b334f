"""A workflow run that a worker of an earlier release started continues on today's worker."""

import json
import os

import pytest

from tests.support import released
from tests.support.released import worker_of

SHOP = """
import os, time
from leveret.tasks import App

app = App("shop", broker=os.environ["URL"], backend="rpc://")

def note(what):
    with open("steps.txt", "a") as file:
        print(what, file=file)
    return what

def decline():
    note("decline")
    raise KeyError("card")

@app.task
def charge(drawn):
    note("charge")
    return drawn

class Declined(Exception):
    def __init__(self, order, code):
        super().__init__(order)

def refuse():
    raise Declined(7, "no funds")

def pay(key, name):
    with open("keys.txt", "a") as file:
        print(name, key, file=file)
    while os.environ["RELEASE"] == "old":  # until the worker is killed
        time.sleep(0.1)

@app.workflow
async def split_bill(flow):
    is_caught = True
    try:
        await flow.call(refuse)
    except Exception as error:
        is_caught = isinstance(error, Declined)
    await flow.call(charge.s("by signature"))
    for names in (["ada", "bob"], ["cyd", "dan"]):
        async with flow.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(flow.call, pay, flow.key, name)
    return is_caught

def draws(flow):
    return [flow.key, flow.random(), str(flow.uuid()), flow.now().isoformat()]

@app.workflow
async def order(flow):
    drawn = draws(flow)
    recorded = await flow.call(charge, drawn)
    try:
        await flow.call(decline)
    except KeyError:
        await flow.sleep(0.01)
    async with flow.open_nursery() as nursery:
        nursery.start_soon(flow.call, note, "reserve")
        nursery.start_soon(flow.call, note, "notify")

    @flow.query
    def waiting():
        return True

    answer = await flow.wait_for("approved", timeout=3600)
    return [drawn == recorded, answer, await flow.call(note, "ship")]
"""
START = """
import contextlib, pathlib, shop, time
shop.split_bill.start("bill-7")
run = shop.order.start("order-7")
while True:
    with contextlib.suppress(Exception):
        if run.query("waiting") and pathlib.Path("keys.txt").read_text().count("\\n") == 2:
            break
    time.sleep(0.1)
"""
FINISH = """
import json, shop
run = shop.order.run("order-7")
run.signal("approved", "yes")
print(json.dumps([one.result(timeout=120) for one in (run, shop.split_bill.run("bill-7"))]))
"""
DEPLOYED = (
    SHOP
    + """
@app.workflow
async def checked(flow):
    await flow.call(note, "reserve")
    if os.environ["RELEASE"] == "new" and flow.version("check-fraud"):
        await flow.call(pay, flow.key, "fraud")
    await flow.call(pay, flow.key, "card")

def until_cancelled():
    note("mail")
    while not os.path.exists("is_cancelled"):
        time.sleep(0.1)

async def fail_later(flow):
    await flow.wait_for("fail")
    raise KeyError

@app.workflow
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
"""
)
START_DEPLOYED = """
import pathlib, shop, time

def until(condition):
    while not condition():
        time.sleep(0.1)

steps = pathlib.Path("steps.txt")
run = shop.tolerant.start("lost-cancel")
until(lambda: steps.exists())
run.signal("fail")
run.cancel()
run.query("is_waiting", timeout=120)
pathlib.Path("is_cancelled").touch()
until(lambda: run.query("is_waiting", timeout=120))
shop.checked.start("interrupted")
until(pathlib.Path("keys.txt").exists)
"""
FINISH_DEPLOYED = """
import shop
run = shop.tolerant.run("lost-cancel")
run.signal("approved")
shop.checked.run("interrupted").result(timeout=120)
shop.checked.start("new").result(timeout=120)
print(run.result(timeout=120))
"""


@pytest.mark.parametrize("format_", [pytest.param(4, marks=pytest.mark.soak), 6])
def test_old_runs_keep_their_keys_and_their_path_through_a_deployment(single, tmp_path, format_):
    (tmp_path / "shop.py").write_text(DEPLOYED)
    old = released.environment(tmp_path / "old", released.COMMITS[format_])

    with worker_of("old", old, single.urls[0], tmp_path) as run:
        run(START_DEPLOYED)
    with worker_of("new", os.environ, single.urls[0], tmp_path) as run:
        assert b"went on" == run(FINISH_DEPLOYED).strip()

    calls = [line.split() for line in (tmp_path / "keys.txt").read_text().splitlines()]
    assert ["card", "card", "fraud", "card"] == [name for name, _ in calls]
    assert calls[0] == calls[1]
    assert 3 == len({key for _, key in calls})


SIDE_BY_SIDE = """
import os, time
from leveret.tasks import App

app = App("shop", broker=os.environ["URL"], backend="rpc://")

def pay(key, name):
    with open("keys.txt", "a") as file:
        print(name, key, os.environ["RELEASE"], file=file)

@app.workflow
async def order(flow):
    for number in range(4):
        await flow.call(pay, flow.key, f"{flow.id}-{number}")
        await flow.sleep(1.1)  # so long that the run leaves its worker
"""
UNTIL_BOTH_HAVE_WORKED = """
import pathlib, shop
started, releases = 0, {}
while not any(len(one) == 2 for one in releases.values()):
    for run in [shop.order.start(started := started + 1) for _ in range(5)]:
        run.result(timeout=120)
    for line in pathlib.Path("keys.txt").read_text().splitlines():
        releases.setdefault(line.partition("-")[0], set()).add(line.split()[-1])
print(started)
"""


@pytest.mark.soak
@pytest.mark.parametrize("format_", [4, 6, 7, 8, 9, 10])
def test_old_and_new_workers_take_turns_with_a_run(single, tmp_path, format_):
    (tmp_path / "shop.py").write_text(SIDE_BY_SIDE)
    old = released.environment(tmp_path / "old", released.COMMITS[format_])

    with (
        worker_of("old", old, single.urls[0], tmp_path),
        worker_of("new", os.environ, single.urls[0], tmp_path) as run,
    ):
        started = int(run(UNTIL_BOTH_HAVE_WORKED))

    calls = [line.split() for line in (tmp_path / "keys.txt").read_text().splitlines()]
    assert [4 * started] * 2 == [len(calls), len({key for _, key, _ in calls})]


def test_a_run_of_the_last_release_continues_without_repeating_a_step(single, tmp_path):
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "shop.py").write_text(SHOP)
    old = released.environment(tmp_path / "old", released.COMMITS[4])

    with worker_of("old", old, single.urls[0], folder) as run:
        run(START)
    with worker_of("new", os.environ, single.urls[0], folder) as run:
        result = json.loads(run(FINISH))

    assert [[True, "yes", "ship"], False] == result  # the old release lost the error's class
    steps = sorted((folder / "steps.txt").read_text().split())
    assert ["charge", "charge", "decline", "notify", "reserve", "ship"] == steps
    calls = [line.split() for line in (folder / "keys.txt").read_text().splitlines()]
    assert ["ada", "ada", "bob", "bob", "cyd", "dan"] == sorted(name for name, _ in calls)
    # The interrupted payments keep the one key that they had, and the later ones have their own.
    assert 1 == len({key for name, key in calls if name in {"ada", "bob"}})
    assert 3 == len({key for _, key in calls})


INTERRUPTED = """
import os, time
from leveret.tasks import App

app = App("shop", broker=os.environ["URL"], backend="rpc://")

def note(run, what):
    with open(f"{run}.txt", "a") as file:
        print(what, file=file)
    while what == "charge" and not os.path.exists("is_killed"):
        time.sleep(0.1)

@app.workflow
async def order(flow):
    await flow.call(note, flow.id, "reserve")
    await flow.wait_for("approved")
    await flow.call(note, flow.id, "charge")
    try:
        await flow.call(note, flow.id, "ship")
    except Exception:
        await flow.call(note, flow.id, "refund")
"""
OPEN_RUNS = """
import pathlib, shop, time
for run in [shop.order.start(number) for number in range(10)]:
    with shop.app.link.channel() as channel:
        while channel.declare_queue(run._history_queue, passive=True).message_count < 4:
            time.sleep(0.05)
shop.order.run(0).signal("approved")
while "charge" not in pathlib.Path("0.txt").read_text():
    time.sleep(0.1)
shop.order.run(0).cancel()
"""
FINISH_OPEN_RUNS = """
import shop
for number in range(1, 10):
    shop.order.run(number).signal("approved")
for number in range(10):
    shop.order.run(number).result(timeout=120)
"""


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
@pytest.mark.sample(cases=1)
def test_workers_with_and_without_owners_finish_the_runs_of_each_other(
    single, tmp_path, first, second
):
    (tmp_path / "shop.py").write_text(INTERRUPTED)
    releases = {
        "old": released.environment(tmp_path / "old", released.COMMITS[8]),
        "new": os.environ,
    }

    def worker(release):
        return worker_of(release, releases[release], single.urls[0], tmp_path)

    with worker(first) as run:
        run(OPEN_RUNS)
    (tmp_path / "is_killed").touch()
    with worker(second) as run:
        run("import shop; shop.order.run(0).result(timeout=120)")
        with worker(first):
            run(FINISH_OPEN_RUNS)

    cancelled, *others = ((tmp_path / f"{number}.txt").read_text().split() for number in range(10))
    assert ["reserve", "charge", "charge", "refund"] == cancelled
    assert [["reserve", "charge", "ship"]] * 9 == others
