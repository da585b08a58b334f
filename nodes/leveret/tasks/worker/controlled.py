"""A worker as its operator sees and changes it, see `control`."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Any

import trio

from leveret.tasks.exceptions import ImproperlyConfigured

from .credit import Credit
from .events import Events
from .rate import Pace
from .registry import Registry
from .scaling import Scaling, bounds

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.tasks.app import App
    from leveret.tasks.routing import Queue
    from leveret.tasks.task import Task

    from .pools import Pools
    from .processes import Processes


class Controlled:
    """What a worker consumes, how much it runs at a time, and what it has done.

    concurrency: tasks at a time; `scaling` changes it as needed. events: tell monitors of each
    task. pid: the process that signals are for.
    """

    def __init__(
        self,
        app: App,
        *,
        hostname: str,
        queues: list[Queue],
        concurrency: int,
        scaling: Scaling | None,
        events: bool,
        pools: Pools,
        processes: Processes | None,
        pid: int,
    ) -> None:
        self.app = app
        self.hostname = hostname
        self.queues = queues
        self.concurrency = concurrency
        self.registry = Registry()
        self.pid = pid
        self.events = Events(
            hostname, self.registry, exchange=app.conf.event_exchange, pid=pid, is_on=events
        )
        self.started_at = time.monotonic()
        self.prefetch_count = 0
        self.knows_revoked = trio.Event()
        """Set when all that was revoked before the worker's start is known."""
        self._scaling = scaling
        self._pools = pools
        self._processes = processes
        self._paces: dict[str, Pace] = {}
        self._consumers: dict[str, trio.CancelScope] = {}
        self._begin: Callable[[Queue], Awaitable[None]] | None = None
        """Has one more queue consumed."""
        self._stop = trio.Event()
        self._resized = trio.Event()
        multiplier = None
        if app.conf.is_set("worker_prefetch_multiplier"):
            multiplier = app.conf.worker_prefetch_multiplier or None
        self._credit = Credit(concurrency, multiplier=multiplier)

    @property
    def task_pids(self) -> list[int]:
        """The pool's processes, without those that a pool of threads uses for time limits."""
        own = [os.getpid()] if self._pools.runs_here else []
        if self._processes is None or not self._pools.is_of_processes:
            return own
        return own + self._processes.pids

    def stop(self) -> None:
        """Take no more messages; `run` returns when the running tasks have ended."""
        self._stop.set()

    async def add_queue(self, queue: Queue) -> bool:
        """Consume one more queue; False if the worker does already.

        Raises:
            ClientError: the broker refuses it, such as when it exists with other arguments.
            ImproperlyConfigured: the worker does not consume any now.
        """
        if queue.name in self._consumers:
            return False
        if self._begin is None:
            raise ImproperlyConfigured(
                "the worker cannot add a queue while it is starting or stopping"
            )
        await self._begin(queue)
        self.queues.append(queue)
        return True

    def drop_queue(self, name: str) -> None:
        """Consume a queue no longer."""
        name = next((one.name for one in self.queues if one.alias and one.alias == name), name)
        if name in self._consumers:
            self._consumers[name].cancel()
        self.queues = [queue for queue in self.queues if queue.name != name]

    def resize(self, by: int) -> None:
        """Run more tasks at a time, or fewer."""
        self.concurrency = self._pools.resize(by)
        self._credit.concurrency = self.concurrency
        if self._processes is not None:
            self._processes.keep(self.concurrency)
        self._resized.set()

    def scale(self, most: object, least: object) -> None:
        """Have as many places as are needed, within bounds.

        Raises:
            ImproperlyConfigured: they are none.
        """
        self._scaling = Scaling(bounds(most, least))

    def limit_rate(self, task: Task[..., Any, Any], rate: str | float | None) -> None:
        """Have another rate limit for a task.

        Raises:
            ImproperlyConfigured: it is none.
        """
        self._paces.setdefault(task.name, Pace(None)).set(rate)
        task.rate_limit = rate
