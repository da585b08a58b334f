"""Finds the runs that have expired or left something behind, without looking at the other runs.

Each node serves the wake-up queues that it leads. The messages in them are the durable list of what
remains to be done, so a new leader needs nothing from the old one. The same index of these messages
lets the wake-ups of cancelled runs overtake a backlog.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from typing import Final

import trio

from leveret.actors import paced
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.actions.operator_actions import LeaderBusy
from leveret.catalog.commands import Created, Deleted, Event, Restored
from leveret.catalog.model import Binding, Queue
from leveret.jobs.context import JobContext
from leveret.node.operations.errors import OperationError
from leveret.storage import StorageError
from leveret.task_protocol.histories import names, run_states
from leveret.task_protocol.histories.records import Timer

from .history import read_local_record
from .leftovers import Leftovers
from .listed_state import listed_run_state
from .lost_expiries import LostExpiries
from .urgent_runs import UrgentRuns
from .wakeups import Wakeups

log = logging.getLogger(__name__)

SWEEP_INTERVAL_S: Final = 4.0
BATCH_DELAY_S: Final = 0.25
"""The wait before a sweep, in which workers settle their wake-ups and further runs end."""
BATCH_MESSAGES: Final = 250
BATCH_TIMEOUT_S: Final = 30.0
RECHECK_DELAY_MIN_S: Final = 4.0
RECHECK_DELAY_PER_RUN_S: Final = 0.05
TIMERS_UNCHECKED_MAX: Final = 16
"""An open run is searched for obsolete timers once it has this many, and whenever they double."""
_END_SUFFIXES: Final = tuple(f"/{state.lower()}" for state in run_states.ENDED_STATES)


class RunCleaner:
    """Follows the catalog, and sweeps the workflows whose wake-up queues this node leads."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._queues: set[int] = set()
        """The uids of the queues that are named like wake-up queues."""
        self._knows_all_queues = False
        self._workflows: dict[tuple[str, str], _WorkflowCleaner] = {}
        self._has_work = trio.Event()

    async def run(self) -> None:
        """Sweep periodically and after deletions, until cancelled."""
        self._context.catalog.on_change(self._on_catalog_changed, include_bindings=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_cancels)
            while True:
                self._has_work = trio.Event()
                await self._find_workflows()
                await self._sweep()
                with trio.move_on_after(SWEEP_INTERVAL_S if self._queues else math.inf):
                    await self._has_work.wait()
                    await trio.sleep(BATCH_DELAY_S)

    async def _follow_cancels(self) -> None:
        requests = self._context.cancelled_runs
        while True:
            await requests.is_pending.wait()
            for vhost, run in requests.take():
                if (workflow := self._workflows.get((vhost, run.partition("/")[0]))) is not None:
                    workflow.urgent.add(run)
            self._has_work.set()

    def _on_catalog_changed(self, event: Event) -> None:
        match event:
            case Created(Queue() as queue):
                self._add_if_wakeup_queue(queue)
            case Deleted(Queue() as queue) if names.is_history_queue(queue.name):
                self._context.run_states.pop(queue.uid, None)
                self._on_run_over(queue.vhost, queue.name, is_deleted=True)
            case Created(Binding() as binding) if binding.source.endswith(_END_SUFFIXES):
                self._on_run_over(binding.vhost, binding.destination, is_deleted=False)
            case Restored():
                self._knows_all_queues = False
                self._has_work.set()

    def _add_if_wakeup_queue(self, queue: Queue) -> None:
        if "/" not in queue.name and queue.name.startswith(names.QUEUE_PREFIX):
            self._queues.add(queue.uid)
            self._has_work.set()

    def _on_run_over(self, vhost: str, run: str, *, is_deleted: bool) -> None:
        if (workflow := self._workflows.get((vhost, run.partition("/")[0]))) is not None:
            workflow.on_run_over(run, is_deleted=is_deleted)
            self._has_work.set()

    async def _find_workflows(self) -> None:
        services = self._context.services
        model = self._context.catalog.model
        if not self._knows_all_queues:
            self._knows_all_queues = True
            self._workflows = {}  # they have missed deletions
            async for candidate in paced(list(services.queues_without_histories.values())):
                self._add_if_wakeup_queue(candidate)
        known = self._workflows
        self._workflows = {}
        for uid in sorted(self._queues):
            if (queue := model.queue_by_uid(uid)) is None:
                self._queues.remove(uid)
            elif (
                services.system_queues.get(uid) == "timers"
                and services.logs.is_leader_of(queue)
                and (state := services.logs.state(queue)) is not None
            ):
                workflow = known.get((queue.vhost, queue.name))
                if workflow is None or workflow.index.state is not state:
                    index = Wakeups(state, services.logs.log_for(queue))
                    workflow = _WorkflowCleaner(self._context, queue, index)
                self._workflows[queue.vhost, queue.name] = workflow
        self._context.expiring_runs = {
            key: workflow.expiring for key, workflow in self._workflows.items()
        }

    async def _sweep(self) -> None:
        async for key, workflow in paced(list(self._workflows.items())):
            try:
                if await workflow.sweep():
                    self._has_work.set()
            except StorageError as error:  # damaged data is a problem of its own
                log.debug("the clean-up of workflow runs has to wait: %s", error)
                del self._workflows[key]
            except Exception:
                log.exception("the clean-up of workflow runs failed; trying again")
                del self._workflows[key]


