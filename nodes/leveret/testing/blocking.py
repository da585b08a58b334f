"""Brokers for tests without trio. They run in a thread, on free ports of 127.0.0.1.

Use them with pika, kombu, Celery, `leveret.client.blocking` or asyncio clients. Anything in
this process, its other threads or its children can connect.

    with broker() as b:
        connection = pika.Connection(pika.URLParameters(b.url))
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Generic, TypeVar

import trio

from . import brokers

T = TypeVar("T")
G = TypeVar("G", brokers.Broker, brokers.Cluster)

__all__ = ["Broker", "Cluster", "broker", "cluster"]


@contextmanager
def broker(*, settings: Mapping[str, object] | None = None, seed: int = 0) -> Iterator[Broker]:
    """Run an empty broker during a `with` block.

    The arguments are those of `leveret.testing.broker`.

    Raises:
        ValueError: a setting is unknown or out of range.

    Examples:
        >>> with broker() as b, connect(b.url) as connection:
        ...     print(connection.is_connected)
        True
    """
    with _BrokerThread(brokers.broker(loopback=True, settings=settings, seed=seed)) as thread:
        yield Broker(thread)


@contextmanager
def cluster(
    nodes: int = 3, *, settings: Mapping[str, object] | None = None, seed: int = 0
) -> Iterator[Cluster]:
    """Run a cluster during a `with` block. Its nodes are numbered from 1.

    Examples:
        >>> with cluster(3) as c:
        ...     c.kill(1)
        ...     print(c.running)
        [2, 3]
    """
    node_set = brokers.cluster(nodes, loopback=True, settings=settings, seed=seed)
    with _BrokerThread(node_set) as thread:
        yield Cluster(thread)


class _BrokerThread(Generic[G]):
    """A thread that runs a broker or a cluster in its own trio event loop."""

    def __init__(self, node_set: G) -> None:
        self.node_set: G = node_set
        self._stop_requested = trio.Event()
        self._trio_token: Future[trio.lowlevel.TrioToken] = Future()
        self._thread = threading.Thread(target=self._run_trio, name="leveret broker", daemon=True)
        self._failure: BaseException | None = None

    def __enter__(self) -> _BrokerThread[G]:
        self._thread.start()
        self._trio_token.result()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(trio.RunFinishedError):  # it failed earlier; the error is raised below
            self._trio_token.result().run_sync_soon(self._stop_requested.set)
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def run(self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Run `function` in the broker's thread, and return its result."""
        return trio.from_thread.run(function, *arguments, trio_token=self._trio_token.result())

    def _run_trio(self) -> None:
        try:
            trio.run(self._serve)
        except BaseException as error:  # noqa: BLE001 - it goes to the thread of the test
            if self._trio_token.done():
                self._failure = error
            else:
                self._trio_token.set_exception(error)

    async def _serve(self) -> None:
        async with self.node_set:
            self._trio_token.set_result(trio.lowlevel.current_trio_token())
            await self._stop_requested.wait()


class Broker:
    """A single test broker that runs in a thread. Create it with `broker`."""

    def __init__(self, thread: _BrokerThread[brokers.Broker]) -> None:
        self._thread = thread

    @property
    def url(self) -> str:
        """The URL to which clients connect."""
        return self._thread.node_set.url

    def kill(self) -> None:
        """Stop the broker at once, like SIGKILL. Its data is kept for the next `start`."""
        self._thread.run(self._thread.node_set.kill)

    def stop(self) -> None:
        """Shut the broker down cleanly, and notify its clients."""
        self._thread.run(self._thread.node_set.stop)

    def start(self) -> None:
        """Start the broker after `kill` or `stop`, and wait until it serves clients."""
        self._thread.run(self._thread.node_set.start)

    def restart(self) -> None:
        """Kill the broker and start it again with its data, as after a crash."""
        self._thread.run(self._thread.node_set.restart)


class Cluster:
    """A test cluster that runs in a thread. Create it with `cluster`.

    Its nodes are numbered from 1.
    """

    def __init__(self, thread: _BrokerThread[brokers.Cluster]) -> None:
        self._thread = thread

    @property
    def url(self) -> str:
        """A URL that lists all nodes, for clients that fail over between them."""
        return self._thread.node_set.url

    @property
    def urls(self) -> list[str]:
        """The URL of each node, in the order of their numbers."""
        return self._thread.node_set.urls

    @property
    def running(self) -> list[int]:
        """The numbers of the running nodes."""
        return self._thread.node_set.running

    def kill(self, number: int) -> None:
        """Stop a node at once, like SIGKILL, if it is running."""
        self._thread.run(self._thread.node_set.kill, number)

    def stop(self, number: int) -> None:
        """Shut a node down cleanly, if it is running, and wait until it has stopped."""
        self._thread.run(self._thread.node_set.stop, number)

    def start(self, number: int) -> None:
        """Start a node with its data, and wait until it is ready.

        The node becomes ready only if a majority of the nodes is running.
        """
        self._thread.run(self._thread.node_set.start, number)

    def restart(self, number: int) -> None:
        """Kill a node if it is running, and start it again with its data."""
        self._thread.run(self._thread.node_set.restart, number)
