"""Cluster-wide task limits, enforced with permits that are messages in a queue.

Each limit has a queue with one permit per task that may run at once. A worker holds a permit
unacknowledged while the task runs, so the permit returns if the worker dies. It resumes the permit
after a reconnect, as it does the call. For a rate limit, the worker replaces the permit with a
delayed one. So the broker enforces the rate, even while no worker is running. A call with several
limits holds each permit until it has them all.

A call takes its first permit only once the wait list of each of its limits, and that of its task,
has admitted it. If one of its limits is full, it leaves its places in the later lists to others.

The number of permits must be exact. So a worker fills a new queue first, and then publishes its
name through a key, like those of unique tasks. If two workers race, the loser deletes its queue.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from math import inf
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from leveret.amqp.fields import Table
from leveret.amqp.system_queues import system_mark
from leveret.client import (
    Channel,
    ClientError,
    ConsumerCancelled,
    Deliveries,
    Message,
    NotFound,
    Properties,
    TransactionLost,
)
from leveret.client.capabilities import Capabilities
from leveret.task_protocol import clock
from leveret.task_protocol.work_reports import CLUSTER_RATE_LIMIT, WorkReport
from leveret.tasks import states
from leveret.tasks.app.task import Task
from leveret.tasks.config.limits import limits_of
from leveret.tasks.exceptions import ImproperlyConfigured, InvalidTaskError
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.protocol.message import Request
from leveret.tasks.protocol.operations import OperationChannel
from leveret.tasks.sending.message_groups import (
    GROUP_HEADER,
    check_group_options,
    check_task_limits,
    key_of,
)
from leveret.tasks.support.public_data import printable
from leveret.tasks.transport.async_transport import AsyncTransport
from leveret.tasks.transport.unique_keys import (
    acquire_key,
    declare_key_queue,
    key_queue_name,
    key_text,
    release_key,
)
from leveret.tasks.worker.attempts.attempt import Attempt, revoked_result
from leveret.tasks.worker.attempts.batched_lookup import lookup_channel
from leveret.tasks.worker.attempts.crash_journal import CrashJournal
from leveret.tasks.worker.attempts.decisions import RequeueMessage
from leveret.tasks.worker.pools import abandoned
from leveret.tasks.worker.reporting.events import REASON_EXPIRED

from .permit_consumers import PermitConsumers
from .start import Proceed, Start
from .wait_list import WaitList

if TYPE_CHECKING:
    from leveret.tasks.worker.worker_state import WorkerState

log = logging.getLogger("leveret.tasks.worker")

LIMIT_QUEUE_PREFIX: Final = "celery.limit."
WAITING_TASKS_MAX: Final = 1_000
"""Once this many calls wait for permits in one worker, those of busy limits go back to the
broker."""
WAITING_TASKS_RESERVE: Final = 250
"""How many more calls may wait whose limits aren't busy, so that a backlog doesn't hold them up."""
FULL_AFTER_S: Final = 0.1
"""A limit counts as full if no permit has come for this long."""
RATE_LEAD_S: Final = 1.0
"""How long before a rate permit is due a worker asks for it."""
IDLE_EXPIRY_S: Final = 600.0
"""How long the broker keeps the queues of a limit that no worker uses."""
REFRESH_INTERVAL_S: Final = IDLE_EXPIRY_S / 4
REQUEUE_DELAY_S: Final = 5.0
"""The delay before requeuing a task whose permit request failed."""
CACHED_POOLS_MAX: Final = 1_000
"""The maximum number of unused permit pools that a worker caches."""
PERMITS_PER_TRANSACTION_MAX: Final = 50


def check_limits(tasks: Iterable[Task[..., Any, Any]]) -> None:
    """Validate the tasks' cluster-wide limits, so that a misconfigured worker doesn't start.

    Raises:
        ImproperlyConfigured: a limit is invalid.
    """
    for task in tasks:
        check_group_options(task)
        check_task_limits(task)


def check_broker_supports_limits(
    tasks: Iterable[Task[..., Any, Any]], capabilities: Capabilities
) -> None:
    """Raise ImproperlyConfigured if a task needs delayed messages but the broker has none."""
    for task in () if capabilities.is_leveret else tasks:
        if any(limit.option == CLUSTER_RATE_LIMIT for limit in limits_of(task)):
            raise ImproperlyConfigured(
                f"the task {task.name} has a cluster_rate_limit, which needs a Leveret broker. "
                "With other brokers, use rate_limit, which applies to each worker separately"
            )


class HeldPermit(NamedTuple):
    """An unacknowledged permit. Its consumer stays open, so that the queue doesn't expire."""

    pool: PermitPool
    channel: Channel
    token: Message
    cleanup: AsyncExitStack


