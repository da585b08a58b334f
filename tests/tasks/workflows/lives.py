"""Workers that die, or are cut off, at chosen moments; and a payment service that honours keys."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import contextmanager
from functools import partialmethod
from unittest.mock import patch

import trio

from leveret.client import Channel, Connection, ConnectionClosed, connect
from leveret.tasks import App
from leveret.tasks.worker import Worker
from leveret.tasks.workflows import activation


class Payments:
    """Charges once for each key, as often as it is called with it."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.charged: dict[str, int] = {}

    def charge(self, key: str, amount: int) -> int:
        """Return the number of the payment."""
        self.calls.append(key)
        self.charged.setdefault(key, amount)
        return list(self.charged).index(key)


class Life:
    """One worker from its start to its death."""

    def __init__(self, app: App) -> None:
        self._connection: Connection | None = None
        self._scope = trio.CancelScope()
        self._worker = Worker(app, concurrency=4, heartbeats=False, connect_to=self._connect)
        self._away: trio.Event | None = None

    def _connect(self, *args: object, **options: object) -> Connection:
        self._connection = connect(*args, **options)
        dial = self._connection._dial

        async def dial_if_reachable(*place: object, **told: object) -> object:
            if self._away is not None:
                await self._away.wait()
            return await dial(*place, **told)

        self._connection._dial = dial_if_reachable
        return self._connection

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            with self._scope:
                await self._worker.run(task_status=task_status)
        except* ConnectionClosed:
            assert self._scope.cancel_called

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and self._connection.is_connected

    def stop(self) -> None:
        """Have it finish its steps and end, as SIGTERM does."""
        self._worker.stop()

    def kill(self) -> None:
        """Have it end without a word, as SIGKILL does."""
        self._scope.cancel()
        if self._connection is not None:
            self._connection._background_scope.cancel()
            self._connection._core.close_with_error(ConnectionClosed("killed"))

    def cut_off(self) -> Callable[[], None]:
        """Have the broker lose it, while it goes on; return what brings it back."""
        self._away = trio.Event()
        self._connection._stream._socket.reset()
        return self._away.set


@contextmanager
def at_each_write(reach: Callable[[str], Awaitable[None]]):
    """Call `reach` with the name of the point before and after each message for a run."""
    publish_all = Channel.publish_all

    async def around(key, properties, write):
        headers = properties.headers or {}
        is_for_run = properties.type or "told-task" in headers or "task" in headers
        names = ("due_ms",) if properties.type == "timer" else ("epoch", "place", "name")
        said = (headers.get(name) for name in names)
        point = " ".join(map(str, (key, properties.type, properties.correlation_id, *said)))
        if is_for_run:
            await reach(f"before {point}")
        result = await write()
        if is_for_run:
            await reach(f"after {point}")
        return result

    async def one(channel, publish, body, key="", *, properties, **options):
        return await around(
            key, properties, lambda: publish(channel, body, key, properties=properties, **options)
        )

    async def several(channel, messages, **options):
        messages = list(messages)
        if not messages:
            return []
        return await around(*messages[0][1:3], lambda: publish_all(channel, messages, **options))

    with (
        patch.object(Channel, "publish", partialmethod(one, Channel.publish)),
        patch.object(Channel, "publish_all", several),
        patch.object(
            activation, "WORKER_CRASHES_MAX", math.inf
        ),  # or the run is paused as the cause
    ):
        yield
