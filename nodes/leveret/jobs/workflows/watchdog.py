"""Finds the workflow runs that nothing will wake up any more, and wakes or pauses them.

Each node watches the histories that it leads. It reads a history once, when the history has stopped
changing. After that, sweeps skip a sleeping or finished run until it is used, or its timer is due.
Runs that never come to rest take turns to be read, so that their lost tasks are found too.

Both remedies are harmless if the run wasn't stuck after all: a worker ignores a needless wake-up,
and it resumes a paused run as soon as the awaited result arrives.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

import trio
from msgspec.structs import astuple

from leveret.actors import paced
from leveret.amqp.fields import encode_table
from leveret.broker import run_places
from leveret.broker.queues.messages import GetCounts
from leveret.broker.queues.replicated.owners import Owner
from leveret.catalog.commands import (
    Bind,
    Created,
    DeclareExchange,
    Deleted,
    Event,
    Restored,
    Unbind,
)
from leveret.catalog.model import Binding, Queue
from leveret.jobs.context import JobContext
from leveret.jobs.lookup import absent_calls
from leveret.jobs.publishing import publish_records
from leveret.node.operations.catalog_access import change_catalog_batch, read_catalog
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import ask_queue_actor, call_queue_leader
from leveret.node.operations.message_groups import GROUPS_LISTED_MAX, list_local_groups
from leveret.task_protocol.histories import names, places, records, run_states
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import (
    Paused,
    Record,
    Released,
    StepDone,
    StepFailed,
    Timer,
    UnknownRecord,
    WorkerMarker,
)

from .history import is_run, load_history, read_local_record
from .listed_state import listed_run_state
from .revoked_steps import find_revoked
from .waiting import forget_unwatched_runs
from .waits import NO_WAITS, Waits, waits_of

log = logging.getLogger(__name__)

SWEEP_INTERVAL_S: Final = 4.0
SWEEP_INTERVAL_MAX_S: Final = 10.0
RUNS_PER_INTERVAL_S: Final = 10_000
"""The interval between sweeps grows by a second for this many runs that it has to visit."""
READ_TIME_MAX_S: Final = 5.0
"""How long one sweep reads histories. After a restart, the others wait for the next sweeps."""
BUSY_RECORDS_PER_SWEEP: Final = 2_000
"""How many records of busy runs a sweep reads, on average."""
RECORDS_PER_VISIT: Final = 10
"""The fixed cost of reading a busy run, counted in records."""
CHECK_DELAY_PER_TASK_MS: Final = 4
"""Runs with thousands of open tasks skip sweeps, so that each costs the same in any run."""
TIMER_GRACE_MS: Final = 4_000
"""How late a timer may be before it counts as lost."""
REPEAT_WAKEUP_MS: Final = 30_000
MISSING_GRACE_MS: Final = 20_000
"""How long a task or a start record must be missing. A running task is announced within 10 s."""
WAKEUPS_PER_BATCH: Final = 1_000
BACKLOG_WAKEUPS_MAX: Final = 100
"""The number of runs that one sweep wakes while their workflow's workers have a backlog. The
wake-ups of such runs are usually in that backlog."""
CONCURRENT_PAUSES_MAX: Final = 200
CHANGE_TIMEOUT_S: Final = 10.0

_NO_ARGUMENTS: Final = encode_table({})
_RETRY_OR_CANCEL: Final = (
    "Retry the run from this step, or cancel the run. Only a forced cancel ends this wait."
)
_PURGED: Final = (
    "The run's history was deleted, for example by a purge, so the run cannot continue.\n"
    "Cancel the run. If you start it again with the same ID, it repeats all its steps."
)
_LOST_TASK: Final = (
    "which is neither in a queue nor running.\nIts message may have expired, or been purged or "
    "dead-lettered. Retry the run from this step, or cancel the run. If it is cancelled "
    "already, force the cancel."
)
_LOST_TURN: Final = (
    "The run has lost its place among the runs of its ordered_by key, because the workflow's queue "
    "was purged or deleted.\nResume the runs of this key in the order of their starts."
)
_NEVER_STARTED: Final = (
    "The run has a queue, but was never started.\nIts caller died while it was starting the run, "
    "or the queue was imported with definitions. Start the run again, or cancel it."
)


class _Wakeup(NamedTuple):
    """A wake-up that the watchdog has sent, and the last record of the history at that time."""

    at_ms: int
    last_sequence: int


class _Version(NamedTuple):
    """The numbers that change when a history does, or when a worker takes its run."""

    next_sequence: int = 1
    live_count: int = 0
    owner_number: int = 0


@dataclass(slots=True)
class _Watch:
    """What the watchdog knows about one run."""

    version: _Version
    wakeup: _Wakeup | None
    is_read: bool = False
    last_sequence: int = 0
    epoch: str = ""
    waits: Waits = NO_WAITS
    wake_at_ms: float = math.inf
    missing_since_ms: int = 0
    """Since when the start record or its wake-up has been missing, or 0."""
    missing_tasks: dict[tuple[str, str], int] = field(default_factory=dict)
    """Since when each of `waits.tasks` has been missing, if it is."""
    known_at_ms: int = 0
    """When the run was last known to wait for `waits.tasks`. Later, they may have ended."""
    known_sequence: int = 0
    """The first record of a busy run that `waits.tasks` may not reflect, or 0."""
    next_check_ms: int = 0


_Runs = list[tuple[Queue, _Watch]]


class RunWatchdog:
    """Watches the runs whose histories this node leads."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._services = context.services
        self._watches: dict[int, _Watch] = {}
        self._to_visit: set[int] = set()
        """The uids for the next sweep, besides those of the running actors and the due timers."""
        self._wake_times_ms: dict[int, float] = {}
        self._earliest_wake_ms = math.inf
        self._busy_records_left = 0
        self._to_pause: dict[Queue, tuple[str, str | None]] = {}
        """The reason for each pause, and the ID of the lost task if there is one."""
        self._to_relist: dict[Queue, bool] = {}
        """The runs whose listing is wrong, and whether each is paused."""
        self._without_start: set[Queue] = set()
        """Those among them that can never continue, and so give up their places in limits."""

    async def run(self) -> None:
        """Sweep periodically, until cancelled."""
        catalog = self._context.catalog
        catalog.on_change(self._on_catalog_changed, include_bindings=True)
        # Whatever changes a history starts its actor on the leader.
        self._services.directory.idle_listeners.append(self._to_visit.add)
        self._services.logs.on_role_change(
            lambda shard, _: self._to_visit.update(catalog.model.queue_uids(shard))
        )
        self._to_visit.update(self._services.system_queues)
        while True:
            extra_s = len(self._to_visit) / RUNS_PER_INTERVAL_S
            await trio.sleep(min(SWEEP_INTERVAL_S + extra_s, SWEEP_INTERVAL_MAX_S))
            try:
                await self._sweep()
            except OperationError as error:
                log.debug("the check for stuck workflow runs has to wait: %s", error)
            except Exception:
                log.exception("the check for stuck workflow runs failed; trying again")

    def _on_catalog_changed(self, event: Event) -> None:
        match event:
            case Created(Queue(uid=uid)) | Deleted(Queue(uid=uid)):
                self._to_visit.add(uid)
            case Created(Binding() as binding) if binding.source.endswith(places.ADMITTED_SUFFIX):
                # Its wake-up may get lost, although its history doesn't change.
                if queue := self._context.catalog.model.queue(binding.vhost, binding.destination):
                    if watch := self._watches.get(queue.uid):
                        watch.is_read = False
                        watch.wakeup = None
                    self._to_visit.add(queue.uid)
            case Restored():
                self._to_visit.update(self._watches, self._services.system_queues)

    async def _sweep(self) -> None:
        await self._context.calls.tidy()
        forget_unwatched_runs(self._context)
        self._to_pause = {}
        self._to_relist = {}
        self._without_start = set()
        active, busy = await self._find_waiting_runs()
        await self._read_busy_runs(busy)
        await self._check_children(active)
        await self._check_tasks(active + busy)
        await self._check_turns(active)
        now_ms = self._services.now_ms()
        overdue = defaultdict[tuple[str, str], _Runs](list)
        for queue, watch in active:
            if watch.wake_at_ms <= now_ms:
                overdue[queue.vhost, queue.name.partition("/")[0]].append((queue, watch))
        for (vhost, name), runs in overdue.items():
            with trio.move_on_after(CHANGE_TIMEOUT_S), suppress(OperationError):
                await self._wake(vhost, name, runs)
        if self._to_pause or self._to_relist:
            await self._pause_and_relist()

    async def _find_waiting_runs(self) -> tuple[_Runs, _Runs]:
        """Return the idle runs that are overdue or wait for other work, and the busy runs."""
        services = self._services
        model = self._context.catalog.model
        now_ms = services.now_ms()
        read_until_s = trio.current_time() + READ_TIME_MAX_S
        self._add_due_runs(now_ms)
        self._to_visit |= services.directory.queue_actors.keys() & services.system_queues.keys()
        active = []
        busy = []
        async for uid in paced(sorted(self._to_visit)):
            queue = model.queue_by_uid(uid)
            if queue is None or not self._needs_watch(queue):
                self._watches.pop(uid, None)
                self._wake_times_ms.pop(uid, None)
                self._to_visit.discard(uid)
                continue
            if (watch := self._watch_if_idle(queue)) is None:
                busy.append((queue, self._watches[uid]))
                continue
            if not watch.is_read and trio.current_time() < read_until_s:
                await self._read(queue, watch)
            if watch.is_read:
                watch.known_at_ms = now_ms if watch.waits.tasks else 0
            if watch.wake_at_ms <= now_ms or watch.waits.needs_checks:
                active.append((queue, watch))
            elif watch.is_read and self._is_unchanged(queue, watch):
                self._skip_until(uid, watch.wake_at_ms)
        remaining = list(self._to_visit)
        self._to_visit.clear()  # Otherwise a set stays as slow to read as at its largest.
        self._to_visit.update(remaining)
        return active, busy

    async def _read_busy_runs(self, busy: _Runs) -> None:
        """Update the tasks that busy runs wait for, beginning with the oldest knowledge."""
        now_ms = self._services.now_ms()
        self._busy_records_left = min(self._busy_records_left, 0) + BUSY_RECORDS_PER_SWEEP
        with trio.move_on_after(CHANGE_TIMEOUT_S):
            for queue, watch in sorted(busy, key=lambda run: run[1].known_at_ms):
                watch.known_at_ms = watch.known_at_ms or now_ms  # Most runs rest or end soon.
                if self._busy_records_left <= 0 or now_ms < watch.known_at_ms + MISSING_GRACE_MS:
                    continue
                self._busy_records_left -= RECORDS_PER_VISIT
                version = self._version_of(queue)
                if await self._drop_answered_tasks(queue, watch, now_ms):
                    watch.known_at_ms = now_ms
                    watch.known_sequence = version.next_sequence
                    continue
                self._busy_records_left -= version.live_count
                watch.known_at_ms = now_ms
                watch.waits = NO_WAITS
                watch.is_read = False
                watch.known_sequence = 0
                with suppress(OperationError):
                    history = await load_history(self._context, queue)
                    if history.start is not None and history.end_record is None:
                        tasks = waits_of(history, history.start, is_visited=True).tasks
                        watch.epoch = history.epoch
                        watch.waits = Waits(tasks=tasks)
                        watch.known_sequence = version.next_sequence

    async def _drop_answered_tasks(self, queue: Queue, watch: _Watch, now_ms: int) -> bool:
        """Read only a busy run's new records. Return False if its whole history must be read."""
        logs = self._services.logs
        answered = set[str | None]()
        if not watch.known_sequence or (state := logs.state(queue)) is None:
            return False
        sequence = watch.known_sequence - 1
        async for _ in paced(range(state.live_count_from(watch.known_sequence))):
            sequence, location = next(state.live_from(sequence + 1), (0, None))
            if location is None or logs.state(queue) is not state:
                return False
            record = read_local_record(self._context, queue, location)
            if record.epoch:  # the run has moved on, and may have sent further tasks
                return False
            if isinstance(record, StepDone | StepFailed):
                answered.add(record.request_id)
        tasks = tuple(task for task in watch.waits.tasks if task[0] not in answered)
        watch.waits = Waits(tasks=tasks)
        since_ms = min((watch.missing_tasks.get(task, now_ms) for task in tasks), default=now_ms)
        return now_ms < since_ms + MISSING_GRACE_MS  # only the whole history justifies a pause

    def _skip_until(self, uid: int, wake_at_ms: float) -> None:
        self._to_visit.discard(uid)
        if wake_at_ms < math.inf:
            self._wake_times_ms[uid] = wake_at_ms
            self._earliest_wake_ms = min(self._earliest_wake_ms, wake_at_ms)

    def _add_due_runs(self, now_ms: int) -> None:
        if now_ms < self._earliest_wake_ms:
            return
        for uid in [uid for uid, at_ms in self._wake_times_ms.items() if at_ms <= now_ms]:
            del self._wake_times_ms[uid]
            self._to_visit.add(uid)
        self._earliest_wake_ms = min(self._wake_times_ms.values(), default=math.inf)

    def _needs_watch(self, queue: Queue) -> bool:
        """Return whether a queue is the history of a run that is led here, and hasn't succeeded."""
        if not (is_run(self._context, queue) and self._services.logs.is_leader_of(queue)):
            return False
        listed = listed_run_state(self._context.catalog.model, queue)
        return listed != run_states.SUCCESS or self._is_listed_as_paused(queue)

    def _watch_if_idle(self, queue: Queue) -> _Watch | None:
        """Update a run's watch. Return None if the run is new, is changing, or has a worker."""
        old = self._watches.get(queue.uid)
        version = self._version_of(queue)
        if old is None:
            self._watches[queue.uid] = _Watch(version, None)
            return None
        if self._services.directory.unacked_count(queue.uid):
            return None
        if old.version == version:
            return old
        # Queries must not keep a run from being checked. They leave no records.
        watch = self._watches[queue.uid] = _Watch(
            version,
            old.wakeup,
            epoch=old.epoch,
            waits=Waits(tasks=old.waits.tasks),
            missing_since_ms=old.missing_since_ms,
            missing_tasks=old.missing_tasks,
            known_at_ms=old.known_at_ms,
        )
        return watch if version.live_count == old.version.live_count else None

    def _version_of(self, queue: Queue) -> _Version:
        state = self._services.logs.state(queue)
        if state is None:
            return _Version()
        owner_number = state.owners.of_queue.number if state.owners else 0
        return _Version(state.next_sequence, state.live_count, owner_number)

    def _is_unchanged(self, queue: Queue, watch: _Watch) -> bool:
        return self._version_of(queue) == watch.version

    async def _read(self, queue: Queue, watch: _Watch) -> None:
        """Read a history, without starting its queue's actor."""
        listed = listed_run_state(self._context.catalog.model, queue)
        state = self._services.logs.state(queue)
        owner = state.owners.of_queue if state is not None and state.owners else Owner()
        history = History()
        last: Record = UnknownRecord()
        is_visited = False
        has_lost_worker = bool(owner.name)
        stored = [] if state is None else list(state.live_from(1))
        async for sequence, location in paced(stored):
            if not self._is_unchanged(queue, watch):
                return
            record = read_local_record(self._context, queue, location)
            watch.last_sequence = sequence
            if not (type(record) is WorkerMarker and record.is_shared):
                if type(record) is not Released:
                    last = record
                has_lost_worker |= type(record) is WorkerMarker
                is_visited = sequence < owner.claimed_sequence
                history.add(record)
        watch.epoch = history.epoch
        is_paused = history.state == run_states.PAUSED
        # A record that a worker has removed, such as a query, has used up a sequence number.
        is_visited |= watch.last_sequence < watch.version.next_sequence - 1
        if history.end_record is not None:
            waits = Waits((0,)) if has_lost_worker or listed == run_states.RUNNING else NO_WAITS
        elif history.start is not None:
            lacks_place = run_places.lacks_place(self._context.catalog.model, queue)
            waits = waits_of(history, last, is_visited=is_visited, lacks_place=lacks_place)
            if has_lost_worker and not is_paused:
                waits = waits._replace(wakeup_times_ms=(0,))
        else:
            waits = NO_WAITS
            if not is_paused:
                self._on_missing_start(queue, watch)
                return
            if self._context.catalog.model.has_binding(run_places.place_binding(queue)):
                self._to_relist[queue] = True
                self._without_start.add(queue)
                return
        if is_paused != self._is_listed_as_paused(queue):
            self._to_relist[queue] = is_paused
        else:
            watch.is_read = True
        watch.wake_at_ms = _next_wakeup_ms(waits, watch)
        watch.waits = waits if waits.needs_checks else NO_WAITS

    def _on_missing_start(self, queue: Queue, watch: _Watch) -> None:
        now_ms = self._services.now_ms()
        watch.missing_since_ms = watch.missing_since_ms or now_ms
        if watch.version.next_sequence > 1:
            self._to_pause[queue] = _PURGED, None
        elif now_ms >= watch.missing_since_ms + MISSING_GRACE_MS:
            self._to_pause[queue] = _NEVER_STARTED, None

    def _is_listed_as_paused(self, queue: Queue) -> bool:
        return self._context.catalog.model.has_binding(Binding(*_paused_binding(queue)))

    async def _check_children(self, active: _Runs) -> None:
        model = self._context.catalog.model
        if any(
            model.queue(queue.vhost, child) is None
            for queue, watch in active
            for child, _ in watch.waits.children
        ):
            await read_catalog(self._context)  # This node may not know a new child yet.
        async for queue, watch in paced(active):
            for child, step in watch.waits.children:
                if model.queue(queue.vhost, child) is None:
                    self._to_pause[queue] = f"{step}, which was deleted.\n{_RETRY_OR_CANCEL}", None

    async def _check_tasks(self, runs: _Runs) -> None:
        began_ms = self._services.now_ms()
        active = [
            (queue, watch)
            for queue, watch in runs
            if watch.waits.tasks and watch.next_check_ms <= began_ms
        ]
        ids_by_vhost = defaultdict[str, list[str]](list)
        for queue, watch in active:
            ids_by_vhost[queue.vhost] += (id_ for id_, _ in watch.waits.tasks)
        missing = {
            vhost: await absent_calls(self._context, vhost, ids)
            for vhost, ids in ids_by_vhost.items()
        }
        revoked = await self._find_revoked(ids_by_vhost)
        now_ms = self._services.now_ms()
        async for queue, watch in paced(active):
            watch.next_check_ms = began_ms + CHECK_DELAY_PER_TASK_MS * len(watch.waits.tasks)
            since_ms = watch.missing_tasks = {
                task: watch.missing_tasks.get(task, now_ms)
                for task in watch.waits.tasks
                if task[0] in missing[queue.vhost]
            }
            lost = min(since_ms, key=since_ms.__getitem__, default=None)
            if not revoked.isdisjoint(id_ for id_, _ in watch.waits.tasks):
                self._context.runs_with_revocations.add(queue.vhost, [queue.name])
            if lost is not None and watch.known_at_ms >= since_ms[lost] + MISSING_GRACE_MS:
                since_ms.clear()
                task_id, description = lost
                self._to_pause[queue] = f"{description}, {_LOST_TASK}", task_id

    async def _find_revoked(self, ids_by_vhost: dict[str, list[str]]) -> set[str]:
        revoked: set[str] = set()
        for vhost, ids in ids_by_vhost.items():
            with trio.move_on_after(CHANGE_TIMEOUT_S), suppress(OperationError):
                revoked.update(await find_revoked(self._context, vhost, ids))
        return revoked

    async def _check_turns(self, active: _Runs) -> None:
        """Pause the ordered runs whose wake-ups are lost. New ones might come in another order."""
        groups: dict[tuple[str, str], set[str] | None] = {}
        async for queue, watch in paced(active):
            if not watch.waits.group:
                continue
            if (key := (queue.vhost, queue.name.partition("/")[0])) not in groups:
                groups[key] = await self._waiting_groups(*key)
            waiting = groups[key]
            now_ms = self._services.now_ms()
            is_lost = waiting is not None and watch.waits.group not in waiting
            watch.missing_since_ms = (watch.missing_since_ms or now_ms) if is_lost else 0
            if is_lost and now_ms >= watch.missing_since_ms + MISSING_GRACE_MS:
                self._to_pause[queue] = _LOST_TURN, None

    async def _waiting_groups(self, vhost: str, name: str) -> set[str] | None:
        """Return the groups that have messages in a queue, or None if that is unknown."""
        context = self._context
        if (queue := context.catalog.model.queue(vhost, name)) is None:
            return set()
        with trio.move_on_after(CHANGE_TIMEOUT_S), suppress(OperationError):
            found = await call_queue_leader(
                context, queue, list_local_groups, count=GROUPS_LISTED_MAX, prefix="ordered:"
            )
            if len(found) < GROUPS_LISTED_MAX:
                return {one.group for one in found if one.messages}
        return None

    async def _wake(self, vhost: str, name: str, runs: _Runs) -> None:
        """Send new wake-ups to the queue `name`, unless the old ones are probably waiting there."""
        wakeups = self._context.catalog.model.queue(vhost, name)
        if wakeups is None:
            return  # The next worker declares it again.
        counts = await ask_queue_actor(self._context, wakeups, GetCounts())
        if counts.ready:
            runs = [
                (queue, watch) for queue, watch in runs if counts.consumers and watch.wakeup is None
            ]
            runs = sorted(runs, key=lambda one: one[1].wake_at_ms)[:BACKLOG_WAKEUPS_MAX]
        for start in range(0, len(runs), WAKEUPS_PER_BATCH):
            batch = runs[start : start + WAKEUPS_PER_BATCH]
            timers = (Timer(run=queue.name) for queue, _ in batch)
            await publish_records(self._context, vhost, timers, name)
            now_ms = self._services.now_ms()
            for _, watch in batch:
                watch.wakeup = _Wakeup(now_ms, watch.last_sequence)
                watch.wake_at_ms = now_ms + REPEAT_WAKEUP_MS

    async def _pause_and_relist(self) -> None:
        context = self._context

        async def pause(queue: Queue, reason: str, lost_task: str | None) -> None:
            watch = self._watches[queue.uid]
            record = Paused(
                error_name=records.STUCK_PAUSE_NAME,
                epoch=watch.epoch,
                lost_task=lost_task,
                body=reason.encode(),
            )
            if lost_task or self._is_unchanged(queue, watch):
                with trio.move_on_after(CHANGE_TIMEOUT_S), suppress(OperationError):
                    await publish_records(context, queue.vhost, [record], queue.name)
                    log.warning("the workflow run %s is paused. Reason: %s", queue.name, reason)
                    self._to_relist[queue] = True

        pauses = [(queue, *cause) for queue, cause in self._to_pause.items()]
        while pauses or self._to_relist:
            async with trio.open_nursery() as nursery:
                for _ in range(min(len(pauses), CONCURRENT_PAUSES_MAX)):
                    nursery.start_soon(pause, *pauses.pop())
            changes = self._to_relist
            self._to_relist = {}
            # A workflow has no such exchange until its first worker starts.
            exchanges = sorted({_paused_binding(queue)[:2] for queue in changes})
            declarations = [
                DeclareExchange(
                    vhost,
                    name,
                    "fanout",
                    durable=True,
                    auto_delete=False,
                    internal=True,
                    arguments=_NO_ARGUMENTS,
                )
                for vhost, name in exchanges
            ]
            bindings = [
                Bind(*_paused_binding(queue)) if is_paused else Unbind(*_paused_binding(queue))
                for queue, is_paused in changes.items()
            ]
            bindings += (
                Unbind(*astuple(run_places.place_binding(queue)))
                for queue in self._without_start & changes.keys()
            )
            await change_catalog_batch(context, [*declarations, *bindings])


def _next_wakeup_ms(waits: Waits, watch: _Watch) -> float:
    """Return when to wake a run if nothing else has woken it by then."""
    times = [at_ms + TIMER_GRACE_MS for at_ms in waits.wakeup_times_ms]
    earlier = watch.wakeup
    if earlier is None or earlier.last_sequence != watch.last_sequence:
        watch.wakeup = None
        return min(times, default=math.inf)
    # A worker has answered the earlier wake-up, and found nothing to do.
    return min((at_ms for at_ms in times if at_ms > earlier.at_ms), default=math.inf)


def _paused_binding(queue: Queue) -> tuple[str, str, Literal["queue"], str, str, bytes]:
    """Return the fields of the binding that lists a run as paused."""
    workflow, _ = names.split_history_queue_name(queue.name)
    exchange = names.listing_exchange_name(workflow, run_states.PAUSED)
    return queue.vhost, exchange, "queue", queue.name, "", _NO_ARGUMENTS
