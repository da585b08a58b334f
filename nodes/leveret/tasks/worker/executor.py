"""Processes a task message: decodes it, runs the task, sends the result, and acknowledges it.

The message is acknowledged only after the broker has confirmed the result and any tasks that
follow, such as callbacks. If the worker dies earlier, the broker redelivers the message.
"""

from __future__ import annotations

import logging
import pickle
import signal
import time
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from leveret.client import AlreadySettled, ClientError, ConnectionClosed, Message
from leveret.task_protocol import clock
from leveret.tasks import signals, states
from leveret.tasks.app import trace
from leveret.tasks.endpoint.unique_keys import KEY_HEADER
from leveret.tasks.exceptions import (
    InvalidTaskError,
    NotRegistered,
    Reject,
    TaskRevokedError,
    WorkerLostError,
)
from leveret.tasks.execution.runner import TaskOutcome, run_task
from leveret.tasks.protocol import message, serialization
from leveret.tasks.protocol.message import Request
from leveret.tasks.runtime.async_library import ASYNCIO
from leveret.tasks.utils.functional import LRUCache

from .attempt import Attempt, Resource
from .decisions import (
    Action,
    DeliveryFacts,
    Settlement,
    SettlementFacts,
    decide_action,
    decide_settlement,
)
from .delays import overflow_delay_s, postpone, republish
from .duplicates import REMEMBERED_TASKS_MAX, DuplicateFilter, attempt_key, is_generated_id
from .events import REASON_EXPIRED, REASON_TERMINATED
from .failed_calls import CHANNELS_MAX, NOT_A_TASK, FailedCallKeeper
from .finalizer import TaskFinalizer, is_plain_success
from .held_messages import HeldMessages, RequeueMessage
from .permits import WAITING_TASKS_MAX, ClusterLimiter
from .poison_tasks import SuspectReporter
from .pools import TimeLimits, fail_abandoned_task, thread_pool
from .progress import ProgressReporter
from .rate_limiter import RateLimiter
from .request import finish_request_hooks, start_request_hooks
from .task_context import TaskContext
from .unique_keys import UniqueKeyManager
from .unknown_tasks import UnknownTasks

if TYPE_CHECKING:
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.endpoint.batch import OutgoingBatch
    from leveret.tasks.task import Task

    from .crash_journal import CrashJournal
    from .direct_reply import DirectReplySender
    from .early_acks import EarlyAckBatcher
    from .leases import Leases
    from .worker_state import WorkerState

log = logging.getLogger("leveret.tasks.worker")

REQUEUE_DELAY_S: Final = 5.0
"""The delay before requeuing a task whose result the broker didn't accept."""

_NO_LIMITER: Final = nullcontext()