class _WorkflowCleaner:
    """Chooses which runs of one workflow to check. Runs are named by their queues."""

    def __init__(self, context: JobContext, queue: Queue, index: Wakeups) -> None:
        self.index = index
        self.expiring: set[str] = set()
        """The failed runs that will soon be deleted."""
        self._context = context
        self._queue = queue
        self.urgent = UrgentRuns(context, queue)
        self._lost_expiries = LostExpiries(context, queue)
        self._to_check: dict[str, None] = {}
        self._to_recheck: dict[str, None] = {}
        self._rechecked_s = trio.current_time()
        self._timer_limits: dict[str, int] = {}

    def on_run_over(self, run: str, *, is_deleted: bool) -> None:
        self.expiring.discard(run)
        self._timer_limits.pop(run, None)
        if is_deleted or self.index.find(run):
            self._to_check[run] = None

    async def sweep(self) -> bool:
        """Work for a limited time, so that other workflows get a turn. Return if work is left."""
        if self.index.is_outdated:
            queue_log = self._context.services.logs.log_for(self._queue)
            self.index = Wakeups(self.index.state, queue_log)
        await self._read_new_wakeups()
        with trio.move_on_after(BATCH_TIMEOUT_S), suppress(OperationError):
            await self.urgent.hurry(self.index)
        with trio.move_on_after(BATCH_TIMEOUT_S), suppress(OperationError, AmqpError):
            await self._lost_expiries.renew_some(self.index)
        async for sequence in paced(self.index.take_due()):
            if location := self.index.state.locate(sequence):
                self._to_check[read_local_record(self._context, self._queue, location).run] = None
        now_s = trio.current_time()
        delay_s = RECHECK_DELAY_MIN_S + RECHECK_DELAY_PER_RUN_S * len(self._to_recheck)
        if now_s >= self._rechecked_s + delay_s:
            self._to_check |= self._to_recheck
            self._to_recheck = {}
            self._rechecked_s = now_s
        runs = self._to_check
        self._to_check = {}
        while runs and trio.current_time() < now_s + SWEEP_INTERVAL_S:
            await self._check_batch(runs)
        self._to_check |= runs
        return bool(runs) or self.urgent.expects_wakeups

    async def _read_new_wakeups(self) -> None:
        model = self._context.catalog.model
        with_timers: dict[str, Queue] = {}
        async for _ in paced(self.index.steps_until_read()):
            for wakeup in self.index.read_more():
                self.urgent.on_wakeup(wakeup)
                if (history := model.queue(self._queue.vhost, wakeup.run)) is None:
                    self._to_check[wakeup.run] = None
                elif isinstance(wakeup, Timer):
                    with_timers[history.name] = history
        async for run, history in paced(with_timers.items()):
            limit = self._timer_limits.get(run, TIMERS_UNCHECKED_MAX)
            has_succeeded = listed_run_state(model, history) == run_states.SUCCESS
            if has_succeeded or len(self.index.find(run)) >= limit:
                self._to_check[run] = None

    async def _check_batch(self, runs: dict[str, None]) -> None:
        """Take some of the runs out of `runs`, and clean them up."""
        batch: list[str] = []
        sequences: list[int] = []
        async for _ in paced(range(len(runs))):
            run, _ = runs.popitem()
            if run.startswith(f"{self._queue.name}/") and (found := self.index.find(run)):
                batch.append(run)
                sequences += found
                if len(sequences) >= BATCH_MESSAGES:
                    break
        unfinished = batch
        with trio.move_on_after(BATCH_TIMEOUT_S), suppress(OperationError, AmqpError, LeaderBusy):
            leftovers = Leftovers(self._context, self._queue, self.index, self.expiring)
            unfinished = await leftovers.clean_up(batch, sequences)
        self._to_recheck |= dict.fromkeys(unfinished)
        for run in batch:
            self._timer_limits.pop(run, None)
            limit = 2 * len(self.index.find(run))
            if limit > TIMERS_UNCHECKED_MAX and run not in self._to_recheck:
                self._timer_limits[run] = limit
