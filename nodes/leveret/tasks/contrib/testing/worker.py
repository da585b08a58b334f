"""A worker in a thread of the tests' own process."""

from __future__ import annotations

import os
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from leveret.tasks.signals import Signal
from leveret.tasks.utils.nodenames import anon_nodename
from leveret.tasks.within import allow_join_result
from leveret.tasks.worker import WorkController, Worker

from .tasks import ping

if TYPE_CHECKING:
    from leveret.tasks import App

test_worker_starting: Final = Signal("test_worker_starting")
test_worker_started: Final = Signal("test_worker_started")
test_worker_stopped: Final = Signal("test_worker_stopped")

TestWorkController = WorkController
WORKER_LOGLEVEL: Final = os.environ.get("WORKER_LOGLEVEL")
"""The log level of test workers. Without it, the log stays as the tests have set it up."""


def setup_app_for_worker(app: App, loglevel: int | str | None, logfile: str | None) -> None:
    """Make an app the current one, and set up the log if a level is given."""
    app.set_current()
    app.finalize()
    if loglevel:
        app.log.setup(loglevel, logfile)


@contextmanager
def start_worker(
    app: App,
    concurrency: int = 1,
    pool: str = "solo",
    loglevel: int | str | None = WORKER_LOGLEVEL,
    logfile: str | None = None,
    *,
    perform_ping_check: bool = True,
    ping_task_timeout: float = 10.0,
    shutdown_timeout: float = 10.0,
    **options: Any,
) -> Generator[Worker]:
    """Run a worker within a `with`: it takes tasks when the block begins.

    Its functions run in threads, whatever `pool` says. Celery's other options are taken.

    Raises:
        RuntimeError: tasks still run after `shutdown_timeout` seconds.
    """
    del pool
    test_worker_starting.send(app)
    setup_app_for_worker(app, loglevel, logfile)
    options.setdefault("hostname", anon_nodename())
    beats = not options.get("without_heartbeat", True)
    controller = WorkController(app, concurrency=concurrency, heartbeats=beats, **options)

    def serve() -> None:
        try:
            controller.start()
        except BaseException:
            if controller.ready.exception() is None:  # otherwise `start_worker` raises it
                raise

    thread = threading.Thread(target=serve, name="leveret.tasks worker", daemon=True)
    thread.start()
    worker = controller.ready.result()
    try:
        test_worker_started.send(app, worker=worker, consumer=worker)
        if perform_ping_check:
            with allow_join_result():
                app.send_task(ping.name).get(timeout=ping_task_timeout)
        yield worker
    finally:
        controller.stop()
        thread.join(shutdown_timeout)
        test_worker_stopped.send(app, worker=worker)
        if thread.is_alive():
            raise RuntimeError(f"tasks are still running after {shutdown_timeout:g} s")