class TaskExecutor:
    """Handles the messages of one worker, each in its own trio task.

    nursery: runs background work, such as sending progress states.
    journal: records running tasks for the next worker process, in case this one dies.
    """

    def __init__(
        self,
        worker: WorkerState,
        transport: AsyncTransport,
        nursery: trio.Nursery,
        *,
        held_messages: HeldMessages,
        failed_calls: FailedCallKeeper,
        leases: Leases,
        direct_replies: DirectReplySender,
        early_acks: EarlyAckBatcher,
        journal: CrashJournal | None,
    ) -> None:
        self._worker = worker
        self._app = app = worker.app
        self._pools, self._registry, self._events = worker.pools, worker.registry, worker.events
        self._transport = transport
        self._nursery = nursery
        self._trio_token = trio.lowlevel.current_trio_token()
        self._held_messages = held_messages
        self._leases = leases
        self._direct_replies = direct_replies
        self._early_acks = early_acks
        self._finalizer = TaskFinalizer(app, transport, held_messages, direct_replies)
        self._duplicates = DuplicateFilter(app, transport)
        self._failed_calls = failed_calls
        self._suspects = SuspectReporter(transport)
        self._unique_keys = UniqueKeyManager(transport, held_messages, nursery)
        self._journal = journal
        self._cluster_limiter = ClusterLimiter(
            transport, held_messages, nursery, worker.pools.slot_limiter()
        )
        self._thread_pool = worker.pools.open_thread_pool(nursery)
        self._is_acks_late_set = app.conf.is_set("task_acks_late")
        self._can_isolate = worker.pools.has_processes
        self._accept = serialization.content_types(app.conf.accept_content)
        self._is_giving_back = False
        self._republishing = trio.Semaphore(CHANNELS_MAX)
        self._held_redeliveries = LRUCache(REMEMBERED_TASKS_MAX)
        """For each attempt key, how often the worker had reconnected when it began to wait."""
        self.unknown_tasks = UnknownTasks(transport, held_messages)
        self.task_ran = trio.Event()
        """An event that is set whenever a task has finished running."""

    def close(self) -> None:
        """Let idle threads exit. Tasks that the worker has already received continue."""
        self._thread_pool.close()

    def give_back_all(self) -> None:
        """Return all tasks that haven't started to the broker, now and from now on."""
        self._is_giving_back = True
        for attempt in self._registry:
            for resource in list(attempt.waits_for):
                attempt.withdraw(resource)

    async def handle(self, delivery: Message, queue: str) -> None:
        """Process one delivery from `queue` completely. Errors are handled here."""
        try:
            await self._handle_delivery(delivery, queue)
        except RequeueMessage:
            with suppress(AlreadySettled):
                await delivery.release()
        except Exception as error:
            # A malformed message or a bug in Leveret must not affect other tasks. Requeue the
            # message once; if it fails again, it fails for good.
            log.exception("an unexpected error prevented the worker from processing a task")
            headers = delivery.headers
            details = {"task_id": headers.get("id"), "request": delivery, "exception": error}
            signals.task_internal_error.send(headers.get("task"), **details)
            with suppress(AlreadySettled):
                await (
                    self._refuse(delivery, queue, error)
                    if delivery.redelivered
                    else delivery.nack()
                )

    async def _refuse(self, delivery: Message, queue: str, error: Exception) -> None:
        """Fail a message that this worker can't process. Keep it, because another one may."""
        headers = delivery.headers
        unread = Request(str(headers.get("task") or NOT_A_TASK), str(headers.get("id") or ""))
        unread.reply_to = delivery.properties.reply_to
        route = {"exchange": delivery.exchange, "routing_key": delivery.routing_key}
        unread.delivery_info = {"queue": queue, **route}
        outcome = TaskOutcome(states.FAILURE, error)
        try:
            is_kept = await self._failed_calls.keep(unread, outcome, delivery)
        except ClientError as reason:
            log.warning("could not keep a failed call, so it returns to its queue: %s", reason)
            with suppress(RequeueMessage):
                await self._held_messages.hold_for(REQUEUE_DELAY_S)
            await delivery.release()
            return
        try:
            await self._unique_keys.release(headers, headers.get("id"))
            await self._finalizer.report_unreadable(delivery.properties, error)
        except (ClientError, TypeError, ValueError) as reason:  # its headers are untrusted
            log.warning("could not tell a caller that its task has failed: %s", reason)
        await self._failed_calls.remove_original(queue, delivery, is_kept=is_kept)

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
            await self._refuse(delivery, queue, error)
            return
        request.hostname = self._worker.hostname
        is_resent = message.RESENT_HEADER in delivery.headers
        request.delivery_info = {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "queue": queue,
            "priority": request.priority,
            "redelivered": delivery.redelivered or is_resent,
        }
        task = self._app.tasks.find(request.task)
        if task is None:
            try:
                await self._handle_unknown_task(request, delivery)
            except ClientError as error:
                log.warning("could not report the end of task %s: %s", _name(request), error)
                if not isinstance(error, ConnectionClosed):
                    await self._held_messages.hold_for(REQUEUE_DELAY_S)
                raise RequeueMessage from error
            return
        acks_late = self._app.conf.task_acks_late if task.acks_late is None else task.acks_late
        # With `ordered_by`, the acknowledgement lets the next call start.
        acks_late = bool(acks_late or task.ordered_by)
        facts = DeliveryFacts(
            acks_late=acks_late,
            # An early acknowledgement that is only Celery's default is no promise.
            starts_after_confirm=not acks_late
            and (task.acks_late is not None or self._is_acks_late_set),
            is_redelivered=delivery.redelivered,
            is_resent=is_resent,
            can_isolate=self._can_isolate,
        )
        action = await self._choose_action(task, request, delivery, facts)
        if action is Action.SKIP:
            log.info(
                "task %s has already ended, so the worker skips this duplicate delivery",
                _name(request),
            )
            await delivery.ack()
        elif action is not Action.POSTPONE:
            attempt = Attempt(task, request, delivery, facts)
            self._registry.add(attempt)
            self._duplicates.on_start(request)
            try:
                trace.log_received(request)
                signals.task_received.send(task, request=request)
                self._events.task_received(request)
                await self._report_and_settle(attempt, await self._execute(attempt, action))
            finally:
                self._forget(attempt)

    def _stop(self, attempt: Attempt) -> None:
        """Record that a task neither waits nor runs. Its outcome isn't reported yet."""
        request, attempt.has_stopped = attempt.request, True
        attempt.waits_for.clear()
        if request.task_context is not None:
            request.task_context.close()
        # The journal keeps what nobody else would report after a crash.
        if self._journal and attempt.facts.acks_late and not self._direct_replies.was_sent(request):
            self._journal.task_finished(request)
        if KEY_HEADER in request.headers:
            self._unique_keys.stop_renewing(request)

    def _forget(self, attempt: Attempt) -> None:
        if not attempt.has_stopped:
            self._stop(attempt)
        if self._journal is not None:
            self._journal.task_finished(attempt.request)
        self._leases.release(attempt.request)
        self._duplicates.on_stop(attempt.request, has_finished=attempt.has_finished)
        self._registry.remove(attempt)

    async def _handle_unknown_task(self, request: Request, delivery: Message) -> None:
        is_expired = request.expires is not None and request.expires <= clock.now()
        if is_expired or self._registry.is_revoked(request):
            revoked = _revoked(REASON_EXPIRED if is_expired else "revoked")
            await self._report_outcome(None, request, revoked)
            await self._settle(request, delivery, Settlement.ACK)
            return
        failed = TaskOutcome(states.FAILURE, NotRegistered(request.task))
        timeout_s = self._app.conf.task_unknown_timeout
        if message.UNKNOWN_SINCE_HEADER not in delivery.headers:
            details = {"name": request.task, "id": request.id, "message": delivery}
            signals.task_unknown.send(self, **details, exc=failed.value)
            if timeout_s:
                log.warning(
                    "task %s is not registered in this worker, so it waits up to %g s for another "
                    "worker. To run it here, add its module to the app's include=[…]",
                    _name(request),
                    timeout_s,
                )
        if await self.unknown_tasks.pass_on(request, delivery, timeout_s):
            return
        log.error(
            "task %s is not registered in this worker: add its module to the app's include=[…]",
            _name(request),
        )
        is_kept = await self._failed_calls.keep(request, failed, delivery)
        await self._unique_keys.release(request.headers, request.id)
        await self._finalizer.finalize(request, None, failed, is_rejected=True)
        queue = request.delivery_info["queue"]
        await self._failed_calls.remove_original(queue, delivery, is_kept=is_kept)

    # Whether it runs

    async def _choose_action(
        self, task: Task[..., Any, Any], request: Request, delivery: Message, facts: DeliveryFacts
    ) -> Action:
        """Gather the facts that `decide_action` asks for, and return its last answer.

        If that is POSTPONE, the message has been postponed.
        """
        registry, can_postpone = self._registry, True
        while True:
            if facts.is_redelivered:
                facts.has_generated_id = is_generated_id(request.id)
                facts.unfinished_runs = registry.crash_counts.unfinished_runs(attempt_key(request))
            if self._can_isolate:
                facts.is_name_isolated = registry.crash_counts.is_isolated(request.task)
            facts.is_revoked = registry.is_revoked(request)
            facts.is_expired = request.expires is not None and request.expires <= clock.now()
            may_wait = request.eta is not None or self._cluster_limiter.waiting_count
            facts.delay_s = (
                self._delay_s(task, request, delivery) if can_postpone and may_wait else 0
            )
            action = decide_action(facts)
            if action is Action.WAIT:
                await self._wait_for_previous_worker(request)
                facts.has_waited = True
            elif action is Action.LOOK_UP:
                facts.has_finished = await self._leases.has_finished_elsewhere(
                    request, self._held_messages
                ) or await self._duplicates.is_duplicate(request)
                if not delivery.is_stale:
                    self._held_redeliveries.pop(attempt_key(request), None)
            elif self._is_giving_back and action is not Action.SKIP:
                raise RequeueMessage
            elif action is not Action.POSTPONE or await postpone(
                self._transport, request, delivery, facts.delay_s
            ):
                return action
            else:
                can_postpone = False

    async def _wait_for_previous_worker(self, request: Request) -> None:
        """Hold a redelivered task, unless this worker was holding it when its connection broke."""
        recoveries = self._transport.connection.recoveries
        if self._held_redeliveries.setdefault(attempt_key(request), recoveries) == recoveries:
            wait = partial(self._leases.wait_for_previous_worker, trio.current_time())
            try:
                # Holding it lets the next message in, which only helps if that one can start.
                is_busy = self._pools.count_waiting() > self._worker.prefetch.extra_count
                await (wait() if is_busy else self._held_messages.hold_until(wait))
            except RequeueMessage:
                if self._is_giving_back:
                    raise
                await wait()  # Run it like the other prefetched tasks, or it would be held again.

    def _delay_s(self, task: Task[..., Any, Any], request: Request, delivery: Message) -> float:
        """Return how long a task must wait: for its ETA, or because too many wait for permits."""
        remaining_s = 0.0 if request.eta is None else (request.eta - clock.now()).total_seconds()
        is_limited = (task.at_most or task.cluster_rate_limit) and not task.ordered_by
        if is_limited and self._cluster_limiter.waiting_count >= WAITING_TASKS_MAX:
            return max(remaining_s, overflow_delay_s(delivery))
        return remaining_s

    # How it is settled

    async def _report_and_settle(self, attempt: Attempt, outcome: TaskOutcome) -> None:
        task, request, delivery = attempt.task, attempt.request, attempt.delivery
        settlement = Settlement.ACK
        if outcome.state != states.SUCCESS:  # spares the common case from reading the options
            facts = SettlementFacts(
                is_acknowledged=delivery.is_settled,
                acks_on_failure=self._should_ack(task, "acks_on_failure"),
                acks_on_timeout=self._should_ack(task, "acks_on_timeout"),
            )
            settlement = decide_settlement(outcome, facts)
            if settlement is Settlement.REQUEUE and outcome.is_failure:  # it isn't the task's end
                outcome = TaskOutcome(states.REJECTED, Reject(outcome.value, requeue=True))
        try:
            await self._report_outcome(
                task,
                request,
                outcome,
                delivery,
                is_rejected=settlement is Settlement.REJECT,
                signum=attempt.terminate_signal,
            )
        except ClientError as error:
            log.warning(
                "could not report that task %s has ended, so the task may run again. Reason: %s",
                _name(request),
                error,
            )
            if not isinstance(error, ConnectionClosed):
                with suppress(RequeueMessage):
                    await self._held_messages.hold_for(REQUEUE_DELAY_S)
            settlement = Settlement.REQUEUE
        except RequeueMessage:  # It has run, so the next worker must see a redelivery.
            settlement = Settlement.REQUEUE
        finally:
            if attempt.early_ack is not None:
                await self._finish_early_ack(attempt)
        if not delivery.is_settled:
            await self._settle(request, delivery, settlement)
        attempt.has_finished = settlement is Settlement.ACK and outcome.state != states.REJECTED

    async def _finish_early_ack(self, attempt: Attempt) -> None:
        """Wait for the acknowledgement of a task that has run without waiting for it."""
        early_ack, attempt.early_ack = attempt.early_ack, None
        if early_ack is not None and not await early_ack():
            self._leases.acquire(attempt.request)
            await self._leases.announce_finished(attempt.request)

    async def _settle(self, request: Request, delivery: Message, settlement: Settlement) -> None:
        with suppress(AlreadySettled):
            if settlement is not Settlement.ACK:
                # If a reject is lost, the task runs and fails again, and is then dead-lettered.
                await delivery.reject(requeue=settlement is Settlement.REQUEUE)
            elif not await delivery.ack():
                await self._leases.announce_finished(request)

    async def _report_outcome(
        self,
        task: Task[..., Any, Any] | None,
        request: Request,
        outcome: TaskOutcome,
        delivery: Message | None = None,
        *,
        is_rejected: bool = False,
        signum: int | None = None,
    ) -> None:
        """Log a task's outcome, send its signals and events, and publish its result.

        Raises:
            ClientError: the broker didn't accept the messages.
            RequeueMessage: the worker began to shut down first.
        """
        trace.log_outcome(request, task, outcome)
        if outcome.state == states.FAILURE:  # before the result, which ends all redeliveries
            await self._failed_calls.keep(
                request, outcome, delivery, has_run=True, is_rejected=is_rejected
            )
        if KEY_HEADER in request.headers:  # release the key first, so the caller can call again
            await self._unique_keys.on_outcome(request, outcome)
        if outcome.state == states.REVOKED:
            is_expired = outcome.value.args == (REASON_EXPIRED,)
            is_terminated = outcome.value.args == (REASON_TERMINATED,)
            named = (one for one in signal.Signals if one == signum)  # handlers read its name
            signum = next(named, signum) if is_terminated else None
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
                _name(request),
            )
            request.callbacks = request.errbacks = request.chain = request.chord = None
            failed = outcome if outcome.is_failure else TaskOutcome(states.FAILURE, error)
            reported = await self._finalizer.finalize(
                request, task, failed, is_rejected=is_rejected
            )
        if reported is not outcome and not outcome.is_failure:
            await self._failed_calls.keep(
                request, reported, delivery, has_run=task is not None, is_rejected=is_rejected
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
            await self._report_outcome(task, request, outcome)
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

    # Running

    async def _execute(self, attempt: Attempt, action: Action) -> TaskOutcome:
        """Run a task once it is due, unless it is revoked, and return its outcome.

        Raises:
            RequeueMessage: the message must go back to the broker.
        """
        task, request = attempt.task, attempt.request
        if action is Action.REVOKE:
            self._stop(attempt)
            return _revoked(REASON_EXPIRED if attempt.facts.is_expired else "revoked")
        progress = ProgressReporter(task, request, self._finalizer, self._events, self._nursery)
        outcome, runs = None, attempt.facts.unfinished_runs
        with attempt.cancel_scope:
            await self._wait_until_due(attempt)
            if action is Action.FAIL:
                attempt.stop_waiting()
                error = WorkerLostError(f"Worker exited prematurely in each of {runs} runs")
                outcome = await fail_abandoned_task(task, request, error)
            else:
                is_isolated = action is Action.ISOLATE
                if self._worker.asyncio_loop.is_blocked and self._runs_on_asyncio(task):
                    attempt.wait_for(Resource.ASYNCIO_LOOP)
                    await self._worker.asyncio_loop.wait_until_free()
                is_limited = task.at_most or task.cluster_rate_limit
                run = self._run_with_permit if is_limited else self._run_in_slot
                async with self._pools.isolation_limiter(runs) if is_isolated else _NO_LIMITER:
                    outcome = await run(attempt, progress, is_isolated=is_isolated)
        self._stop(attempt)
        await progress.flush(close=True)
        if outcome is not None:
            return outcome
        if attempt.withdrawn_from is not None:
            await self._move_to_end_if_needed(attempt)
            raise RequeueMessage
        if self._direct_replies.was_sent(request):  # too late to revoke: the caller has the result
            return TaskOutcome(states.SUCCESS, None)
        return _revoked("revoked" if attempt.started_at is None else REASON_TERMINATED)

    async def _move_to_end_if_needed(self, attempt: Attempt) -> None:
        """Publish a withdrawn task again, if releasing it wouldn't do.

        A task that waits for the asyncio loop would come straight back, and hold up those that can
        start here. A broker that can't release would count each stall towards the delivery limit.
        """
        is_needed = attempt.withdrawn_from is Resource.ASYNCIO_LOOP or not (
            attempt.can_release or self._is_giving_back
        )
        if is_needed and not attempt.task.ordered_by:
            try:
                async with self._republishing:
                    await republish(self._transport, attempt.request, attempt.delivery)
            except ClientError:
                if attempt.delivery.is_settled:
                    raise

    async def _run_with_permit(
        self, attempt: Attempt, progress: ProgressReporter, *, is_isolated: bool
    ) -> TaskOutcome:
        """Wait for the permit of a task with cluster-wide limits, then run the task."""
        request, remaining_s, permit = attempt.request, float("inf"), None
        if request.expires is not None:
            remaining_s = max((request.expires - clock.now()).total_seconds(), 0)
        try:
            with trio.move_on_after(remaining_s) as expiry_scope:
                permit = await self._cluster_limiter.acquire(
                    attempt.task, request, attempt.delivery
                )
            if expiry_scope.cancelled_caught:
                return _revoked(REASON_EXPIRED)
            return await self._run_in_slot(
                attempt, progress, is_isolated=is_isolated, has_slot=permit is not None
            )
        except InvalidTaskError as error:
            return TaskOutcome(states.FAILURE, error)
        finally:
            if permit is not None:
                await permit.release()

    async def _run_in_slot(
        self,
        attempt: Attempt,
        progress: ProgressReporter,
        *,
        is_isolated: bool,
        has_slot: bool = False,
    ) -> TaskOutcome:
        """Run a task as soon as a slot is free."""
        task, request, facts = attempt.task, attempt.request, attempt.facts
        request.report_state = progress.report
        prepare = partial(self._prepare_follow_ups, attempt, progress)
        request.task_context = TaskContext(prepare, self._nursery, self._trio_token)
        limits = self._time_limits(task, request)
        reports_start = self._events.task_events_enabled or self._tracks_start(task)
        in_child = is_isolated or self._pools.runs_in_child(task, limits)
        is_rerun = facts.is_redelivered and facts.acks_late and facts.can_isolate
        needs_loop_before_start = (
            reports_start or task.Request is not None or is_rerun or not facts.acks_late
        )
        attempt.wait_for(Resource.SLOT)
        if not (
            in_child or has_slot or needs_loop_before_start
        ) and self._pools.can_use_thread_pool(task, limits):

            def work() -> TaskOutcome:
                outcome = self._start(attempt, in_child=False) or run_task(task, request)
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
                    await self._pools.wait_for_slot()
            try:
                if is_rerun:  # only now, because a task that just waits isn't a suspect
                    await self._suspects.report_rerun(request)
                skipped = self._start(attempt, in_child=in_child)
                if skipped is not None:
                    return skipped
                if not facts.acks_late:
                    # A task in our own process could crash it before the acknowledgement is sent.
                    if in_child and not facts.starts_after_confirm:
                        attempt.early_ack = self._early_acks.ack(
                            attempt.delivery,
                            is_urgent=False,
                            spare_prefetch=self._spare_prefetch(request),
                        )
                    else:
                        await self._ack_early(request, attempt.delivery)
                outcome = await self._run_in_pool(
                    attempt, progress, limits, in_child=in_child, reports_start=reports_start
                )
            finally:
                if not has_slot:
                    slots.release()
            if not is_plain_success(request, outcome):  # A mere result needn't wait for the disk.
                await self._finish_early_ack(attempt)
        if is_isolated:
            error = outcome.value.reason if isinstance(outcome.value, Reject) else outcome.value
            if isinstance(error, WorkerLostError):
                await self._suspects.report_culprit(request)
        if outcome.runtime_s:
            self._worker.prefetch.record_runtime(outcome.runtime_s)
        self.task_ran.set()
        return outcome

    async def _prepare_follow_ups(
        self, attempt: Attempt, progress: ProgressReporter, outcome: TaskOutcome
    ) -> OutgoingBatch:
        """Prepare the follow-ups of a task that has paused for that."""
        request = attempt.request
        if request.chord or (request.chain and outcome.is_failure):  # this may publish messages
            await self._finish_early_ack(attempt)
            await progress.flush()
        return await self._finalizer.prepare_follow_ups(request, attempt.task, outcome)

    async def _run_in_pool(
        self,
        attempt: Attempt,
        progress: ProgressReporter,
        limits: TimeLimits,
        *,
        in_child: bool,
        reports_start: bool,
    ) -> TaskOutcome:
        """Run a task that holds a slot, and report its start."""
        task, request, hooks = attempt.task, attempt.request, None

        async def on_start(pid: int) -> None:
            nonlocal hooks
            attempt.pid = pid
            if reports_start:
                self._events.add_task_event("started", request, pid=pid)
                if self._tracks_start(task):
                    progress.report(states.STARTED, {"pid": pid, "hostname": request.hostname})
                    await progress.flush()
            if task.Request and not hooks:
                hooks = await thread_pool.run_sync_in_thread(
                    start_request_hooks, task, request, pid
                )
            if task.is_async and not in_child:
                attempt.wait_for(Resource.ASYNCIO_LOOP)

        def on_loop() -> None:
            if not attempt.stop_waiting():
                raise RequeueMessage

        outcome = await self._pools.run(
            task,
            request,
            limits,
            terminate_signal=lambda: attempt.terminate_signal,
            on_start=on_start,
            on_loop=on_loop,
            requeue_if_lost=in_child
            and attempt.facts.acks_late
            and self._requeues_on_worker_lost(task),
            in_child=in_child,
        )
        if hooks:
            await thread_pool.run_sync_in_thread(finish_request_hooks, hooks, outcome, limits)
        return outcome

    def _spare_prefetch(self, request: Request) -> int:
        """Return how many early acknowledgements can wait without delaying any task."""
        if request.callbacks or request.chain or request.chord:  # they wait for the answer
            return 0
        prefetch = self._worker.prefetch
        granted = self._worker.prefetch_count - prefetch.concurrency - prefetch.held_count
        return min(granted, prefetch.short_task_count) // 2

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

    async def _wait_until_due(self, attempt: Attempt) -> None:
        """Wait for a task's ETA, its unique key and its rate limit.

        Leveret brokers delay messages themselves. Other brokers deliver at once, so the task waits
        here.
        """
        request, rate_limiters = attempt.request, self._worker.rate_limiters
        if request.eta is not None and request.eta > (now := clock.now()):
            attempt.is_due = False
            await self._held_messages.hold_for((request.eta - now).total_seconds())
            attempt.is_due = True
        if KEY_HEADER in request.headers:
            await self._unique_keys.acquire(request, acks_early=not attempt.facts.acks_late)
        if request.task not in rate_limiters:
            rate = attempt.task.rate_limit or self._app.conf.task_default_rate_limit
            rate_limiters[request.task] = RateLimiter(rate)
        await rate_limiters[request.task].wait_until_allowed(attempt.delivery)

    def _start(self, attempt: Attempt, *, in_child: bool) -> TaskOutcome | None:
        """Mark a task as running, from any thread. Return an outcome if it must be skipped.

        Raises:
            RequeueMessage: the message is going back to the broker.
        """
        request = attempt.request
        if not attempt.stop_waiting() or attempt.delivery.is_stale:
            raise RequeueMessage
        if request.expires is not None and request.expires <= clock.now():
            return _revoked(REASON_EXPIRED)
        if self._registry.is_revoked(request):
            return _revoked("revoked")
        attempt.started_at = time.time()
        if self._journal is not None:
            self._journal.task_started(
                request, in_worker_process=not in_child, is_acknowledged=not attempt.facts.acks_late
            )
        return None

    def _time_limits(self, task: Task[..., Any, Any], request: Request) -> TimeLimits:
        conf = self._app.conf
        hard, soft = request.timelimit
        limits = (
            hard or task.time_limit or conf.task_time_limit,
            soft or task.soft_time_limit or conf.task_soft_time_limit,
        )
        return self._pools.enforced_limits(task, limits)

    def _runs_on_asyncio(self, task: Task[..., Any, Any]) -> bool:
        return task.is_async and task._choose_async_library(self._app.conf) == ASYNCIO

    def _tracks_start(self, task: Task[..., Any, Any]) -> bool:
        tracked = task.track_started
        return bool(self._app.conf.task_track_started if tracked is None else tracked)


def _name(request: Request) -> str:
    return f"{request.shadow or request.task}[{request.id}]"


def _revoked(reason: str) -> TaskOutcome:
    return TaskOutcome(states.REVOKED, TaskRevokedError(reason))
