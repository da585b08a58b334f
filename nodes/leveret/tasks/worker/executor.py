"""Processes a task message: decodes it, runs the task, sends the result, and acknowledges it.

The message is acknowledged only after the broker has confirmed the result and any tasks that
follow, such as callbacks. If the worker dies earlier, the broker redelivers the message.
"""

from __future__ import annotations

import logging
import pickle
import time
from contextlib import nullcontext, suppress
from typing import Any, Final

import trio

from leveret.client import AlreadySettled, ClientError, ConnectionClosed, Message
from leveret.tasks import signals, states
from leveret.tasks.app import App, trace
from leveret.tasks.config import clock
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.endpoint.unique_keys import KEY_HEADER
from leveret.tasks.exceptions import (
    InvalidTaskError,
    NotRegistered,
    Reject,
    TaskRevokedError,
    TimeLimitExceeded,
    WorkerLostError,
)
from leveret.tasks.execution.runner import TaskOutcome, run_task
from leveret.tasks.protocol import message, serialization
from leveret.tasks.protocol.message import CustomEvent, Request
from leveret.tasks.task import Task

from . import thread_pool
from .crash_journal import CrashJournal
from .delays import overflow_delay_s, postpone
from .direct_reply import DirectReplySender
from .duplicates import DuplicateFilter, is_generated_id
from .early_acks import EarlyAckBatcher
from .events import REASON_EXPIRED, REASON_TERMINATED, EventSender
from .finalizer import TaskFinalizer
from .held_messages import HeldMessages, RequeueMessage
from .leases import Leases
from .permits import WAITING_TASKS_MAX, ClusterLimiter
from .poison_tasks import UNFINISHED_RUNS_MAX, PoisonTaskGuard
from .pools import ExecutionPools, TimeLimits, fail_abandoned_task
from .prefetch import AdaptivePrefetch
from .rate_limiter import RateLimiter
from .request import finish_request_hooks, start_request_hooks
from .request_tracker import RequestTracker
from .unique_keys import UniqueKeyManager

log = logging.getLogger("leveret.tasks.worker")

REQUEUE_DELAY_S: Final = 5.0
"""The delay before requeuing a task whose result the broker didn't accept."""
POSTPONE_MIN_S: Final = 1.0
"""The minimum time until a task's ETA for which the task is returned to the broker. A task that is
due sooner waits in the worker."""

REDELIVERY_GRACE_S: Final = 1.0
"""How long to hold a redelivered task, so that its previous worker's lease or crash report can
arrive first."""

_NO_LIMITER: Final = nullcontext()


