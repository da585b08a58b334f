"""Workers that die, or are cut off, at chosen moments; and a payment service that honours keys."""

from __future__ import annotations

from collections.abc import Callable

import trio

from leveret.client import Connection, ConnectionClosed, connect
from leveret.tasks import App
from leveret.tasks.worker import Worker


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
        self._app = app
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
        worker = Worker(self._app, concurrency=4, heartbeats=False, connect_to=self._connect)
        try:
            with self._scope:
                await worker.run(task_status=task_status)
        except* ConnectionClosed:
            assert self._scope.cancel_called

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and self._connection.is_connected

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