@dataclass(eq=False)
class Permit:
    """The permits and the worker slot that a limited task holds while it runs."""

    slots: trio.CapacityLimiter
    group: str
    """The group that takes turns with others in wait lists. It is "" for a task without keys."""
    cleanup: AsyncExitStack = field(default_factory=AsyncExitStack)
    held: list[HeldPermit] = field(default_factory=list)
    has_slot: bool = False
    wait_lists: deque[WaitList] = field(default_factory=deque)
    """The lists of the limits whose permits are still missing, and then that of the task."""

    def suspend_later_places(self) -> None:
        """Let other calls prepare for the limits after the one that this call waits for."""
        for wait_list in islice(self.wait_lists, 1, None):
            wait_list.suspend(self)

    def advance(self) -> None:
        """Leave the list of the limit whose permit has come."""
        self.wait_lists.popleft().remove(self, self.group)
        for wait_list in self.wait_lists:
            wait_list.resume(self)

    def try_take_slot(self) -> bool:
        """Take a slot if one is free, and return whether the permit now has one."""
        if not self.has_slot:
            with suppress(trio.WouldBlock):
                self.slots.acquire_on_behalf_of_nowait(self)
                self.has_slot = True
        return self.has_slot

    def release_slot(self) -> None:
        if self.has_slot:
            self.has_slot = False
            self.slots.release_on_behalf_of(self)

    async def wait_for_free_slot(self) -> None:
        """Wait until a slot is free, but don't keep it."""
        if not self.try_take_slot():
            await self.slots.acquire_on_behalf_of(self)
            self.has_slot = True
        self.release_slot()

    async def release(self) -> None:
        """Release the slot, and return the permits to their queues."""
        self.release_slot()
        await self.cleanup.aclose()


class RateWaiter(NamedTuple):
    """A task that is waiting for a rate permit."""

    permit: Permit
    delivery: Message
    granted: trio.Event


@dataclass
class PermitPool:
    """A worker's view of the permits for one limit and key, on behalf of one task.

    Tasks that share a limit wait in separate lines, because they may need different slots.
    """

    name: str
    task_name: str
    permits: int
    period_s: float | None
    key_option: object
    queue: str = ""
    """The name of the queue that holds the permits."""
    refreshed_at: float = -IDLE_EXPIRY_S
    """When `queue` was last looked up in the broker."""
    user_count: int = 0
    lock: trio.Lock = field(default_factory=trio.Lock)
    """A lock that lets only one task at a time ask the broker for a permit. The other tasks wait in
    order."""
    rate_waiters: deque[RateWaiter] = field(default_factory=deque)
    """The tasks that are waiting for a rate permit."""
    refresh_scope: trio.CancelScope | None = None
    wait_list: WaitList = field(default_factory=WaitList)
    askers: set[Permit] = field(default_factory=set)
    """The admitted calls that need this permit next."""
    is_full: bool = False
    turn: WaitList = field(default_factory=partial(WaitList, admitted_max=1))
    """For a slow rate, this admits the call that may ask for its only permit, until it starts."""
    spent_at: float = -inf
    """When this worker last spent a permit of the rate."""

    @property
    def is_slow_rate(self) -> bool:
        """Whether the limit is a rate with one permit, for which calls wait long."""
        return self.permits == 1 and (self.period_s or 0.0) > RATE_LEAD_S

    @property
    def idle_expiry_ms(self) -> int:
        """How long the broker keeps the limit while it is unused."""
        return int(max(IDLE_EXPIRY_S, 4 * (self.period_s or 0.0)) * 1000)


