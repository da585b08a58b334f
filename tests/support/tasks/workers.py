"""Workers that a test can kill, and tasks that record how they ran."""

from contextlib import asynccontextmanager

import trio

from leveret.client import ConnectionClosed
from leveret.tasks import App
from leveret.testing.tasks import worker
from tests.tasks.kills import Connections


@asynccontextmanager
async def mortal_worker(app, url, **options):
    """A worker that is killed at the end of the block: no goodbye, nothing given back."""
    connections = Connections()
    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as scope:
            async with worker(app, url, connect_to=connections.dial, **options) as made:
                yield made
                scope.cancel()
                for connection in connections.made:
                    connection._scope.cancel()
                    connection._core.close_with_error(ConnectionClosed("killed"))
        nursery.cancel_scope.cancel()


class Farm:
    """What runs at a time over several workers, and when each run began."""

    def __init__(self, url, **options):
        self.url = url
        self.options = options
        self.running = []
        self.most = 0
        self.begun = []

    def app(self):
        app = App("farm", broker=self.url, backend="rpc://", set_as_current=False)

        @app.task(name="feed", **self.options)
        async def feed(hare, seconds=10):
            self.running.append(hare)
            self.begun.append(trio.current_time())
            self.most = max(self.most, len(self.running))
            try:
                await trio.sleep(seconds)
            finally:
                self.running.remove(hare)

        @app.task(name="other")
        async def other():
            return trio.current_time()

        return app


async def all_of(calls):
    """Call tasks and wait for all of them."""
    for result in [await call for call in calls]:
        await result