class TaskExecutor:
    """Handles the messages of one worker, each in its own trio task.

    nursery: runs background work, such as sending progress states.
    rate_limiters: the per-worker rate limiters, by task name.
    journal: records running tasks for the next worker process, in case this one dies.
    """

    def __init__(
        self,
        app: App,
        transport: AsyncTransport,
        *,
        pools: ExecutionPools,
        prefetch: AdaptivePrefetch,
        hostname: str,
        nursery: trio.Nursery,
        registry: RequestTracker,
        rate_limiters: dict[str, RateLimiter],
        events: EventSender,
        held_messages: HeldMessages,
        leases: Leases,
        direct_replies: DirectReplySender,
        early_acks: EarlyAckBatcher,
        journal: CrashJournal | None,
    ) -> None:
        self._app = app
        self._direct_replies = direct_replies
        self._early_acks = early_acks
        self._is_acks_late_set = app.conf.is_set("task_acks_late")
        self._finalizer = TaskFinalizer(app, transport, events, held_messages, direct_replies)
        self._transport = transport
        self._held_messages = held_messages
        self._nursery = nursery
        self._trio_token = trio.lowlevel.current_trio_token()
        self._pools = pools
        self._duplicates = DuplicateFilter(app, transport)
        self._leases = leases
        self._journal = journal
        self._poison_guard = (
            PoisonTaskGuard(transport, registry.crash_counts) if pools.has_processes else None
        )
        self._unique_keys = UniqueKeyManager(transport, held_messages, nursery)
        self._cluster_limiter = ClusterLimiter(
            transport, held_messages, nursery, pools.slot_limiter()
        )
        self._thread_pool = pools.open_thread_pool(nursery)
        self._prefetch = prefetch
        self._hostname = hostname
        self._accept = serialization.content_types(app.conf.accept_content)
        self._registry = registry
        self._rate_limiters = rate_limiters
        self._events = events
        self.task_ran = trio.Event()
        """An event that is set whenever a task has finished running."""

    def close(self) -> None:
        """Let idle threads exit. Tasks that the worker has already received continue."""
        self._thread_pool.close()

    async def handle(self, delivery: Message, queue: str) -> None:
        """Process one delivery from `queue` completely. Errors are handled here."""
        try:
            await self._handle_delivery(delivery, queue)
        except RequeueMessage:
            with suppress(AlreadySettled):
                await delivery.nack()
        except Exception as error:
            # A malformed message or a bug in Leveret must not affect other tasks. Requeue the
            # message once; if it fails again, report the failure to the caller.
            log.exception("an unexpected error prevented the worker from processing a task")
            headers = delivery.headers
            details = {"task_id": headers.get("id"), "request": delivery, "exception": error}
            signals.task_internal_error.send(headers.get("task"), **details)
            with suppress(AlreadySettled):
                if delivery.redelivered:
                    with suppress(ClientError):
                        await self._finalizer.report_unreadable(delivery.properties, error)
                await delivery.reject(requeue=not delivery.redelivered)

    async def _handle_delivery(self, delivery: Message, queue: str) -> None:
        try:
            request = message.decode(delivery.properties, delivery.body, self._accept)
        except Exception as error:  # noqa: BLE001 - messages are untrusted
            log.warning(
                "rejected a message, because it is not a valid task: %s",
                error,
                extra={"queue": delivery.routing_key},
            )
            signals.task_rejected.send(self, message=delivery, exc=error)
            headers = delivery.properties.headers or {}
            await self._unique_keys.release(headers, headers.get("id"))
            await self._finalizer.report_unreadable(delivery.properties, error)
            await delivery.reject()
            return
        request.hostname = self._hostname
        may_have_run = delivery.redelivered or message.RESENT_HEADER in delivery.headers
        request.delivery_info = {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "queue": queue,
            "priority": request.priority,
            "redelivered": may_have_run,
        }
        name = f"{request.shadow or request.task}[{request.id}]"
        task = self._app.tasks.find(request.task)
        if task is None:
            log.error(
                "task %s is not registered in this worker: add its module to the app's include=[…]",
                name,
            )
            failed = TaskOutcome(states.FAILURE, NotRegistered(request.task))
            details = {"name": request.task, "id": request.id, "message": delivery}
            signals.task_unknown.send(self, **details, exc=failed.value)
            await self._unique_keys.release(request.headers, request.id)
            await self._finalizer.finalize(request, None, failed, is_rejected=True)
            await delivery.reject()
            return
        acks_late = self._app.conf.task_acks_late if task.acks_late is None else task.acks_late
        if task.ordered_by:
            acks_late = True  # the acknowledgement lets the next call start
        if (
            delivery.redelivered
            and (acks_late or self._may_start_before_confirm(task))
            and self._needs_grace_period(request)
        ):
            await self._held_messages.hold_for(REDELIVERY_GRACE_S)
        if may_have_run and (
            await self._leases.has_finished_elsewhere(request, self._held_messages)
            or await self._duplicates.is_duplicate(request)
        ):
            log.info("task %s has already ended, so the worker skips this duplicate delivery", name)
            await delivery.ack()
            return
        may_postpone = request.eta is not None or self._cluster_limiter.waiting_count
        if may_postpone and await self._try_postpone(request, delivery, queue):
            return
        has_ended = False
        self._duplicates.on_start(request)
        try:
            has_ended = await self._process_task(task, request, delivery, name, acks_late=acks_late)
        finally:
            if self._journal is not None:
                self._journal.task_finished(request)
            self._leases.release(request)
            self._registry.terminate_signals.pop(request.id, None)
            self._duplicates.on_stop(request, has_finished=has_ended)

    def _may_start_before_confirm(self, task: Task[..., Any, Any]) -> bool:
        """Return whether an early acknowledgement is only Celery's default, and no promise."""
        return task.acks_late is None and not self._is_acks_late_set

    def _needs_grace_period(self, request: Request) -> bool:
        if self._poison_guard is None:
            return is_generated_id(request.id)  # other tasks can't be leased
        return not self._poison_guard.unfinished_runs(request)

    async def _try_postpone(self, request: Request, delivery: Message, queue: str) -> bool:
        """Return a message to the broker with a delay, and return whether that happened.

        This is done if the task isn't due yet, or if too many tasks wait for cluster-wide limits.
        """
        remaining_s = 0.0 if request.eta is None else (request.eta - clock.now()).total_seconds()
        if self._cluster_limiter.waiting_count >= WAITING_TASKS_MAX:
            task = self._app.tasks[request.task]
            if (task.at_most or task.cluster_rate_limit) and not task.ordered_by:
                remaining_s = max(remaining_s, overflow_delay_s(delivery))
        if remaining_s < POSTPONE_MIN_S or self._registry.is_revoked(request):
            return False
        return await postpone(self._transport, request, delivery, queue, remaining_s)

    async def _process_task(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        name: str,
        *,
        acks_late: bool,
    ) -> bool:
        """Run a task, report its outcome and settle it. Return whether it finished for good."""
        trace.log_received(request)
        signals.task_received.send(task, request=request)
        self._events.task_received(request)
        self._registry.received_counts[request.task] += 1
        outcome = await self._execute(task, request, delivery, acks_early=not acks_late)
        is_rejected = False
        if outcome.state != states.SUCCESS:
            is_timeout = isinstance(outcome.value, TimeLimitExceeded)
            acks = self._should_ack(task, "acks_on_timeout" if is_timeout else "acks_on_failure")
            if acks_late and not acks and is_timeout:
                outcome = TaskOutcome(states.REJECTED, Reject(outcome.value, requeue=True))
            acks = acks and not isinstance(outcome.value, Reject)
            is_rejected = outcome.is_failure and not acks and not delivery.is_settled
        try:
            await self._report_outcome(task, request, outcome, name, is_rejected=is_rejected)
        except ClientError as error:
            # The outcome wasn't reported, so let the broker redeliver the message.
            log.warning(
                "could not report that task %s has ended, so the task may run again. Reason: %s",
                name,
                error,
            )
            if not isinstance(error, ConnectionClosed):
                await self._held_messages.hold_for(REQUEUE_DELAY_S)
            with suppress(AlreadySettled):
                await delivery.nack()
            return False
        if delivery.is_settled:
            return outcome.state != states.REJECTED
        with suppress(AlreadySettled):
            if outcome.state == states.REJECTED:
                await delivery.reject(requeue=bool(outcome.value.requeue))
                return False
            if is_rejected:
                # If the reject is lost, the task runs and fails again, and is then dead-lettered.
                await delivery.reject()
                return False
            if not await delivery.ack():
                await self._leases.announce_finished(request)
        return outcome.state != states.REJECTED

    async def _report_outcome(
        self,
        task: Task[..., Any, Any],
        request: Request,
        outcome: TaskOutcome,
        name: str,
        *,
        is_rejected: bool = False,
    ) -> None:
        """Log a task's outcome, send its signals and events, and publish its result.

        Raises:
            ClientError: the broker didn't accept the messages.
            RequeueMessage: the worker began to shut down first.
        """
        trace.log_outcome(request, task, outcome)
        if KEY_HEADER in request.headers:  # release the key first, so the caller can call again
            await self._unique_keys.on_outcome(request, outcome)
        if outcome.state == states.REVOKED:
            is_expired = outcome.value.args == (REASON_EXPIRED,)
            is_terminated = outcome.value.args == (REASON_TERMINATED,)
            signum = self._registry.terminate_signals.get(request.id) if is_terminated else None
            details = {"terminated": is_terminated, "signum": signum, "expired": is_expired}
            signals.task_revoked.send(task, request=request, **details)
        self._events.task_finished(request, outcome)
        try:
            reported = await self._finalizer.finalize(
                request, task, outcome, is_rejected=is_rejected
            )
        except (ClientError, RequeueMessage):
            raise
        except Exception as error:
            log.exception(
                "the worker could not prepare the follow-ups of task %s (callbacks, chain or "
                "chord), so they will not run",
                name,
            )
            request.callbacks = request.errbacks = request.chain = request.chord = None
            failed = outcome if outcome.is_failure else TaskOutcome(states.FAILURE, error)
            reported = await self._finalizer.finalize(
                request, task, failed, is_rejected=is_rejected
            )
        if reported is not outcome and KEY_HEADER in request.headers:
            await self._unique_keys.on_outcome(request, reported)

    async def report_lost_task(self, pickled_request: bytes, exit_reason: str) -> None:
        """Report the failure of an early-acknowledged task whose worker process died.

        pickled_request: the request, as the crash journal stored it.
        """
        try:
            request = Request.from_values(pickle.loads(pickled_request))  # noqa: S301 - our own
            task = self._app.tasks[request.task]
            outcome = await fail_abandoned_task(
                task, request, WorkerLostError(f"Worker exited prematurely: {exit_reason}")
            )
            await self._report_outcome(task, request, outcome, f"{request.task}[{request.id}]")
        except Exception:
            log.exception(
                "a process died while it was running a task. The worker could not report the "
                "failure to the task's caller"
            )

    def _should_ack(self, task: Task[..., Any, Any], option: str) -> bool:
        """Return whether to acknowledge a failed task's message.

        option: "acks_on_timeout" or "acks_on_failure". If it is unset, `acks_on_failure_or_timeout`
            decides.
        """
        conf = self._app.conf
        for name in (option, "acks_on_failure_or_timeout"):
            for value in (getattr(task, name), conf[f"task_{name}"]):
                if value is not None:
                    return bool(value)
        return True

    def _requeues_on_worker_lost(self, task: Task[..., Any, Any]) -> bool:
        """Return whether to requeue the task if its process dies."""
        value = task.reject_on_worker_lost
        return bool(self._app.conf.task_reject_on_worker_lost if value is None else value)

    async def _execute(
        self, task: Task[..., Any, Any], request: Request, delivery: Message, *, acks_early: bool
    ) -> TaskOutcome:
        """Run a task once it is due, unless it is revoked, and return its outcome.

        acks_early: acknowledge the message before the task starts.

        Raises:
            RequeueMessage: the message must go back to the broker.
        """
        registry, id_ = self._registry, request.id
        with trio.CancelScope() as scope:
            registry.cancel_scopes[id_] = scope
            try:
                skipped = self._check_revoked_or_expired(request)
                if skipped is not None:
                    return skipped
                await self._wait_until_due(request, delivery, acks_early=acks_early)
                unfinished_runs, is_isolated = 0, False
                # With early acks, a redelivered task has never started.
                is_rerun = delivery.redelivered and not acks_early
                if self._poison_guard is not None:
                    unfinished_runs = self._poison_guard.unfinished_runs(request) if is_rerun else 0
                    is_isolated = unfinished_runs > 0 or self._poison_guard.is_isolated(request)
                if unfinished_runs >= UNFINISHED_RUNS_MAX - 1:
                    error = WorkerLostError(
                        f"Worker exited prematurely in each of {unfinished_runs} runs"
                    )
                    return await fail_abandoned_task(task, request, error)
                async with (
                    self._pools.isolation_limiter(unfinished_runs) if is_isolated else _NO_LIMITER
                ):
                    if self._poison_guard is not None and is_rerun:
                        await self._poison_guard.report_rerun(request)
                    if task.at_most or task.cluster_rate_limit:
                        return await self._run_with_permit(
                            task, request, delivery, acks_early=acks_early, is_isolated=is_isolated
                        )
                    return await self._run_in_slot(
                        task, request, delivery, acks_early=acks_early, is_isolated=is_isolated
                    )
            finally:
                has_started = id_ in registry.active
                if not (
                    self._journal is None or acks_early or self._direct_replies.was_sent(request)
                ):
                    self._journal.task_finished(request)
                if KEY_HEADER in request.headers:
                    self._unique_keys.stop_renewing(id_)
                for held in (
                    registry.reserved,
                    registry.active,
                    registry.pids,
                    registry.cancel_scopes,
                ):
                    held.pop(id_, None)
        if self._direct_replies.was_sent(request):
            return TaskOutcome(
                states.SUCCESS, None
            )  # too late to revoke: the caller has the result
        return TaskOutcome(
            states.REVOKED, TaskRevokedError(REASON_TERMINATED if has_started else "revoked")
        )

    async def _run_with_permit(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        *,
        acks_early: bool,
        is_isolated: bool,
    ) -> TaskOutcome:
        """Wait for the permit of a task with cluster-wide limits, then run the task."""
        remaining_s, permit = float("inf"), None
        if request.expires is not None:
            remaining_s = max((request.expires - clock.now()).total_seconds(), 0)
        try:
            with trio.move_on_after(remaining_s) as expiry_scope:
                permit = await self._cluster_limiter.acquire(task, request, delivery)
            if expiry_scope.cancelled_caught:
                return TaskOutcome(states.REVOKED, TaskRevokedError(REASON_EXPIRED))
            return await self._run_in_slot(
                task,
                request,
                delivery,
                has_slot=permit is not None,
                acks_early=acks_early,
                is_isolated=is_isolated,
            )
        except InvalidTaskError as error:
            return TaskOutcome(states.FAILURE, error)
        finally:
            if permit is not None:
                await permit.release()

    async def _run_in_slot(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        *,
        acks_early: bool,
        is_isolated: bool,
        has_slot: bool = False,
    ) -> TaskOutcome:
        """Run a task as soon as a slot is free."""
        self._attach_state_reporter(task, request)
        limits = self._time_limits(task, request)
        reports_start = self._reports_start(task) or task.Request is not None
        in_worker_process = not is_isolated and not self._pools.runs_in_child(task, limits)
        wait_for_confirm = None
        may_share_thread = (
            in_worker_process and not acks_early and not reports_start and not has_slot
        )
        if may_share_thread and self._pools.can_use_thread_pool(task, limits):

            def work() -> TaskOutcome:
                outcome = self._mark_started(request, delivery, in_worker_process=True) or run_task(
                    task, request
                )
                if request.direct_reply_to is not None:
                    self._finalizer.reply_from_thread(request, task, outcome)
                return outcome

            outcome = await self._thread_pool.run(
                work, lambda: self._direct_replies.may_defer_wakeup(request)
            )
        else:
            slots = self._pools.slot_limiter()
            if not has_slot:
                if slots.available_tokens:
                    slots.acquire_nowait()  # saves a pass through the event loop
                else:
                    await slots.acquire()
            try:
                skipped = self._mark_started(
                    request, delivery, in_worker_process=in_worker_process, acks_early=acks_early
                )
                if skipped is not None:
                    return skipped
                # A task in our own process could crash it before the acknowledgement is sent.
                if acks_early and not in_worker_process and self._may_start_before_confirm(task):
                    wait_for_confirm = self._early_acks.ack(delivery, is_urgent=False)
                elif acks_early:
                    await self._ack_early(request, delivery)
                requeue_if_lost = not (
                    acks_early or in_worker_process
                ) and self._requeues_on_worker_lost(task)
                hooks = None

                async def on_start(pid: int) -> None:
                    nonlocal hooks
                    self._registry.pids[request.id] = pid
                    if reports_start:
                        await self._report_start(task, request, pid)
                    if task.Request and not hooks:
                        hooks = await thread_pool.run_sync_in_thread(
                            start_request_hooks, task, request, pid
                        )

                outcome = await self._pools.run(
                    task,
                    request,
                    limits,
                    terminate_signals=self._registry.terminate_signals,
                    on_start=on_start,
                    requeue_if_lost=requeue_if_lost,
                    in_child=not in_worker_process,
                )
                if hooks:
                    await thread_pool.run_sync_in_thread(
                        finish_request_hooks, hooks, outcome, limits
                    )
            finally:
                if not has_slot:
                    slots.release()
        if wait_for_confirm is not None and not await wait_for_confirm():
            self._leases.acquire(request)
            await self._leases.announce_finished(request)
        if is_isolated and self._poison_guard is not None:
            error = outcome.value.reason if isinstance(outcome.value, Reject) else outcome.value
            if isinstance(error, WorkerLostError):
                await self._poison_guard.report_culprit(request)
        if outcome.runtime_s:
            self._prefetch.record_runtime(outcome.runtime_s)
        self.task_ran.set()
        return outcome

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

    async def _wait_until_due(
        self, request: Request, delivery: Message, *, acks_early: bool
    ) -> None:
        """Wait for a task's ETA, its unique key and its rate limit.

        Leveret brokers delay messages themselves. Other brokers deliver at once, so the task waits
        here.
        """
        if request.eta is not None and request.eta > (now := clock.now()):
            self._registry.scheduled[request.id] = request
            try:
                await self._held_messages.hold_for((request.eta - now).total_seconds())
            finally:
                self._registry.scheduled.pop(request.id, None)
        self._registry.reserved[request.id] = request
        if KEY_HEADER in request.headers:
            await self._unique_keys.acquire(request, acks_early=acks_early)
        if request.task not in self._rate_limiters:
            rate = (
                self._app.tasks[request.task].rate_limit or self._app.conf.task_default_rate_limit
            )
            self._rate_limiters[request.task] = RateLimiter(rate)
        await self._rate_limiters[request.task].wait_until_allowed(delivery)

    def _mark_started(
        self,
        request: Request,
        delivery: Message,
        *,
        in_worker_process: bool,
        acks_early: bool = False,
    ) -> TaskOutcome | None:
        """Mark a task as running, from any thread. Return an outcome if it must be skipped.

        Raises:
            RequeueMessage: the connection was lost, so the broker redelivers the message.
        """
        if delivery.is_stale:
            raise RequeueMessage
        skipped = self._check_revoked_or_expired(request)
        if skipped is None:
            self._registry.active[request.id] = request, time.time()
            self._registry.reserved.pop(request.id, None)
            if self._journal is not None:
                self._journal.task_started(
                    request, in_worker_process=in_worker_process, is_acknowledged=acks_early
                )
        return skipped

    def _check_revoked_or_expired(self, request: Request) -> TaskOutcome | None:
        """Return a REVOKED outcome if the task has expired or was revoked, otherwise None."""
        if request.expires is not None and request.expires <= clock.now():
            return TaskOutcome(states.REVOKED, TaskRevokedError(REASON_EXPIRED))
        if self._registry.is_revoked(request):
            return TaskOutcome(states.REVOKED, TaskRevokedError("revoked"))
        return None

    def _time_limits(self, task: Task[..., Any, Any], request: Request) -> TimeLimits:
        conf = self._app.conf
        hard, soft = request.timelimit
        limits = (
            hard or task.time_limit or conf.task_time_limit,
            soft or task.soft_time_limit or conf.task_soft_time_limit,
        )
        return self._pools.enforced_limits(task, limits)

    def _tracks_start(self, task: Task[..., Any, Any]) -> bool:
        tracked = task.track_started
        return bool(self._app.conf.task_track_started if tracked is None else tracked)

    def _reports_start(self, task: Task[..., Any, Any]) -> bool:
        """Return whether the task's start must be reported, as an event or a state."""
        return self._events.task_events_enabled or self._tracks_start(task)

    async def _report_start(self, task: Task[..., Any, Any], request: Request, pid: int) -> None:
        self._events.add_task_event("started", request, pid=pid)
        if self._tracks_start(task):
            request.direct_reply_to = None  # a direct reply could overtake this state
            origin = {"pid": pid, "hostname": self._hostname}
            await self._finalizer.report_state(request, task, states.STARTED, origin)

    def _attach_state_reporter(self, task: Task[..., Any, Any], request: Request) -> None:
        """Set the callback by which the task reports states, from any thread."""

        def report_in_loop(state: str, meta: object) -> None:
            if isinstance(meta, CustomEvent):
                self._events.add_event(meta.type, request, meta.fields)
                return
            with suppress(RuntimeError):  # an abandoned task may report during shutdown
                self._nursery.start_soon(self._finalizer.report_state, request, task, state, meta)

        def report_state(state: str, meta: object) -> None:
            if state in states.PROPAGATE_STATES:
                # Only the first final state is kept, so don't send this one yet: it would hide the
                # task's real outcome.
                request.failure = state, meta
                return
            if not isinstance(meta, CustomEvent):
                request.direct_reply_to = None  # a direct reply could overtake this state
            self._trio_token.run_sync_soon(report_in_loop, state, meta)

        request.report_state = report_state
