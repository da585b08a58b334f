"""A worker inside another program, which starts and stops it from its own threads."""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

import trio

from leveret.tasks.current import app_or_default
from leveret.tasks.utils.nodenames import anon_nodename

from .worker import Worker

OPTIONS: Final = ("queues", "concurrency", "beat", "events", "autoscale", "hostname", "heartbeats")


class WorkController:
    """Runs a worker in the thread that calls `start`. Its functions run in threads.

    Celery's options that are not in `OPTIONS` are accepted and have no effect.
    """

    def __init__(self, app: Any = None, **options: Any) -> None:
        self.app = app_or_default(app)
        self.options = options
        self.ready: Future[Worker] = Future()
        """Done when the worker takes tasks, or could not start."""
        self._token: trio.lowlevel.TrioToken | None = None

    def start(self) -> None:
        """Run the worker until `stop` is called."""
        try:
            trio.run(self._run)
        except BaseException as error:
            if not self.ready.done():
                self.ready.set_exception(error)
            raise

    async def _run(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self.app.set_current()
        self.app.finalize()
        given = {name: self.options[name] for name in OPTIONS if name in self.options}
        worker = Worker(self.app, **{"hostname": anon_nodename(), **given})
        async with trio.open_nursery() as nursery:
            await nursery.start(worker.run)
            self.ready.set_result(worker)

    def stop(self) -> None:
        """Make `start` return as soon as the running tasks have ended."""
        self.ready.add_done_callback(self._stop)

    def _stop(self, ready: Future[Worker]) -> None:
        if self._token is not None and ready.exception() is None:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(ready.result().stop)
