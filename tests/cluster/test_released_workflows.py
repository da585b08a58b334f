"""A workflow run that a worker of an earlier release started continues on today's worker."""

import json
import os
import signal
import subprocess
import sys

from tests.support import released
from tests.support.programs import Program

SHOP = """
import os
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
import contextlib, shop, time
run = shop.order.start("order-7")
while True:
    with contextlib.suppress(Exception):
        if run.query("waiting"):
            break
    time.sleep(0.1)
"""
FINISH = """
import json, shop
run = shop.order.run("order-7")
run.signal("approved", "yes")
print(json.dumps(run.result(timeout=120)))
"""
WORKER = "from leveret.cli.main import main; main()"


def test_a_run_of_the_last_release_continues_without_repeating_a_step(single, tmp_path):
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "shop.py").write_text(SHOP)

    def run_beside_a_worker(program, environment):
        environment = {**environment, "URL": single.urls[0]}
        command = [sys.executable, "-c", WORKER, "worker", "-A", "shop"]
        with Program(command, environment=environment, cwd=folder) as worker:
            try:
                return subprocess.check_output(
                    [sys.executable, "-c", program], env=environment, timeout=240, cwd=folder
                )
            finally:
                worker.interrupt(signal.SIGTERM, within_s=120)

    run_beside_a_worker(START, released.environment(tmp_path / "old", released.COMMITS[4]))
    result = json.loads(run_beside_a_worker(FINISH, os.environ))

    assert [True, "yes", "ship"] == result
    steps = sorted((folder / "steps.txt").read_text().split())
    assert ["charge", "decline", "notify", "reserve", "ship"] == steps
