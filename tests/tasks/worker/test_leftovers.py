"""Nothing of a finished call stays in a worker, even if the garbage collector never runs."""

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow
PROJECT = Path(__file__).parents[1] / "endings" / "leftovers.py"


def alive(folder):
    """Return what the processes that still run have kept."""
    labels = []
    for report in folder.glob("*.alive"):
        try:
            os.kill(int(report.stem), 0)
        except ProcessLookupError:
            continue
        labels += json.loads(report.read_text())
    return labels


@pytest.mark.parametrize(
    ("options", "calls"),
    [
        ("", "run_calls(plain); run_batches()"),
        ("", "run_calls(on_asyncio); run_calls(on_trio)"),
        ("", "run_workflows()"),
        ("--pool processes", "run_calls(plain); run_batches()"),
        ("--as-celery --pool threads", "run_calls(plain)"),
        ("--as-celery --pool solo", "run_calls(plain)"),
        ("--as-celery --pool gevent", "run_calls(plain)"),
    ],
    ids=["threads", "async", "workflows", "processes", "celery threads", "solo", "gevent"],
)
def test_nothing_of_a_finished_call_stays(celery_project, options, calls):
    folder = celery_project.folder
    shutil.copy(PROJECT, folder / "proj.py")
    celery_project.start_python(
        "-m", "leveret", "-A", "proj", "worker", "-c", "2", *options.split()
    )

    celery_project.call(calls)

    for report in folder.glob("*.alive"):
        report.unlink()  # it may be older than the last call
    wait_until(lambda: any(folder.glob("*.alive")) and not alive(folder), lambda: alive(folder))
