"""Runs workers and task programs as processes."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from tests.foreign.conftest import WITHIN_S

ROOTS = [str(Path(__file__).parents[3] / root) for root in ("cluster", "nodes", ".")]


@contextlib.contextmanager
def running(command, folder, log):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), *ROOTS])}
    with (folder / log).open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, *command], cwd=folder, env=environment, stdout=output, stderr=output
        )
        try:
            yield process
        finally:
            process.terminate()
            process.wait(30)


def run(command, folder):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), *ROOTS])}
    done = subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=WITHIN_S,
        check=False,
    )
    assert 0 == done.returncode, done.stderr[-3000:]
    return done.stdout
