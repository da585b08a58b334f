"""A real worker, started with `python -m leveret`, runs its hooks in its child processes."""

import subprocess
import sys

from leveret.tasks import App
from tests.support.waiting import WITHIN_S

PAPER = """
import os, pathlib
from leveret.tasks import App

app = App("paper", backend="rpc://")
shared = {}

@app.on_startup
async def open_pool():
    shared["pid"] = os.getpid()

@app.on_shutdown
async def close_pool():
    pathlib.Path(f"closed-{os.getpid()}").touch()

@app.task(time_limit=300)
def look():
    return shared["pid"]
"""


def test_a_task_with_a_time_limit_finds_what_the_hooks_open(leveret_blocking_broker, tmp_path):
    (tmp_path / "paper.py").write_text(PAPER)
    url = leveret_blocking_broker.url
    command = [sys.executable, "-m", "leveret", "-b", url, "worker", "-A", "paper", "-c", "1"]

    with (
        App(broker=url, backend="rpc://", set_as_current=False) as app,
        subprocess.Popen(command, cwd=tmp_path) as worker,
    ):
        try:
            pid = app.send_task("paper.look").get(timeout=WITHIN_S)
        finally:
            worker.terminate()

    assert (tmp_path / f"closed-{pid}").exists()