class ClusterLimiter:
    """Acquires the permits for tasks that have cluster-wide limits.

    nursery: runs what keeps limits and permits alive. It must not delay the worker's shutdown.
    """

    def __init__(
        self,
        worker: WorkerState,
        transport: AsyncTransport,
        nursery: trio.Nursery,
        journal: CrashJournal | None,
    ) -> None:
        self._consumers = PermitConsumers(transport, nursery, journal, lambda: worker.concurrency)
        self._worker = worker
        self._transport = transport
        self._nursery = nursery
        self._pools: dict[tuple[str, str], PermitPool] = {}
        self._unused_pools: OrderedDict[tuple[str, str], None] = OrderedDict()
        self._task_lists = defaultdict[str, WaitList](WaitList)
        """By the task's name. They keep more calls from preparing than there are slots."""
        self.waiting_count = 0
        """The number of tasks that wait for permits. One with several channels counts for each."""

    async def hold(self, proceed: Proceed, start: Start) -> TaskResult:
        """Hold a call's permits and a slot while it runs.

        A waiting task holds no slot, and doesn't block other deliveries. It asks for a permit only
        while a slot is free, because otherwise another worker could use the permit sooner.

        Raises:
            RequeueMessage: the message must go back to the broker.
        """
        attempt = start.attempt
        try:
            pools = list(_pools_of(attempt.task, attempt.request, attempt.queue))
        except Exception as error:  # noqa: BLE001 - it fails the call
            failure = InvalidTaskError(
                f"the 'limit_by' function of the task {attempt.task.name} raised "
                f"{printable(error)!r}"
            )
            failure.__cause__ = error
            return TaskResult(states.FAILURE, failure)
        if not pools or attempt.claim.has_outcome:  # after a batch, only its hooks are left
            return await proceed(start)
        expires = attempt.request.expires
        remaining_s = inf if expires is None else (expires - clock.now()).total_seconds()
        # The broker's turns aren't enough, because it delivers each group at the limit's full rate.
        first_pool, _ = pools[0]  # limits with keys come first
        has_keys = attempt.task.fair_by or first_pool.key_option
        group = str(attempt.request.headers.get(GROUP_HEADER, "")) if has_keys else ""
        permit = Permit(self._worker.pools.slot_limiter(attempt.task), group)
        try:
            with trio.move_on_after(max(remaining_s, 0)) as expiry_scope:
                await self._acquire(attempt, pools, permit)
            if expiry_scope.cancelled_caught:
                return revoked_result(REASON_EXPIRED)
            start.slots = start.threads = None  # the permit has a slot
            return await proceed(start)
        finally:
            if abandoned.is_running(attempt.request):
                permit.release_slot()
                self._nursery.start_soon(_release_after_return, permit, attempt.request)
            else:
                await permit.release()

    def overflow_delay_s(self, attempt: Attempt) -> float:
        """Return how long the broker should keep a call that has no room here, or 0 if it has."""
        task = attempt.task
        if attempt.facts.has_room and (self.waiting_count < WAITING_TASKS_MAX or task.ordered_by):
            return 0.0
        try:
            names = [pool.name for pool, _ in _pools_of(task, attempt.request, attempt.queue)]
        except Exception:  # noqa: BLE001 - `hold` fails the call
            return 0.0
        if not names:
            return 0.0
        pools = filter(None, (self._pools.get((name, task.name)) for name in names))
        busy_lists = [pool.wait_list for pool in pools if len(pool.wait_list) >= pool.permits]
        if busy_lists:
            return max(busy_lists, key=len).schedule_overflow()
        task_list = self._task_lists[task.name]
        has_reserve = (
            self.waiting_count < WAITING_TASKS_MAX + WAITING_TASKS_RESERVE
            and self._worker.held_messages.has_room_for(attempt.facts.size_bytes, factor=2)
        )
        if task_list and not has_reserve:
            return task_list.schedule_overflow()
        return 0.0

    async def _acquire(
        self, attempt: Attempt, pools: list[tuple[PermitPool, WorkReport]], permit: Permit
    ) -> None:
        weight = max(len(pools) - 1, 1)
        self.waiting_count += weight
        try:
            async with AsyncExitStack() as turns:
                await self._worker.held_messages.hold_until(
                    partial(self._take_permits, attempt, pools, permit, turns),
                    attempt.facts.size_bytes,
                    blocks=attempt.facts.blocks_queue,
                )
                await self._prepare_start(permit)
        except ClientError as error:
            await permit.release()
            log.warning(
                "could not check the rate and concurrency limits of task %s, so the task returns "
                "to its queue. Reason: %s",
                attempt.request.id,
                error,
            )
            await self._worker.held_messages.requeue_after(error, REQUEUE_DELAY_S)
        finally:
            self.waiting_count -= weight

    async def _take_permits(
        self,
        attempt: Attempt,
        new_pools: list[tuple[PermitPool, WorkReport]],
        permit: Permit,
        turns: AsyncExitStack,
    ) -> None:
        pools = [(self._use_pool(pool, permit), report) for pool, report in new_pools]
        task_list = self._task_lists[attempt.task.name]
        slot_count = int(permit.slots.total_tokens)
        for pool, _ in pools:
            pool.wait_list.add(permit, min(pool.permits, slot_count))
            permit.wait_lists.append(pool.wait_list)
        task_list.add(permit, slot_count)
        permit.wait_lists.append(task_list)
        try:
            await self._wait_for_slow_rates(pools, permit, turns)
            for pool, _ in pools:
                await pool.wait_list.admit(permit, permit.group)
            # Like a plain call that waits for a slot, this one makes no room for more deliveries.
            gives_up_room = task_list.is_full and not attempt.facts.blocks_queue
            with self._worker.prefetch.room_for(-1) if gives_up_room else nullcontext():
                await task_list.admit(permit, permit.group)
            for pool, report in pools:
                permit.release_slot()  # the calls that are ahead of it need slots
                with _asking(pool, permit):
                    if pool.period_s is not None and pool is pools[-1][0]:
                        waiter = RateWaiter(permit, attempt.delivery, trio.Event())
                        await self._acquire_rate_permit(pool, waiter, report)
                    else:
                        await self._hold_permit(pool, permit, report)
                permit.advance()
        finally:
            for wait_list in permit.wait_lists:
                wait_list.remove(permit, permit.group)

    async def _next_token(
        self, pool: PermitPool, deliveries: Deliveries, report: WorkReport
    ) -> Message:
        """Wait for a permit. If that takes a while, the limit counts as full meanwhile."""
        timer = trio.CancelScope()
        if not deliveries.buffered:
            self._nursery.start_soon(_mark_full_soon, pool, timer)
        try:
            with self._worker.limit_waits.measure(report):
                return await anext(deliveries)
        finally:
            timer.cancel()
            pool.is_full = False

    async def _wait_for_slow_rates(
        self, pools: list[tuple[PermitPool, WorkReport]], permit: Permit, turns: AsyncExitStack
    ) -> None:
        """Wait without a channel or a permit until a rate that this worker has used is due."""
        for pool, report in pools:
            if pool.key_option != pools[0][0].key_option:
                return  # a call that waits for its own key would keep the turn from other keys
            if pool.is_slow_rate:
                assert pool.period_s is not None
                turns.callback(pool.turn.remove, permit, permit.group)
                await pool.turn.admit(permit, permit.group)
                with self._worker.limit_waits.measure(report):
                    await trio.sleep_until(pool.spent_at + pool.period_s - RATE_LEAD_S)

    async def _prepare_start(self, permit: Permit) -> None:
        """Spend the rate permits that a call has held. Spent earlier, they would allow a burst."""
        if any(held.token.is_stale for held in permit.held):
            raise RequeueMessage  # the broker took a permit back while the call waited
        for held in permit.held:
            if held.pool.period_s is not None:
                await self._worker.held_messages.hold_until(partial(_spend_held_permit, held))

    async def _hold_permit(self, pool: PermitPool, permit: Permit, report: WorkReport) -> None:
        """Take a permit from the broker, and hold it until the task ends, or starts for a rate."""
        async with pool.lock:
            while True:
                await permit.wait_for_free_slot()
                queue = await self._permit_queue(pool)
                async with AsyncExitStack() as stack:
                    lending = self._consumers.lend(
                        queue, is_rate=bool(pool.period_s), has_key=bool(pool.key_option)
                    )
                    consumer = await stack.enter_async_context(lending)
                    try:
                        token = await self._next_token(pool, consumer.deliveries, report)
                    except NotFound:
                        await self._reset_pool(pool)
                        continue
                    except ConsumerCancelled:  # a new consumer learns whether the queue is gone
                        continue
                    self._consumers.on_token(consumer, token)
                    if permit.try_take_slot():
                        cleanup = permit.cleanup.push_async_exit(stack.pop_all())
                        permit.held.append(HeldPermit(pool, consumer.channel, token, cleanup))
                        return

    async def _acquire_rate_permit(
        self, pool: PermitPool, waiter: RateWaiter, report: WorkReport
    ) -> None:
        """Take a rate permit, which the broker makes available again after the rate's period.

        Raises:
            RequeueMessage: the connection was lost, so the broker redelivers the message.
        """
        pool.rate_waiters.append(waiter)
        try:
            # Keep the lock between attempts. Otherwise this task could be granted a slot at the end
            # of the line, while the tasks before it wait for that slot.
            async with pool.lock:
                while not waiter.granted.is_set():
                    if waiter.delivery.is_stale:
                        raise RequeueMessage
                    await waiter.permit.wait_for_free_slot()
                    try:
                        await self._grant_rate_permits(pool, report)
                    except NotFound:
                        await self._reset_pool(pool)
                    except TransactionLost:
                        continue
        finally:
            if not waiter.granted.is_set():
                pool.rate_waiters.remove(waiter)

    async def _grant_rate_permits(self, pool: PermitPool, report: WorkReport) -> None:
        """Grant the available rate permits to waiting tasks, in one transaction."""
        queue = await self._permit_queue(pool)
        async with (
            self._transport.connection.channel(transactional=True) as channel,
            channel.consume(queue, prefetch=PERMITS_PER_TRANSACTION_MAX) as deliveries,
        ):
            granted: list[RateWaiter] = []
            try:
                while not granted or (
                    deliveries.buffered and len(granted) < len(pool.rate_waiters)
                ):
                    token = await self._next_token(pool, deliveries, report)
                    waiting = (one for one in pool.rate_waiters if not one.delivery.is_stale)
                    waiter = next((one for one in waiting if one not in granted), None)
                    if waiter is None or not waiter.permit.try_take_slot():
                        break  # the permit returns when the consumer closes
                    granted.append(waiter)
                    await _replace_with_delayed(channel, token, pool)
                if granted:
                    await channel.commit()
            except BaseException:
                for waiter in granted:
                    waiter.permit.release_slot()
                raise
            for waiter in granted:
                pool.spent_at = trio.current_time()
                waiter.granted.set()
                with suppress(ValueError):  # it was cancelled meanwhile
                    pool.rate_waiters.remove(waiter)

    async def _permit_queue(self, pool: PermitPool) -> str:
        """Return the name of the permit queue, creating the queue if necessary."""
        if not pool.queue or trio.current_time() - pool.refreshed_at > REFRESH_INTERVAL_S:
            with lookup_channel(self._transport) as channel:
                pool.queue = await _find_or_create_permit_queue(channel, pool)
            pool.refreshed_at = trio.current_time()
        return pool.queue

    async def _reset_pool(self, pool: PermitPool) -> None:
        """Release the key of a deleted permit queue, so that the queue is created again."""
        queue = pool.queue
        pool.queue = ""
        await self._transport.run_operation(
            lambda channel: release_key(channel, pool.name, queue, pool.idle_expiry_ms)
        )

    def _use_pool(self, new_pool: PermitPool, permit: Permit) -> PermitPool:
        """Return the worker's pool of that name, and keep it until `permit` is released."""
        key = new_pool.name, new_pool.task_name
        pool = self._pools.setdefault(key, new_pool)
        pool.user_count += 1
        permit.cleanup.callback(self._remove_user, pool)
        if pool.user_count == 1:
            self._unused_pools.pop(key, None)
            pool.refresh_scope = trio.CancelScope()
            self._nursery.start_soon(self._refresh_periodically, pool, pool.refresh_scope)
        return pool

    def _remove_user(self, pool: PermitPool) -> None:
        pool.user_count -= 1
        if not pool.user_count and pool.refresh_scope is not None:
            pool.refresh_scope.cancel()
            self._unused_pools[pool.name, pool.task_name] = None
            if len(self._unused_pools) > CACHED_POOLS_MAX:
                oldest, _ = self._unused_pools.popitem(last=False)
                del self._pools[oldest]

    async def _refresh_periodically(self, pool: PermitPool, scope: trio.CancelScope) -> None:
        """Keep a limit from expiring in the broker while tasks use it."""
        with scope:
            while True:
                await trio.sleep(REFRESH_INTERVAL_S)
                if not pool.queue:
                    continue  # its calls haven't been admitted yet
                try:
                    await self._transport.run_operation(lambda channel: _refresh_key(channel, pool))
                except ClientError as error:
                    log.info(
                        "could not refresh a task's rate or concurrency limit on the broker; "
                        "trying again. Reason: %s",
                        error,
                        extra={"limit": pool.name},
                    )


