"""A real worker, started with `python -m leveret`, runs the chosen hooks in its child processes."""

import subprocess
import sys

import pytest

from leveret.tasks import App
from tests.support.waiting import WITHIN_S

PAPER = """
import os, pathlib
from leveret.tasks import App

app = App("paper", backend="rpc://")
shared = {}

@app.on_startup
async def serve_metrics():
    shared["metrics"] = True

@app.on_shutdown
async def deregister():
    pathlib.Path(f"deregistered-{os.getpid()}").touch()

@app.on_startup(in_child_processes=True)
async def open_pool():
    shared["pid"] = os.getpid()

@app.on_shutdown(in_child_processes=True)
async def close_pool():
    pathlib.Path(f"closed-{os.getpid()}").touch()

@app.task(time_limit=300)
def look(key):
    return shared[key]
"""


def test_a_child_runs_only_the_hooks_that_ask_for_it(leveret_blocking_broker, tmp_path, capfd):
    (tmp_path / "paper.py").write_text(PAPER)
    url = leveret_blocking_broker.url
    command = [sys.executable, "-m", "leveret", "-b", url, "worker", "-A", "paper", "-c", "1"]

    with (
        App(broker=url, backend="rpc://", set_as_current=False) as app,
        subprocess.Popen(command, cwd=tmp_path) as worker,
    ):
        try:
            pid = app.send_task("paper.look", ["pid"]).get(timeout=WITHIN_S)
            with pytest.raises(KeyError):
                app.send_task("paper.look", ["metrics"]).get(timeout=WITHIN_S)
        finally:
            worker.terminate()

    assert (tmp_path / f"closed-{pid}").exists()
    assert 1 == len(list(tmp_path.glob("deregistered-*")))
    assert "write @app.on_startup(in_child_processes=True)" in "".join(capfd.readouterr())
