"""A workflow run that a worker of an earlier release started continues on today's worker."""

import json
import os
import signal
import subprocess
import sys

from tests.support import released
from tests.support.programs import Program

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
WORKER = "import os; os.setsid(); from leveret.cli.main import main; main()"


def test_a_run_of_the_last_release_continues_without_repeating_a_step(single, tmp_path):
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "shop.py").write_text(SHOP)

    def run_beside_a_worker(program, environment, release):
        environment = {**environment, "URL": single.urls[0], "RELEASE": release}
        command = [sys.executable, "-c", WORKER, "worker", "-A", "shop"]
        with Program(command, environment=environment, cwd=folder) as worker:
            try:
                return subprocess.check_output(
                    [sys.executable, "-c", program], env=environment, timeout=240, cwd=folder
                )
            finally:
                # The group includes the child process that executes the steps.
                os.killpg(worker._process.pid, signal.SIGKILL)

    run_beside_a_worker(START, released.environment(tmp_path / "old", released.COMMITS[4]), "old")
    result = json.loads(run_beside_a_worker(FINISH, os.environ, "new"))

    assert [[True, "yes", "ship"], False] == result  # the old release lost the error's class
    steps = sorted((folder / "steps.txt").read_text().split())
    assert ["charge", "charge", "decline", "notify", "reserve", "ship"] == steps
    calls = [line.split() for line in (folder / "keys.txt").read_text().splitlines()]
    assert ["ada", "ada", "bob", "bob", "cyd", "dan"] == sorted(name for name, _ in calls)
    # The interrupted payments keep the one key that they had, and the later ones have their own.
    assert 1 == len({key for name, key in calls if name in {"ada", "bob"}})
    assert 3 == len({key for _, key in calls})
