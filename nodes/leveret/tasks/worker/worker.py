"""A worker: it consumes queues, and runs what comes, as much at a time as it has places for."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import trio

from leveret.client import (
    Channel,
    ChannelClosed,
    ClientError,
    Connection,
    ConnectionClosed,
    ConsumerCancelled,
    connect,
)
from leveret.tasks import signals
from leveret.tasks.app import App
from leveret.tasks.beat import Beat
from leveret.tasks.endpoint.native import TrioLink, declare, is_over, patient
from leveret.tasks.exceptions import ImproperlyConfigured
from leveret.tasks.rates import per_second
from leveret.tasks.routing import Queue
from leveret.tasks.utils.nodenames import worker_direct
from leveret.tasks.workflows.runs import THREADS_MAX, serve

from . import control, lanes, permits
from .answers import Answers
from .claims import Claims
from .controlled import Controlled
from .early_acks import EarlyAcks
from .events import HEARTBEAT_S
from .execution import Execution
from .holding import Holding
from .pools import PROCESSES, THREADS, Pools
from .processes import Processes
from .program_steps import Steps, take
from .record import Lost, Record
from .scaling import LOOK_S, Scaling, bounds
from .suspects import send_dead

log = logging.getLogger("leveret.tasks.worker")

ASYNC_CONCURRENCY: Final = 100
"""Tasks at a time of an app whose tasks are all `async def`."""
AGAIN_S: Final = 1.0
"""Before a queue that has gone is made again."""
AWAY_S: Final = 10.0
"""How long a worker that stops waits for a broker that is away."""
AT_ONCE: Final = {"x-durability": "written"}
"""A task begins while the disk syncs it: its caller hears of its result, or that it is stored."""
REVOKED_S: Final = 10.0
"""How long a starting worker waits for what was revoked."""
CREDIT_S: Final = 0.25
"""How soon behind a task the worker looks how far ahead it should have messages."""


class Worker(Controlled):
    """Runs the tasks of an app.

    queues: names of the queues to consume; None: all of the app. concurrency: tasks at a time;
    None: as many as there are processors, or `ASYNC_CONCURRENCY` if all tasks are `async def`.
    beat: also send the periodic tasks; any number of workers may. events: tell monitors of each
    task. autoscale: the most and the fewest tasks at a time, instead of `concurrency`.
    heartbeats: whether monitors hear that the worker lives, or every how many seconds.
    pool: where functions run, "threads" or "processes". app_name: where processes find the app, as
    behind `-A`; without it there are none. connect_to: as `leveret.client.connect`. record: where
    the next process of this worker finds what ran, should this one die. lost: what the one before
    has left there. pid: the process that signals are for, if it isn't this one.
    """

    def __init__(
        self,
        app: App,
        *,
        queues: Iterable[str] | None = None,
        concurrency: int | None = None,
        autoscale: tuple[int, int] | None = None,
        hostname: str | None = None,
        beat: bool = False,
        events: bool | None = None,
        heartbeats: bool | float = True,
        pool: str = THREADS,
        app_name: str | None = None,
        connect_to: Callable[..., Connection] = connect,
        record: Record | None = None,
        lost: Lost | None = None,
        pid: int | None = None,
    ) -> None:
        scaling = Scaling(bounds(*autoscale)) if autoscale else None
        if scaling is not None:
            concurrency = scaling.within.least
        concurrency = concurrency or app.conf.worker_concurrency or _places(app)
        processes = (
            Processes(
                app_name,
                runs_max=app.conf.worker_max_tasks_per_child,
                memory_max_kib=app.conf.worker_max_memory_per_child,
            )
            if app_name
            else None
        )
        if pool == PROCESSES and processes is None:
            raise ImproperlyConfigured(
                "the worker's processes cannot import the app, because the worker does not know "
                "which module contains it. Pass that module as app_name, for example Worker(app, "
                "app_name='proj')"
            )
        named = [app.routes.queue(name) for name in queues or ()]
        super().__init__(
            app,
            hostname=hostname or f"celery@{socket.gethostname()}",
            queues=named or list(app.routes.queues.values()),
            concurrency=concurrency,
            scaling=scaling,
            events=app.conf.worker_send_task_events if events is None else events,
            pools=Pools(concurrency, processes=processes, functions=pool),
            processes=processes,
            pid=pid or os.getpid(),
        )
        for task in app.tasks.values():
            per_second(task.rate_limit or app.conf.task_default_rate_limit)  # or it is told now
        permits.check(app.tasks.values())
        self.events.silent = frozenset(
            one.name for one in app.tasks.values() if not one.send_events
        )
        self._heartbeat_s = HEARTBEAT_S if heartbeats is True else float(heartbeats)
        self._beat = Beat(app) if beat else None
        self.options: dict[str, Any] = {}
        """What the bootsteps get as keyword arguments."""
        self._connect = connect_to
        self._record = record
        self._lost = lost or Lost()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Work until `stop`; cancelled, running tasks are given back to the broker.

        Raises:
            ClientError: there is no broker, or it does not want this worker.
        """
        signals.worker_init.send(self)
        routes = self.app.routes
        if self.app.conf.worker_direct:
            self.queues.append(worker_direct(self.hostname))
        self.queues += [
            one for one in map(routes.queue, routes.queues.added) if one not in self.queues
        ]
        is_patient = self.app.conf.broker_connection_retry_on_startup
        connect_to = patient(self._connect, until=self._stop) if is_patient else self._connect
        async with (
            self._children(),
            self.app.open(name=self.hostname, connect_to=connect_to) as link,
            link.connection.channel() as taking,
            trio.open_nursery() as beside,
        ):
            claims = Claims(link, self.registry)
            answers = Answers(link, self.registry, self._credit, beside, self._record)
            if self._record is not None:
                self._record.urls = self.app.broker_urls(self.app.conf.broker_write_url)
            if self._lost.how:
                log.error(
                    "the worker's process died (%s), so a new process replaces it", self._lost.how
                )
            if not self._lost.is_told:
                await send_dead(link.channel, self._lost)
            permits.check_broker(self.app.tasks.values(), link.connection.guarantee)
            for work in (
                partial(self.events.run, heartbeat_s=self._heartbeat_s),
                partial(control.serve, self),
                partial(control.follow_revoked, self),
                claims.keep,
                answers.keep,
            ):
                beside.start_soon(_keep_on, link.connection, work)
            if self._beat is not None:
                signals.beat_embedded_init.send(self._beat)
                beside.start_soon(self._beat.run, link)
            async with self._steps(link, beside), trio.open_nursery() as running:
                holding = Holding(self._credit, self._has_resized)
                execution = Execution(
                    self.app,
                    link,
                    pools=self._pools,
                    credit=self._credit,
                    hostname=self.hostname,
                    nursery=running,
                    registry=self.registry,
                    paces=self._paces,
                    events=self.events,
                    holding=holding,
                    claims=claims,
                    answers=answers,
                    early_acks=EarlyAcks(taking, running),
                    record=self._record,
                )
                conf = self.app.conf
                limits = conf.task_time_limit, conf.task_soft_time_limit
                await self._pools.begin(_own_tasks(self.app), limits)
                if self._pools.runs_here:
                    signals.worker_process_init.send(None)
                for task in self._lost.acknowledged:
                    running.start_soon(execution.lose, task, self._lost.how)
                running.start_soon(self._serve_workflows, link)
                await self._take(link, taking, execution, running, task_status)
                holding.give_back()
                execution.close()
                beside.start_soon(self._leave_without_broker, link.connection, running.cancel_scope)
            beside.cancel_scope.cancel()
        if self._pools.runs_here:
            signals.worker_process_shutdown.send(None, pid=os.getpid(), exitcode=0)
        signals.worker_shutdown.send(self)

    async def _serve_workflows(self, link: TrioLink) -> None:
        """Continue runs until the worker stops. Their steps have threads of their own."""
        async with trio.open_nursery() as nursery:
            places, limit = trio.CapacityLimiter(THREADS_MAX), trio.CapacityLimiter(THREADS_MAX)
            threads = lanes.Lanes(nursery, places, limit)
            await serve(self.app.workflows.values(), link, in_thread=threads.run, stop=self._stop)
            threads.close()

    async def _leave_without_broker(self, connection: Connection, scope: trio.CancelScope) -> None:
        """Let a worker stop whose broker is gone: nobody takes the results of its last tasks."""
        since = trio.current_time()
        while trio.current_time() - since < AWAY_S:
            await trio.sleep(LOOK_S)
            if connection.is_connected or self.registry.active:
                since = trio.current_time()
        log.warning(
            "the worker is stopping, but cannot reach the broker. The results that it has not "
            "sent yet are lost"
        )
        scope.cancel()

    @asynccontextmanager
    async def _steps(self, link: TrioLink, beside: trio.Nursery) -> AsyncGenerator[None]:
        """Have the program's own parts of the worker begin and end."""
        steps = Steps(self.app, self, self.options)
        try:
            for consumer in steps.start():
                beside.start_soon(_keep_on, link.connection, partial(take, self.app, consumer))
            yield
        finally:
            steps.stop()

    @asynccontextmanager
    async def _children(self) -> AsyncGenerator[None]:
        """Have no process left behind."""
        try:
            yield
        finally:
            if self._processes is not None:
                self._processes.close()

    async def _take(
        self,
        link: TrioLink,
        channel: Channel,
        execution: Execution,
        running: trio.Nursery,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Consume the queues until the worker is to stop."""
        with trio.move_on_after(REVOKED_S) as waiting:
            await self.knows_revoked.wait()
        if waiting.cancelled_caught:
            log.warning(
                "the list of revoked tasks did not load in time. The worker starts without it, so "
                "it might run a revoked task"
            )
        await self._allow(channel)
        async with trio.open_nursery() as consuming:

            async def consume(queue: Queue, task_status: trio.TaskStatus[None]) -> None:
                with trio.CancelScope() as scope:
                    while True:
                        try:
                            await link.declare(queue)
                            async with channel.consume(
                                queue.name,
                                prefetch=0,
                                arguments={**AT_ONCE, **(queue.consumer_arguments or {})},
                            ) as deliveries:
                                if queue.name not in self._consumers:
                                    self._consumers[queue.name] = scope
                                    task_status.started()
                                await deliveries.hand_to(
                                    lambda message: running.start_soon(
                                        execution.handle, message, queue.name
                                    )
                                )
                        except ConsumerCancelled:
                            log.warning(
                                "queue %s was deleted, so the worker declares it again", queue.name
                            )
                        except ChannelClosed as error:
                            if queue.name not in self._consumers:
                                raise
                            # Somebody made it otherwise meanwhile; the other queues go on.
                            log.error("cannot consume from queue %s: %s", queue.name, error)  # noqa: TRY400
                        except ConnectionClosed as error:  # without a majority of its nodes
                            if is_over(link.connection):
                                raise
                            log.warning(
                                "the worker is restarting its consumer for queue %s after an "
                                "error: %s",
                                queue.name,
                                error,
                            )
                        link.forget(queue)
                        await trio.sleep(AGAIN_S)
                self._consumers.pop(queue.name, None)

            for queue in self.queues:
                await consuming.start(consume, queue)

            async def begin(queue: Queue) -> None:
                # By a channel of its own, which a refusal closes.
                async with link.connection.channel() as trial:
                    await declare(trial, queue)
                await consuming.start(consume, queue)

            self._begin = begin
            consuming.start_soon(self._keep_credit, channel, execution)
            consuming.start_soon(self._follow_size, channel)
            consuming.start_soon(self._keep_size)
            task_status.started()
            if self._record is not None:
                self._record.begin()
            signals.worker_ready.send(self)
            log.info("%s ready.", self.hostname)  # scripts wait for these words of Celery's
            await self._stop.wait()
            signals.worker_shutting_down.send(self, sig=None, how="Warm", exitcode=0)
            self._begin = None
            consuming.cancel_scope.cancel()

    async def _allow(self, channel: Channel) -> None:
        self.prefetch_count = self._credit.count
        # AMQP has no larger number; none at all is nearer to it than fewer.
        await channel.set_prefetch(self.prefetch_count if self.prefetch_count < 1 << 16 else 0)

    async def _keep_credit(self, channel: Channel, execution: Execution) -> None:
        """Have the broker send as far ahead as the tasks are quick."""
        while True:
            await execution.ran.wait()
            execution.ran = trio.Event()
            await trio.sleep(CREDIT_S)
            if not 0.8 * self.prefetch_count <= self._credit.count <= 1.25 * self.prefetch_count:
                await self._allow(channel)

    def _has_resized(self) -> None:
        self._resized.set()

    async def _follow_size(self, channel: Channel) -> None:
        """Have the broker send as many messages as there are places, while tasks run, too."""
        while True:
            await self._resized.wait()
            self._resized = trio.Event()
            await self._allow(channel)

    async def _keep_size(self) -> None:
        """Have as many places as are needed, if that is wanted."""
        while True:
            await trio.sleep(LOOK_S)
            if self._scaling is not None:
                running = len(self.registry.active)
                places = self._scaling.places(
                    now=trio.current_time(), places=self.concurrency, running=running
                )
                if places != self.concurrency:
                    self.resize(places - self.concurrency)
                    log.info(
                        "the worker now runs up to %d tasks at a time",
                        places,
                        extra={"running": running},
                    )


async def _keep_on(connection: Connection, work: Callable[[Channel], Awaitable[None]]) -> None:
    """Do what is beside the tasks, by a channel of its own, until cancelled.

    A queue of this worker alone goes with the node on which it is, or with a consumer that is taken
    for the last one. Then it begins anew: tasks go on meanwhile.
    """
    while True:
        try:
            async with connection.channel(confirms=False) as channel:
                await work(channel)
        except* ClientError as errors:
            if is_over(connection):
                raise
            log.info(
                "one of the worker's channels failed, so the worker opens a new one; running "
                "tasks are not affected",
                extra={"why": str(errors.exceptions[0])},
            )
        await trio.sleep(AGAIN_S)


def _own_tasks(app: App) -> list[Any]:
    return [task for name, task in app.tasks.items() if not name.startswith("celery.")]


def _places(app: App) -> int:
    own = _own_tasks(app)
    if own and all(task.is_async for task in own):
        return ASYNC_CONCURRENCY
    return os.cpu_count() or 1
