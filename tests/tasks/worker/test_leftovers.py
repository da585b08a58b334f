"""Nothing of a finished call stays in a worker, even if the garbage collector never runs."""

import gc
import json
import os
import shutil
import threading
import weakref
from pathlib import Path

import pytest

from leveret.tasks.execution.runner import run_task
from leveret.tasks.worker.attempts.attempt import Attempt
from leveret.testing.tasks import worker
from tests.support.waiting import WITHIN_S, wait_until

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


@pytest.fixture
def _no_garbage_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_no_garbage_collector")
@pytest.mark.parametrize("moment", ["before", "during", "after"])
@pytest.mark.parametrize("ending", ["fails", "is stopped"])
@pytest.mark.parametrize("pool", ["conditions.slot", "pools.execution"])
def test_a_terminated_function_may_end_at_any_moment_of_the_release(
    app, leveret_blocking_broker, monkeypatch, pool, ending, moment
):
    app.conf.broker_url = leveret_blocking_broker.url
    app.conf.task_track_started = pool == "pools.execution"
    started, may_end, has_ended, is_released = (threading.Event() for _ in range(4))
    requests = []
    release = Attempt.release

    def run_slowly(task, request):
        try:
            return run_task(task, request)
        finally:
            has_ended.set()
            if moment == "during":
                is_released.wait(WITHIN_S)

    def release_slowly(attempt):
        if moment != "after":
            may_end.set()
            has_ended.wait(WITHIN_S)
        release(attempt)
        is_released.set()
        may_end.set()

    monkeypatch.setattr(f"leveret.tasks.worker.{pool}.run_task", run_slowly)
    monkeypatch.setattr(Attempt, "release", release_slowly)

    @app.task(bind=True)
    def export(task):
        requests.append(weakref.ref(task.request))
        started.set()
        may_end.wait(WITHIN_S)
        error = LookupError()  # a cycle in the task's own code
        try:
            raise error
        finally:
            if ending == "is stopped":
                task.progress(1)

    with app, worker(app, app.conf.broker_url):
        result = export.delay()
        assert started.wait(WITHIN_S)
        result.revoke(terminate=True)

        assert has_ended.wait(WITHIN_S)
        wait_until(lambda: requests[0]() is None)
