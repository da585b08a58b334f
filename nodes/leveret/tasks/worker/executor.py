"""Runs an accepted attempt: waits for its turn and a slot, and gets its result from a pool."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import trio
from msgspec.structs import replace

from leveret.client import ClientError, Message
from leveret.task_protocol import clock
from leveret.tasks import signals, states
from leveret.tasks.app import trace
from leveret.tasks.config.task_options import resolve_option
from leveret.tasks.endpoint.batch import OutgoingBatch
from leveret.tasks.endpoint.unique_keys import KEY_HEADER
from leveret.tasks.exceptions import (
    InvalidTaskError,
    Reject,
    WorkerLostError,
)
from leveret.tasks.execution.runner import TaskKilled, TaskResult, run_task
from leveret.tasks.execution.step_errors import is_step
from leveret.tasks.protocol.message import Request
from leveret.tasks.runtime.async_library import ASYNCIO

from .attempt import Attempt, revoked_result
from .batches import Batch, Batcher
from .claim import Resource
from .decisions import (
    Action,
)
from .delays import republish
from .events import REASON_EXPIRED, REASON_TERMINATED
from .failed_calls import CHANNELS_MAX
from .finalizer import TaskFinalizer, is_plain_success
from .held_messages import RequeueMessage
from .ownership import TaskOwnership
from .permits import ClusterLimiter
from .poison_tasks import SuspectReporter
from .pools import TimeLimits, fail_abandoned_task, thread_pool
from .progress import ProgressReporter
from .rate_limiter import RateLimiter
from .request import finish_request_hooks, start_request_hooks
from .task_context import TaskContext
from .unique_keys import UniqueKeyManager

if TYPE_CHECKING:
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.task import Task

    from .crash_journal import CrashJournal
    from .early_acks import EarlyAckBatcher
    from .worker_state import WorkerState

log = logging.getLogger("leveret.tasks.worker")


class _Expired(Exception):
    """A call has expired while it waited in this worker."""


class TaskExecutor:
    """Runs the attempts of one worker, each in its own trio task.

    nursery: runs background work, such as sending progress states.
    journal: records running tasks for the next worker process, in case this one dies.
    """

    def __init__(
        self,
        worker: WorkerState,
        transport: AsyncTransport,
        nursery: trio.Nursery,
        *,
        ownership: TaskOwnership,
        finalizer: TaskFinalizer,
        unique_keys: UniqueKeyManager,
        cluster_limiter: ClusterLimiter,
        early_acks: EarlyAckBatcher,
        journal: CrashJournal | None,
    ) -> None:
        self._worker = worker
        self._app = worker.app
        self._pools = worker.pools
        self._events = worker.events
        self._transport = transport
        self._nursery = nursery
        self._trio_token = trio.lowlevel.current_trio_token()
        self._ownership = ownership
        self._finalizer = finalizer
        self._unique_keys = unique_keys
        self._cluster_limiter = cluster_limiter
        self._early_acks = early_acks
        self._journal = journal
        self._suspects = SuspectReporter(transport)
        self._thread_pool = worker.pools.open_thread_pool(nursery)
        self._republishing = trio.Semaphore(CHANNELS_MAX)
        self._batcher = Batcher(worker.pools, worker.prefetch, nursery)

    def close(self) -> None:
        """Let idle threads exit. Tasks that the worker has already received continue."""
        self._thread_pool.close()
        self._batcher.close()

    async def execute(self, attempt: Attempt, action: Action) -> TaskResult:
        """Run a task once it is due, unless it is revoked, and return its result.

        Raises:
            RequeueMessage: the message must go back to the broker.
        """
        task = attempt.task
        request = attempt.request
        claim = attempt.claim
        progress = ProgressReporter(attempt, self._finalizer, self._worker, self._nursery)
        attempt.report_revoked = progress.report_revoked
        result = None
        runs = attempt.facts.unfinished_runs
        try:
            trace.log_received(request)
            signals.task_received.send(task, request=request)
            self._events.task_received(request)
            if action is Action.REVOKE:
                return revoked_result(REASON_EXPIRED if attempt.facts.is_expired else "revoked")
            with attempt.cancel_scope:
                await self._wait_until_due(attempt)
                if action is Action.FAIL:
                    claim.take(in_child=True)
                    error = WorkerLostError(f"Worker exited prematurely in each of {runs} runs")
                    result = await fail_abandoned_task(task, request, error)
                else:
                    if self._worker.asyncio_loop.is_blocked and self._runs_on_asyncio(task):
                        attempt.claim.wait_for(Resource.ASYNCIO_LOOP)
                        await self._worker.asyncio_loop.wait_until_free()
                    is_limited = task.at_most or task.cluster_rate_limit or task._shared_limits
                    run = self._run_with_permit if is_limited else self._run_in_slot
                    if task._batching and not attempt.facts.is_redelivered:  # it may crash again
                        result = await self._run_in_batch(attempt, progress, action)
                    if result is None and action is Action.ISOLATE:
                        async with self._pools.isolation_limiter(runs):
                            result = await run(attempt, progress, is_isolated=True)
                    elif result is None:
                        result = await run(attempt, progress, is_isolated=False)
        except _Expired:
            result = revoked_result(REASON_EXPIRED)
        except RequeueMessage:
            if not claim.is_closed:  # otherwise the pool has noticed the cancellation first
                raise
        except (TaskKilled, BaseExceptionGroup) as error:  # an async task's thread was stopped
            if isinstance(error, BaseExceptionGroup) and error.split(TaskKilled)[1]:
                raise
        finally:
            self._stop(attempt)
        await progress.flush(close=True)
        if result is not None:
            if attempt.may_have_missed_cancel:
                await self._look_for_cancel(attempt)
            if claim.commit() or result.state == states.REVOKED:
                return result
            if result.is_failure:
                log.warning(
                    "task %s was revoked, and then failed:\n%s", request.id, result.traceback
                )
            return revoked_result("revoked", result.runtime_s)
        if attempt.withdrawn_from is not None:
            await self._move_to_end_if_needed(attempt)
            raise RequeueMessage
        if claim.result is not None:  # too late to revoke: the caller has the result
            return TaskResult(states.SUCCESS, None)
        if attempt.committed_result is not None:
            return attempt.committed_result
        is_terminated = claim.started_at is not None and attempt.terminate_signal is not None
        return revoked_result(REASON_TERMINATED if is_terminated else "revoked")

    async def _look_for_cancel(self, attempt: Attempt) -> None:
        """Ask the broker for a cancel that this worker may not have read since its reconnect."""
        claim = attempt.claim
        if not (claim.is_committed or claim.is_revoked or is_step(attempt.request)):
            with suppress(RequeueMessage):  # without an answer, the work that is done counts
                if await self._worker.is_revoked(attempt.request, attempt.delivery):
                    claim.revoke()

    def _stop(self, attempt: Attempt) -> None:
        """Record that a task neither waits nor runs. Its result isn't reported yet."""
        request = attempt.request
        attempt.claim.stop()
        attempt.report_revoked = None
        if request.task_context is not None:
            request.task_context.close()
        # The journal keeps what nobody else would report after a crash.
        if self._journal and attempt.facts.acks_late and attempt.claim.result is None:
            self._journal.task_finished(request)
        if KEY_HEADER in request.headers:
            self._unique_keys.stop_renewing(request)

    async def _move_to_end_if_needed(self, attempt: Attempt) -> None:
        """Publish a withdrawn task again, if releasing it wouldn't do.

        A task that waits for the asyncio loop would come straight back, and hold up those that can
        start here. A broker that can't release would count each stall towards the delivery limit.
        """
        is_needed = attempt.withdrawn_from is Resource.ASYNCIO_LOOP or not (
            attempt.can_release or self._worker.is_giving_back
        )
        if is_needed and not (attempt.task.ordered_by or attempt.delivery.is_suspended):
            try:
                async with self._republishing:
                    name = self._ownership.call_name(attempt.request, attempt.delivery)
                    await republish(self._transport, attempt.request, attempt.delivery, name=name)
            except ClientError:
                if attempt.delivery.is_settled:
                    raise

    async def _run_with_permit(
        self, attempt: Attempt, progress: ProgressReporter, *, is_isolated: bool
    ) -> TaskResult:
        """Wait for the permit of a task with cluster-wide limits, then run the task."""
        request = attempt.request
        remaining_s = float("inf")
        permit = None
        if request.expires is not None:
            remaining_s = max((request.expires - clock.now()).total_seconds(), 0)
        try:
            with trio.move_on_after(remaining_s) as expiry_scope:
                permit = await self._cluster_limiter.acquire(
                    attempt, self._pools.slot_limiter(attempt.task)
                )
            if expiry_scope.cancelled_caught:
                return revoked_result(REASON_EXPIRED)
            return await self._run_in_slot(
                attempt, progress, is_isolated=is_isolated, has_slot=permit is not None
            )
        except InvalidTaskError as error:
            return TaskResult(states.FAILURE, error)
        finally:
            if permit is not None:
                await permit.release()

    async def _run_in_batch(
        self, attempt: Attempt, progress: ProgressReporter, action: Action
    ) -> TaskResult | None:
        """Run a call together with others. Return None if it must run alone."""
        limits = self._time_limits(attempt.task, attempt.request)
        is_isolated = action is Action.ISOLATE
        in_child = is_isolated or self._pools.runs_in_child(attempt.task, limits)
        on_start = partial(self._report_start, attempt, progress)
        async with self._batcher.join(attempt, limits, on_start, in_child=in_child) as batch:
            if batch is None:
                return revoked_result("revoked") if attempt.claim.is_revoked else None
            await progress.flush()
            result = await self._run_in_slot(
                attempt, progress, is_isolated=is_isolated, batch=batch
            )
            return replace(result, runtime_s=batch.runtime_s + result.runtime_s)

    def _report_start(self, attempt: Attempt, progress: ProgressReporter, pid: int) -> None:
        request = attempt.request
        self._events.add_task_event("started", request, pid=pid)
        if resolve_option(attempt.task, "track_started", self._app.conf):
            progress.report(states.STARTED, {"pid": pid, "hostname": request.hostname})

    async def _run_in_slot(
        self,
        attempt: Attempt,
        progress: ProgressReporter,
        *,
        is_isolated: bool,
        has_slot: bool = False,
        batch: Batch | None = None,
    ) -> TaskResult:
        """Run a task as soon as a slot is free."""
        task = attempt.task
        request = attempt.request
        facts = attempt.facts
        request.report_state = progress.report
        prepare = partial(self._prepare_follow_ups, attempt, progress)
        request.task_context = TaskContext(
            prepare,
            self._nursery,
            self._trio_token,
            commit=attempt.commit,
            is_interrupted=self._pools.interrupts_functions,
        )
        limits = self._time_limits(task, request)
        reports_start = batch is None and (
            self._events.task_events_enabled
            or resolve_option(task, "track_started", self._app.conf)
        )
        in_child = is_isolated or self._pools.runs_in_child(task, limits)
        is_rerun = facts.is_redelivered and facts.acks_late and facts.can_isolate
        frees_key = KEY_HEADER in request.headers and task.unique_until == "start"
        needs_loop_before_start = (
            reports_start
            or task.Request is not None
            or is_rerun
            or frees_key
            or not facts.acks_late
        )
        attempt.claim.wait_for(Resource.SLOT)
        if not (
            in_child or has_slot or needs_loop_before_start
        ) and self._pools.can_use_thread_pool(task, limits):
            result = await (batch.threads if batch else self._thread_pool).run(
                partial(self._run_in_thread, attempt), partial(self._may_defer_wakeup, attempt)
            )
        else:
            slots = batch.slot if batch else self._pools.slot_limiter(task)
            if not has_slot:
                if slots.available_tokens:
                    slots.acquire_nowait()  # saves a pass through the event loop
                else:
                    await self._pools.wait_for_slot(slots)
            try:
                attempt.claim.wait_for(Resource.POOL)
                if frees_key:
                    await self._unique_keys.release_before_start(request)
                if is_rerun:  # only now, because a task that just waits isn't a suspect
                    await self._suspects.report_rerun(request)
                result = await self._run_in_pool(
                    attempt, progress, limits, in_child=in_child, reports_start=reports_start
                )
            finally:
                if not has_slot:
                    slots.release()
            # A mere result needn't wait for the disk.
            if not facts.acks_late and (
                not is_plain_success(request, result) or self._ownership.is_in_doubt(request)
            ):
                await self._ownership.finish_early_ack(request)
        if is_isolated:
            error = result.value.reason if isinstance(result.value, Reject) else result.value
            if isinstance(error, WorkerLostError):
                await self._suspects.report_culprit(request)
        return result

    def _run_in_thread(self, attempt: Attempt) -> TaskResult:
        task = attempt.task
        request = attempt.request
        _start(attempt, in_child=False)
        result = run_task(task, request)
        if request.direct_reply_to is not None:
            self._finalizer.reply_from_thread(request, task, result, attempt.claim)
        return result

    def _may_defer_wakeup(self, attempt: Attempt) -> bool:
        """Return whether the caller has the result, and few results are waiting to be stored."""
        return (
            attempt.claim.has_replied
            and len(self._thread_pool.finished_jobs) < self._worker.prefetch.extra_count // 2
        )

    async def _prepare_follow_ups(
        self, attempt: Attempt, progress: ProgressReporter, result: TaskResult
    ) -> OutgoingBatch:
        """Prepare the follow-ups of a task that has paused for that."""
        request = attempt.request
        if attempt.may_have_missed_cancel:
            await self._look_for_cancel(attempt)
        if not attempt.claim.commit():
            return OutgoingBatch()
        attempt.committed_result = result
        if request.chord or (request.chain and result.is_failure):  # this may publish messages
            await self._ownership.finish_early_ack(request)
            await progress.flush()
        return await self._finalizer.prepare_follow_ups(request, attempt.task, result)

    async def _run_in_pool(
        self,
        attempt: Attempt,
        progress: ProgressReporter,
        limits: TimeLimits,
        *,
        in_child: bool,
        reports_start: bool,
    ) -> TaskResult:
        """Run a task that holds a slot, and report its start."""
        task = attempt.task
        request = attempt.request
        hooks = None
        claim = attempt.claim
        facts = attempt.facts
        # Until its function is called, a task can go back, unless that would lose it.
        is_on_loop = task.is_async and not in_child
        can_go_back = facts.acks_late or is_on_loop

        async def on_start(pid: int) -> None:
            nonlocal hooks
            if claim.started_at is None:  # it isn't if the first child had died
                _start(attempt, in_child=in_child)
                # A task in our own process could crash it before the acknowledgement is sent.
                if not facts.acks_late and (facts.starts_after_confirm or not in_child):
                    await self._ack_early(request, attempt.delivery)
                elif not facts.acks_late:
                    is_awaited = request.callbacks or request.chain or request.chord
                    answer = self._early_acks.ack(
                        attempt.delivery,
                        is_urgent=False,
                        spare_prefetch=0 if is_awaited else self._worker.prefetch.spare_count,
                    )
                    self._ownership.expect_early_ack(request, answer)
            claim.record_process(pid)
            if reports_start:
                self._events.add_task_event("started", request, pid=pid)
                if resolve_option(task, "track_started", self._app.conf):
                    progress.report(states.STARTED, {"pid": pid, "hostname": request.hostname})
                    await progress.flush()
            if task.Request and not hooks:
                hooks = await thread_pool.run_sync_in_thread(
                    start_request_hooks, task, request, pid
                )
            if can_go_back:
                claim.wait_for(Resource.ASYNCIO_LOOP if is_on_loop else Resource.POOL)

        result = await self._pools.run(
            task,
            request,
            limits,
            terminate_signal=lambda: attempt.terminate_signal,
            on_start=on_start,
            before_call=claim.take if can_go_back else lambda: None,
            requeue_if_lost=in_child
            and attempt.facts.acks_late
            and resolve_option(task, "reject_on_worker_lost", self._app.conf),
            in_child=in_child,
        )
        if hooks:
            await thread_pool.run_sync_in_thread(finish_request_hooks, hooks, result, limits)
        return result

    async def _ack_early(self, request: Request, delivery: Message) -> None:
        """Acknowledge a message and wait for confirmation, so no other worker can start it.

        Raises:
            RequeueMessage: another worker may have the message.
        """
        may_start = await self._early_acks.ack(delivery, is_urgent=True)()
        if may_start is None:
            log.warning(
                "task %s[%s] has acks_late=False, and the connection broke before the broker "
                "confirmed its acknowledgement, so the task does not start here. If the broker "
                "has stored the acknowledgement, the task will not run at all",
                request.task,
                request.id,
            )
        if not may_start:
            raise RequeueMessage
        self._ownership.make_permanent(request)

    async def _wait_until_due(self, attempt: Attempt) -> None:
        """Wait for a task's ETA, its unique key and its rate limit.

        Leveret brokers delay messages themselves. Other brokers deliver at once, so the task waits
        here.
        """
        request = attempt.request
        rate_limiters = self._worker.rate_limiters
        if request.eta is not None and request.eta > (now := clock.now()):
            attempt.claim.wait_for(Resource.ETA)
            await self._worker.held_messages.hold_for((request.eta - now).total_seconds())
            attempt.claim.wait_for(Resource.ITS_TURN)
        if KEY_HEADER in request.headers and attempt.task.unique_until != "start":
            await self._unique_keys.acquire(request, acks_early=not attempt.facts.acks_late)
        if request.task not in rate_limiters:
            rate = resolve_option(attempt.task, "rate_limit", self._app.conf)
            rate_limiters[request.task] = RateLimiter(rate)
        await rate_limiters[request.task].wait_until_allowed(attempt, self._worker.limit_waits)

    def _time_limits(self, task: Task[..., Any, Any], request: Request) -> TimeLimits:
        conf = self._app.conf
        hard, soft = request.timelimit
        limits = (
            hard or resolve_option(task, "time_limit", conf),
            soft or resolve_option(task, "soft_time_limit", conf),
        )
        return self._pools.enforced_limits(task, limits)

    def _runs_on_asyncio(self, task: Task[..., Any, Any]) -> bool:
        return task.is_async and task._choose_async_library(self._app.conf) == ASYNCIO


def _start(attempt: Attempt, *, in_child: bool) -> None:
    """Take an attempt's claim, from any thread.

    Raises:
        _Expired, RequeueMessage: the task must not start.
    """
    attempt.claim.take(in_child=in_child, acks_late=attempt.facts.acks_late)
    expires = attempt.request.expires
    if expires is not None and expires <= clock.now() and not attempt.claim.has_outcome:
        raise _Expired
