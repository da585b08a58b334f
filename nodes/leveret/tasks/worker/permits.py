"""What tasks wait for that are limited over all workers: permits, which are messages.

A limit has a queue with as many permits as tasks may run at a time. Who runs one holds a permit
unacknowledged, so that it returns with the worker's connection, whatever becomes of the worker. For
a rate the permit is replaced at once by one that comes when its time is over: the broker keeps the
pace, also while no worker runs.

There must be just so many permits. So the queue is filled before anybody knows of it, and a key, as
unique tasks have them, says which queue it is: who fills another one at the same time is second.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from leveret.client import (
    ClientError,
    ConnectionClosed,
    NotFound,
    Properties,
    Queue,
    TransactionLost,
)
from leveret.tasks.endpoint.keys import check_key, declared, free, named, take, value_of
from leveret.tasks.exceptions import ImproperlyConfigured, InvalidTaskError
from leveret.tasks.rates import per_second

from .holding import GivenBack

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.client import Deliveries, Guarantee, Message
    from leveret.tasks.endpoint.native import TrioLink
    from leveret.tasks.endpoint.steps import Steps
    from leveret.tasks.message import Request
    from leveret.tasks.task import Task

    from .holding import Holding

log = logging.getLogger("leveret.tasks.worker")

PREFIX: Final = "celery.limit."
WAITING_MAX: Final = 1_000
"""Tasks that wait here for permits; the broker keeps what is beyond."""
IDLE_S: Final = 600.0
"""How long a limit is remembered that nobody uses."""
KEEP_S: Final = IDLE_S / 4
AGAIN_S: Final = 5.0
"""Before somebody tries again who could not have a permit for another reason."""
POOLS_MAX: Final = 1_000
"""Limits that this worker remembers though none of its tasks needs them."""
TOGETHER_MAX: Final = 50
"""Turns that are taken in one transaction."""


@dataclass(frozen=True)
class Limit:
    """How many permits there are.

    for_s: how long after its begin a task needs one; None: while it runs.
    """

    permits: int
    for_s: float | None = None

    @property
    def idle_ms(self) -> int:
        """How long it is remembered."""
        return int(max(IDLE_S, 4 * (self.for_s or 0.0)) * 1000)


def check(tasks: Iterable[Task[..., Any, Any]]) -> None:
    """Have a worker not begin that could not keep the limits of its tasks.

    Raises:
        ImproperlyConfigured: one of them is none; the text says why.
    """
    for task in tasks:
        if limits_of(task):
            check_key("limit_by", task.limit_by, task.run, task.name)


def check_broker(tasks: Iterable[Task[..., Any, Any]], guarantee: Guarantee) -> None:
    """Do the same about a broker that does not delay messages."""
    limited = next((task.name for task in tasks if task.cluster_rate_limit), None)
    if limited is not None and guarantee != "exactly once":
        raise ImproperlyConfigured(
            f"the task {limited} has a cluster_rate_limit, which needs a Leveret broker. With "
            "other brokers, use rate_limit, which applies to each worker separately"
        )


def limits_of(task: Task[..., Any, Any]) -> list[Limit]:
    """Return the limits of a task over all workers.

    Raises:
        ImproperlyConfigured: `at_most` or `cluster_rate_limit` is none.
    """
    found = []
    if task.at_most is not None:
        if not isinstance(task.at_most, int) or task.at_most < 1:
            raise ImproperlyConfigured(
                f"the concurrency limit 'at_most' of the task {task.name} must be 1 or more, not "
                f"{task.at_most}"
            )
        found.append(Limit(task.at_most))
    rate = per_second(task.cluster_rate_limit)
    if rate:
        # Evenly, but for what begins within a second: a permit costs a turn of the broker.
        permits = ceil(rate)
        found.append(Limit(permits, permits / rate))
    return found


@dataclass(eq=False)
class Permit:
    """What a task holds while it runs."""

    places: trio.CapacityLimiter
    behind: AsyncExitStack = field(default_factory=AsyncExitStack)
    deliveries: Deliveries | None = None
    """Consumes as long, so that the broker does not forget the queue."""

    has_place: bool = False

    def take_place(self) -> bool:
        """Have a place if one is free; whether it has."""
        if not self.has_place:
            with suppress(trio.WouldBlock):
                self.places.acquire_on_behalf_of_nowait(self)
                self.has_place = True
        return self.has_place

    def leave_place(self) -> None:
        """Have none."""
        if self.has_place:
            self.has_place = False
            self.places.release_on_behalf_of(self)

    async def until_free(self) -> None:
        """Wait until there is a place, and leave it."""
        if not self.take_place():
            await self.places.acquire_on_behalf_of(self)
            self.has_place = True
        self.leave_place()

    async def give_back(self) -> None:
        """Let somebody else have it."""
        self.leave_place()
        await self.behind.aclose()


class Turn(NamedTuple):
    """One that waits for a rate."""

    permit: Permit
    delivery: Message
    has_come: trio.Event


@dataclass
class Pool:
    """The permits of one limit and key, as this worker knows them."""

    name: str
    limit: Limit
    queue: str = ""
    """Where they are."""
    known_at: float = -IDLE_S
    """When the broker said so."""
    users: int = 0
    lock: trio.Lock = field(default_factory=trio.Lock)
    """Of the one that waits for the broker; the others wait for it, in their order."""
    turns: deque[Turn] = field(default_factory=deque)
    """Of those that wait for a rate."""
    keeping: trio.CancelScope | None = None


class Permits:
    """Knows what limited tasks wait for.

    nursery: where it is seen to that no limit is forgotten while a task runs.
    """

    def __init__(
        self,
        link: TrioLink,
        holding: Holding,
        nursery: trio.Nursery,
        places: trio.CapacityLimiter,
    ) -> None:
        self._link = link
        self._holding = holding
        self._nursery = nursery
        self._places = places
        self._pools: OrderedDict[str, Pool] = OrderedDict()
        self.waiting = 0
        """Tasks that wait here."""

    async def take(
        self, task: Task[..., Any, Any], request: Request, delivery: Message
    ) -> Permit | None:
        """Wait until a task may begin; return its permit, with a place, to be given back.

        None: it has no limit this time, and no place yet. It holds none while it waits, and the
        broker sends other messages. Nor does it ask for a permit while all places are taken:
        another worker may have one.

        Raises:
            GivenBack: somebody else is to have the message.
            InvalidTaskError: `limit_by` does not say by what.
        """
        try:
            key = value_of(task.limit_by, task.run, request.args, request.kwargs)
            pools = [
                Pool(named(PREFIX, task.name, [key, limit.permits, limit.for_s]), limit)
                for limit in limits_of(task)
            ]
        except Exception as error:
            raise InvalidTaskError(
                f"the 'limit_by' function of the task {task.name} raised {error!r}"
            ) from error
        if key is None and callable(task.limit_by):
            return None
        permit = Permit(self._places)
        self.waiting += 1
        try:
            for made in pools:
                pool = self._pools.setdefault(made.name, made)
                if pool.limit.for_s is None:
                    await self._holding.until(partial(self._hold, pool, permit))
                else:
                    turn = Turn(permit, delivery, trio.Event())
                    await self._holding.until(partial(self._turn, pool, turn))
        except ClientError as error:
            await permit.give_back()
            log.warning(
                "could not check the rate and concurrency limits of task %s, so the task returns "
                "to its queue. Reason: %s",
                request.id,
                error,
            )
            if not isinstance(error, ConnectionClosed):
                await self._holding.wait(AGAIN_S)
            raise GivenBack from error
        except BaseException:
            await permit.give_back()
            raise
        finally:
            self.waiting -= 1
        return permit

    async def _hold(self, pool: Pool, permit: Permit) -> None:
        """Take a permit for as long as the task runs."""
        self._enter(pool)
        permit.behind.callback(self._leave, pool)
        async with pool.lock:
            while True:
                await permit.until_free()
                queue = await self._known(pool)
                # By a channel of its own: what happens to others does not give it back.
                channel = self._link.connection.channel()
                async with AsyncExitStack() as trial:
                    await trial.enter_async_context(channel)
                    deliveries = channel.consume(queue, prefetch=1)
                    try:
                        await anext(deliveries)
                    except NotFound:
                        await self._forget(pool)
                        continue
                    if permit.take_place():
                        permit.deliveries = deliveries
                        permit.behind.push_async_exit(trial.pop_all())
                        return

    async def _turn(self, pool: Pool, turn: Turn) -> None:
        """Take a permit that comes again when the time of the rate is over.

        Raises:
            GivenBack: the broker gives the message again, so the permit is for another one.
        """
        pool.turns.append(turn)
        self._enter(pool)
        try:
            while not turn.has_come.is_set():
                async with pool.lock:
                    if turn.has_come.is_set():
                        break
                    if turn.delivery.is_stale:
                        raise GivenBack
                    await turn.permit.until_free()
                    try:
                        await self._have_turns(pool)
                    except NotFound:
                        await self._forget(pool)
                    except TransactionLost:
                        continue
        finally:
            self._leave(pool)
            if not turn.has_come.is_set():
                pool.turns.remove(turn)

    async def _have_turns(self, pool: Pool) -> None:
        """Let as many begin as there are permits."""
        assert pool.limit.for_s is not None
        queue = await self._known(pool)
        later = Properties(delivery_mode=2, headers={"x-delay": int(pool.limit.for_s * 1000)})
        async with (
            self._link.connection.channel(transactional=True) as channel,
            channel.consume(queue, prefetch=TOGETHER_MAX) as deliveries,
        ):
            begun: list[Turn] = []
            try:
                while not begun or (deliveries.buffered and len(begun) < len(pool.turns)):
                    token = await anext(deliveries)
                    waiting = (one for one in pool.turns if not one.delivery.is_stale)
                    turn = next((one for one in waiting if one not in begun), None)
                    if turn is None or not turn.permit.take_place():
                        break  # it returns with the consumer
                    begun.append(turn)
                    await channel.publish(b"", queue, properties=later)
                    await token.ack()
                if begun:
                    await channel.commit()
            except BaseException:
                for turn in begun:
                    turn.permit.leave_place()
                raise
            for turn in begun:
                turn.has_come.set()
                with suppress(ValueError):  # it was cancelled meanwhile
                    pool.turns.remove(turn)

    async def _known(self, pool: Pool) -> str:
        """Return where the permits are, made if there are none yet."""
        if not pool.queue or trio.current_time() - pool.known_at > KEEP_S:
            pool.queue = await self._link.follow(_found(pool.name, pool.limit)) or ""
            pool.known_at = trio.current_time()
        return pool.queue

    async def _forget(self, pool: Pool) -> None:
        """Have permits made anew: somebody has deleted them."""
        queue, pool.queue = pool.queue, ""
        await self._link.follow(free(pool.name, queue, pool.limit.idle_ms))

    def _enter(self, pool: Pool) -> None:
        pool.users += 1
        if pool.users == 1:
            self._pools.pop(pool.name, None)
            self._pools[pool.name] = pool
            pool.keeping = trio.CancelScope()
            self._nursery.start_soon(self._keep, pool, pool.keeping)

    def _leave(self, pool: Pool) -> None:
        pool.users -= 1
        if not pool.users and pool.keeping is not None:
            pool.keeping.cancel()
            while len(self._pools) > POOLS_MAX:
                oldest = next(iter(self._pools.values()))
                if oldest.users:
                    break
                del self._pools[oldest.name]

    async def _keep(self, pool: Pool, scope: trio.CancelScope) -> None:
        """Have the broker remember a limit as long as tasks run by it."""
        with scope:
            while True:
                await trio.sleep(KEEP_S)
                try:
                    await self._link.follow(_kept(pool))
                except ClientError as error:
                    log.info(
                        "could not refresh a task's rate or concurrency limit on the broker; "
                        "trying again. Reason: %s",
                        error,
                        extra={"limit": pool.name},
                    )


def _found(name: str, limit: Limit) -> Steps:
    """Return the queue with the permits of a limit, made if there is none."""
    mark = None
    with suppress(NotFound):
        mark = yield "get", {"queue": name}
    if mark is not None:
        yield mark.nack, {}
        return str(mark.properties.correlation_id)
    queue = f"{name}.{token_hex(4)}"
    # Two permits in place of one, as a node may leave them that dies, are one when nobody waits.
    arguments = {
        "x-queue-type": "classic",
        "x-expires": 2 * limit.idle_ms,
        "x-max-length": limit.permits,
    }
    (yield "declare_queue", {"name": queue, "arguments": arguments}).forget()
    permit = ("", queue, Properties(delivery_mode=2), b"", True)
    errors = yield "publish_all", {"messages": [permit] * limit.permits}
    for error in errors:
        if error is not None:
            raise error
    other = yield from take(name, queue, limit.idle_ms)
    if other is None:
        yield "publish", {"body": b"", "routing_key": name, "properties": _naming(queue)}
        return queue
    yield "delete_queue", {"queue": queue}
    return other


def _naming(queue: str) -> Properties:
    return Properties(delivery_mode=2, correlation_id=queue)


def _kept(pool: Pool) -> Steps:
    """Use what says where the permits are, so that it is not forgotten."""
    found = yield from declared(pool.name, pool.queue, pool.limit.idle_ms)
    if isinstance(found, Queue) and not found.message_count:
        yield "publish", {"body": b"", "routing_key": pool.name, "properties": _naming(pool.queue)}
    return None