async def _release_after_return(permit: Permit, request: Request) -> None:
    try:
        await abandoned.wait_for_return(request)
    finally:
        await permit.release()


@contextmanager
def _asking(pool: PermitPool, permit: Permit) -> Iterator[None]:
    """Count a call among those that need the pool's permit next."""
    pool.askers.add(permit)
    if pool.is_full:
        permit.suspend_later_places()
    try:
        yield
    finally:
        pool.askers.remove(permit)


async def _mark_full_soon(pool: PermitPool, timer: trio.CancelScope) -> None:
    with timer:
        await trio.sleep(FULL_AFTER_S)
    if not timer.cancel_called:
        pool.is_full = True
        for permit in pool.askers:
            permit.suspend_later_places()


def _pools_of(
    task: Task[..., Any, Any], request: Request, queue: str
) -> Iterator[tuple[PermitPool, WorkReport]]:
    """Yield a pool for each limit that applies to a call, and the report for a wait."""
    for limit in limits_of(task):
        key = key_of(task, limit.key_option, request)
        permits, period_s = limit.size
        if not permits or (key is None and callable(limit.key_option)):
            continue
        text = str(limit.value)
        identity = [key, permits, period_s]
        if limit.shared_name:
            text += f' (shared limit "{limit.shared_name}")'
            # One task may get a customer's ID as a number, and another one as a string.
            identity = [key_text(task.name, key), permits, period_s, bool(limit.key_option)]
        name = key_queue_name(LIMIT_QUEUE_PREFIX, limit.shared_name or task.name, identity)
        report = WorkReport(limit.option, queue, task.name, text)
        yield PermitPool(name, task.name, permits, period_s, limit.key_option), report


async def _replace_with_delayed(channel: Channel, token: Message, pool: PermitPool) -> None:
    """In a transaction, replace a rate permit with one that is due after the rate's period."""
    assert pool.period_s is not None
    properties = Properties(delivery_mode=2, headers={"x-delay": int(pool.period_s * 1000)})
    await channel.publish(b"", token.routing_key, properties=properties, mandatory=False)
    await token.ack()


async def _spend_held_permit(held: HeldPermit) -> None:
    async with held.cleanup:
        await _replace_with_delayed(held.channel, held.token, held.pool)
        await held.channel.commit()
        held.pool.spent_at = trio.current_time()


async def _find_or_create_permit_queue(opened: Channel, pool: PermitPool) -> str:
    name = pool.name
    channel = OperationChannel(opened)
    marker = None
    with suppress(NotFound):
        marker = await channel.get(name)
    if marker is not None:
        await channel.nack(marker)
        return str(marker.properties.correlation_id)
    queue = f"{name}.{token_hex(4)}"
    # A node crash can duplicate a permit. The length limit drops it once the queue is full.
    arguments: Table = {
        "x-queue-type": "classic",
        "x-expires": 2 * pool.idle_expiry_ms,
        "x-max-length": pool.permits,
        **system_mark("permits"),
    }
    (await channel.declare_queue(queue, arguments=arguments)).forget()
    permit = ("", queue, Properties(delivery_mode=2), b"", True)
    errors = await opened.publish_all([permit] * pool.permits)
    for error in errors:
        if error is not None:
            raise error
    holder = await acquire_key(channel, name, queue, pool.idle_expiry_ms)
    if holder is None:
        await channel.publish(b"", name, properties=_marker_properties(queue))
        return queue
    await channel.delete_queue(queue)
    return holder.id


def _marker_properties(queue: str) -> Properties:
    return Properties(delivery_mode=2, correlation_id=queue)


async def _refresh_key(channel: OperationChannel, pool: PermitPool) -> None:
    """Redeclare the key that names the permit queue, and restore its marker if it is missing."""
    key_queue = await declare_key_queue(channel, pool.name, pool.queue, pool.idle_expiry_ms)
    if key_queue is not None and not key_queue.message_count:
        await channel.publish(b"", pool.name, properties=_marker_properties(pool.queue))
