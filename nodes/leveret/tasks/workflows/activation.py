"""Executes one workflow run in a worker's memory, from a wake-up until the run is idle.

A wake-up is a message that tells a worker to continue a run. A step begins only when the records
before it are stored. A worker that has lost the run can finish a step, but can't record it.

The worker keeps one wake-up unacknowledged until it releases the run. If the worker dies, the
broker gives this wake-up to another worker.
"""

from __future__ import annotations

import json
import logging
import math
import zlib
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

import trio
from outcome import Error, Outcome, Value

from leveret.amqp import spec
from leveret.client import ClientError, outcomes
from leveret.common.backoff import doubled
from leveret.task_protocol.entries import OUTPUT, Entry
from leveret.task_protocol.histories import names, places, records, retention, run_states
from leveret.task_protocol.histories.records import (
    Admitted,
    Cancel,
    Ended,
    Expiry,
    IdFreed,
    Paused,
    Query,
    Recheck,
    Record,
    Released,
    RenewExpiry,
    Requeued,
    Resume,
    Resumed,
    Signal,
    Start,
    StepDone,
    StepFailed,
    Timer,
    Watch,
)
from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.results import STATE_HEADER, TaskMeta
from leveret.task_protocol.revocations import revoking_ids
from leveret.tasks import states
from leveret.tasks.exceptions import TaskRevokedError, WorkerLostError
from leveret.tasks.execution.runner import unstorable_result_error
from leveret.tasks.protocol.message import Request
from leveret.tasks.protocol.stored_errors import exception_to_dict
from leveret.tasks.results.store import read_stored
from leveret.tasks.support import tenants
from leveret.tasks.support.frames import clear_frames
from leveret.tasks.transport.async_transport import AsyncTransport
from leveret.tasks.transport.revocations import is_valid_id

from . import kept_signals, messages, obsolete_output, progress
from .address import RunAddress
from .attempt import FailureReporter, StepThreadRunner
from .code_log import CodeLog
from .delivered import DeliveredRecord
from .errors import CANCELLED_MESSAGE, Cancelled, Mismatch, TimedOut, UnknownRun, pause_reason
from .large_runs import BYTES_PER_LINGER_S, LARGE_RUN_WAKEUPS_MAX, LargeRuns
from .reader import RECORDS_PER_CHECKPOINT, HistoryReader
from .replay import Replay
from .second_starts import refuse_other_starts
from .state_reader import find_state, has_failed
from .steps import StepExecutor
from .writer import UNSTORABLE_ERRORS, RunWriter, publish_confirmed, to_task_meta

if TYPE_CHECKING:
    from .workflow import Workflow

log = logging.getLogger("leveret.tasks.workflows")

IDLE_LINGER_S: Final = 1.0
"""How long a small idle run stays in memory if its next record may come soon, to save a replay."""
PARENT_LINGER_MAX_S: Final = 30.0
"""How long a large run may stay in memory after the last record about a child. It must leave,
because nodes find lost children only after a release."""
TIME_SLICE_S: Final = 5.0
"""How long a busy workflow run may keep its place in the worker while other runs are waiting."""
REDELIVERED_WAKEUPS_MAX: Final = 10
"""The maximum number of redelivered wake-up messages that a worker holds for a run. Beyond it, they
are replaced with one new wake-up."""
WORKER_CRASHES_MAX: Final = 10
"""The number of consecutive worker crashes, without any progress, after which a run is paused."""
RECHECK_DELAY_MAX_S: Final = 60
"""The maximum delay before a worker retries a paused run."""
CRASH_BACKOFF_DOUBLINGS_MAX: Final = 8
"""The maximum number of times that the retry delay doubles for a run whose workers keep dying. The
longest delay is about eight hours."""
FORCED_CLEANUP_MS: Final = 5_000
"""How long a run may clean up after a forced cancel or its time-out."""
OWN_RECORD_TIMEOUT_S: Final = 5.0
"""How long a worker waits for a record that it can do without, by releasing the run."""
FORCED_STOP_TIMEOUT_S: Final = 2.0
"""How long a forced stop waits for the release of a run."""
WAIT_MIN_S: Final = 0.001
"""The shortest wait for a run's next record, also if a deadline has already passed."""
KEY_CHECK_DELAY_MIN_MS: Final = 500
KEY_CHECK_DELAY_MAX_MS: Final = 60_000
"""The bounds of the time after which a worker checks whether a run still needs its ordered key."""
SHORT_RUN_MS: Final = 1_000
"""A run that ends sooner doesn't report its end, because new followers poll the broker often."""
SMALL_RESULT_BYTES_MAX: Final = 4096
"""The maximum size of a result that shares an append with another record, or is also sent as a
direct reply. A larger one gains little, and the broker may refuse it."""
EXPIRED_MESSAGE: Final = "the run has expired before it could begin"
_PROGRESS_RECORDS: Final = frozenset({StepDone, StepFailed, Signal, Cancel})


@dataclass(frozen=True)
class WorkflowWorkerContext:
    """The services that a worker provides to the workflow runs that it executes."""

    transport: AsyncTransport
    in_thread: StepThreadRunner
    report_failure: FailureReporter
    stop: trio.Event
    """An event that is set when the worker stops. No step function begins after that."""
    has_waiting_runs: Callable[[], bool]
    """A function that returns whether other workflow runs may be waiting for this worker."""
    holds_up_others: Callable[[list[DeliveredRecord]], bool]
    """A function that returns whether a run's wake-ups take memory that other runs need."""
    leave_batch: Callable[[str], None]
    """A function that stops the next batch of runs from waiting for the given run."""
    has_lone_run: Callable[[], bool]
    """A function that returns whether runs come one at a time, so that they can't share syncs."""
    postpone_wakeups: Callable[[list[DeliveredRecord]], Awaitable[None]]
    """A function that empties a list of wake-ups, and lets any worker get them a little later."""
    large_runs: LargeRuns
    is_revoked: Callable[[Request], Awaitable[bool]]


class WorkflowActivation:
    """Executes one workflow run until it finishes, pauses or has to wait.

    run: the name of the queue with the run's history.
    wakeups: the run's wake-up messages. The list may grow at any time.
    """

    replays_every_step: ClassVar[bool] = False
    """Whether to end the activation after each step, so that a test replays the run from every
    point."""

    def __init__(
        self,
        workflow: Workflow[..., Any],
        run: str,
        wakeups: list[DeliveredRecord],
        worker: WorkflowWorkerContext,
    ) -> None:
        self._writer = RunWriter(workflow.app, worker.transport, run, workflow.known_versions)
        self._lock = self._writer.lock
        self.reader = HistoryReader(self._lock, worker.stop)
        self.steps: StepExecutor | None = None
        self._history = self.reader.history
        self._workflow = workflow
        self._history_queue = run
        self._wakeups = wakeups
        self._worker = worker
        self._replay = self._new_replay()
        self._is_timeout_sent = False
        self._was_queried = False
        self._has_told_followers = False
        self._forced_end_ms: int | None = None
        self._pause_error: BaseException | None = None
        """The error that prevents the code from continuing the run."""
        self._is_end_reported = True
        """False while the run's end is being reported. If reporting fails, the run must not be
        released, so that the next worker reports the end again."""
        self._is_waiting_for_only_step = False
        self._end_with_step: Ended | None = None
        """The record of the run's end, if it shares an append with the last step."""
        self._retries: deque[outcomes.Attempt] = deque()
        """The failed attempts that the broker hasn't counted yet."""

    async def run(self) -> list[DeliveredRecord]:
        """Continue the run, and return the wake-up messages that were fully handled.

        Any other wake-ups need a new activation.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
            ClientError: a request to the broker failed.
        """
        reader = self.reader
        handled_wakeups = None
        async with reader.lock_run():
            try:
                is_loaded = await reader.load(self._writer, self._wakeups)
                handled_wakeups = await self._continue_across_restarts() if is_loaded else []
            except ClientError as error:
                reader.error = error
            except trio.Cancelled:
                await self._release_on_forced_stop()
                raise
            finally:
                self._worker.large_runs.discard(reader)
                self._replay.close()
            await self._release()
        if not handled_wakeups and reader.error is not None:
            raise reader.error
        return handled_wakeups or []

    @property
    def key_check_delay_ms(self) -> int | None:
        """For how long the run keeps its `ordered_by` key, or None if the next run may start."""
        history = self._history
        now_ms = messages.now_ms()
        if history.latest_start is None or history.end_record is not None:
            return None
        open_steps = self._replay.scheduler.open_steps.values()
        is_retrying = self._pause_error is None and any(one.retry_at_ms for one in open_steps)
        if not is_retrying and not self._workflow.is_ordered_until_end:
            return None
        last_record = history.events[-1] if history.events else history.latest_start
        idle_ms = now_ms - last_record.at_ms
        timers_ms = (one.due_ms - now_ms for one in history.step_events if one.due_ms > now_ms)
        return max(min(idle_ms // 2, KEY_CHECK_DELAY_MAX_MS, *timers_ms), KEY_CHECK_DELAY_MIN_MS)

    def release(self) -> None:
        """Break the reference cycles of an ended activation, so that it is freed at once."""
        if self.steps is not None:
            self.steps.release()
            self.steps = None
        self._replay.release()
        clear_frames(error for error in (self._pause_error, self.reader.error) if error is not None)

    async def ack_wakeup(self, wakeup: DeliveredRecord) -> None:
        """Acknowledge a wake-up. Each retry of a function makes one count as retried."""
        if self._retries and not wakeup.message.is_settled:
            outcomes.ack_as_retried(wakeup.message, self._retries.popleft())
        else:
            await wakeup.ack()

    def _note_retry(self, count: int, error: BaseException) -> None:
        summary = outcomes.error_summary(error)
        log.info("the workflow run %s retries a step after %s", self._history_queue, summary)
        self._retries.append(outcomes.Attempt(count, self._workflow.name, summary))

    async def _release(self) -> None:
        """Release the run, unless the next worker must assume that a worker has died."""
        reader = self.reader
        history = self._history
        if not reader.is_loaded:
            if not self._lock.takeovers:
                self._lock.release()
        elif self._is_end_reported and not self._lock.is_lost:
            is_open = history.start is not None and history.end_record is None
            with trio.move_on_after(OWN_RECORD_TIMEOUT_S), suppress(ClientError):
                if is_open and history.epoch == self._writer.epoch:
                    if self._replay.direct_sends.unstored:
                        await self._store_direct_sends()
                    await self._record_release()
                await reader.markers.remove(is_run_open=is_open)
                self._lock.release()

    async def _release_on_forced_stop(self) -> None:
        """Release a run whose steps a stop interrupts, so that this doesn't count as a crash.

        A function may go on in its thread, but the task that would store its result is cancelled.
        """
        is_stopped_in_steps = self._worker.stop.is_set() and self.steps is not None
        # Only a worker that follows a crash reports an end that is already stored.
        if is_stopped_in_steps and self._end_with_step is None:
            self.reader.has_unrecorded_work = True
            with trio.move_on_after(FORCED_STOP_TIMEOUT_S, shield=True):
                await self._release()

    async def _record_release(self) -> None:
        """Record where functions may have begun unrecorded, and where the code has read the clock.

        `flow.version` needs to know, because old code may have passed its line there.
        """
        reader = self.reader
        begun = self._history.last_begun_position()
        if reader.has_unrecorded_work:
            begun = self._replay.scheduler.record_number
        read = self._replay.unrecorded_clock_position(is_paused=self._pause_error is not None)
        if begun != self._history.released_position or read is not None:
            released = Released(begun_below=int(begun) + 1)
            released.clock_read_below = 0 if read is None else read + 1
            await self._writer.write(released, *reader.markers.for_release())

    def _new_replay(self) -> Replay:
        is_strict = self._workflow.pauses_on_changed_arguments
        replay = Replay(self._history, self._workflow.app.conf, is_strict=is_strict)
        replay.can_emit = self._writer.keeps_records
        return replay

    async def _continue_across_restarts(self) -> list[DeliveredRecord]:
        """Keep a run that restarts with unread signals. Each new activation would load them all."""
        slice_end_s = trio.current_time() + TIME_SLICE_S
        while True:
            restart_count = self._history.restart_count
            handled_wakeups = await self._continue_run()
            must_yield = trio.current_time() > slice_end_s and self._worker.has_waiting_runs()
            if (
                handled_wakeups
                or self._history.restart_count == restart_count
                or not self.reader.is_mostly_needed
                or self.reader.must_release_run
                or must_yield
                or self.replays_every_step
                or not await self.reader.follow_restart(self._writer)
            ):
                return handled_wakeups
            self._replay.close()
            self._replay.release()
            self._replay = self._new_replay()
            self._pause_error = self._forced_end_ms = None

    async def _continue_run(self) -> list[DeliveredRecord]:
        history = self._history
        self._writer.epoch = history.epoch
        if history.start is None:
            return await self._handle_missing_start()
        self._writer.start_id = history.start.id
        if history.end_record is not None:
            return await self._handle_finished_run(history.end_record)
        if history.tenant and await self._join_unscoped_run():
            return list(self._wakeups)
        seen_wakeups = list(self._wakeups)  # a later one may bring the run's turn or place
        is_ordered = self._workflow.is_ordered_until_end or history.is_requeued  # code may change
        needs_key = history.has_left_key and is_ordered
        if needs_key and not await self._take_key():
            return await self._wait_for_place(seen_wakeups)
        if history.awaits_turn and self._is_woken_early():
            return list(self._wakeups)  # the start's own wake-up follows, and finds their records
        if self._may_expire and messages.now_ms() >= history.start.expires_ms:
            return await self._finish_run(Error(Cancelled(EXPIRED_MESSAGE)), was_withdrawn=True)
        if await self._is_revoked_before_begin():
            return await self._finish_run(Error(Cancelled(CANCELLED_MESSAGE)), was_withdrawn=True)
        if await self._time_out_if_due():
            return []  # the next activation reads the record
        if history.start.deadline_ms and self._has_first_wakeup():
            await self._writer.wake_at(Timer(), history.start.deadline_ms)
        if history.awaits_place and not await self._take_place():
            if self._may_expire and self._has_first_wakeup():
                await self._writer.wake_at(Timer(), history.start.expires_ms)
            return await self._wait_for_place(seen_wakeups)
        if self._may_expire:  # its code may wait without leaving any other record
            await self._record_admission()
        if self._is_crashing_workers():
            self._pause_error = WorkerLostError(
                f"{WORKER_CRASHES_MAX} workers in a row died while they were executing this run"
            )
        else:
            self._begin_new_code()
            await self._replay_new_records()
        if self._is_still_stuck():
            handled = list(self._wakeups)
            await self._answer_queries()
            return handled
        # The other branches go on, but they must not hide a lost task.
        stays_paused = history.awaits_lost_task and not self._wakeups_of_kind(Resume)
        may_resume = self._pause_error is None and not stays_paused
        if history.may_be_listed and (may_resume or history.forced_cancel):
            await self._resume()
        if self._pause_error is None:
            handled_wakeups = await self._execute_steps()
            if handled_wakeups is not None:
                return handled_wakeups
        if self._pause_error is not None and history.forced_cancel is None:
            return await self._pause(self._pause_error)
        result = None if self._pause_error else self._replay.scheduler.result
        return await self._finish_run(result or Error(Cancelled(CANCELLED_MESSAGE)))

    def _begin_new_code(self) -> None:
        """Prepare the replay with which this worker continues the run."""
        history = self._history
        follows_crash = self.reader.follows_crash
        may_have_run = history.steps or history.may_be_listed or history.direct_sends
        if not (may_have_run or history.last_begun_position() >= 0):
            # Earlier workers have only seen the run wait for its place, or have restarted it.
            history.delivered_position = -1
        self._replay.direct_sends.may_send = True
        self._replay.clock.allow_readings(follows_crash=follows_crash)

    async def _take_key(self) -> bool:
        """Return whether it is a reopened run's turn. A later run may have taken its key."""
        history = self._history
        assert history.start is not None
        if history.may_be_listed:
            await self._resume()
            history.add(Resumed(epoch=history.epoch))
        if any(wakeup.holds_ordered_key for wakeup in self._wakeups):
            await self._record_admission()
            return True
        if not history.is_requeued:
            await self._writer.send(messages.requeue_message(history.start, self._history_queue))
            await self._writer.write(Requeued())
        return False

    async def _take_place(self) -> bool:
        """Return whether a node has admitted the run, and if so record that it begins."""
        history = self._history
        assert history.start is not None
        run = self._history_queue
        exchange = places.admitted_exchange_name(run)
        if history.may_be_listed:
            # A run that has ended has lost its place, which must not count again once it is open.
            for key in (places.GRANTED_KEY, places.BEGUN_KEY):
                unbind = spec.QueueUnbind(queue=run, exchange=exchange, routing_key=key)
                await self._lock.start_request(unbind, spec.QueueUnbindOk)()
            await self._resume()
            history.add(Resumed(epoch=history.epoch))
        found = await self._writer.run_operation(partial(find_state, run))
        if found is None or found.lacks_place or self._ends_without_place:
            return False
        if any(limit.is_rate for limit in places.decode_limits(history.start.limits)):
            bind = spec.QueueBind(queue=run, exchange=exchange, routing_key=places.BEGUN_KEY)
            await self._lock.start_request(bind, spec.QueueBindOk)()
        await self._record_admission()
        await self._tell_followers()
        return True

    async def _record_admission(self) -> None:
        admitted = Admitted()
        await self._writer.write(admitted)
        self._history.add(Admitted(epoch=self._history.epoch, at_ms=admitted.at_ms))

    @property
    def _may_expire(self) -> bool:
        """Whether the run has `expires`, and hasn't begun."""
        assert self._history.start is not None
        return bool(self._history.start.expires_ms) and self._is_before_begin

    @property
    def _is_before_begin(self) -> bool:
        """Whether the run hasn't begun, and no operator has told it to."""
        history = self._history
        has_begun = history.admitted_ms or history.steps or history.restart_count
        return history.has_timeout and not has_begun

    async def _is_revoked_before_begin(self) -> bool:
        """A node cancels a revoked run, but this one may still have been on its way then."""
        start = self._history.start
        assert start is not None
        if self._history.cancels or not self._is_before_begin:
            return False
        marks = json.loads(start.revocable_by or "{}")
        if marks:  # first, so that a node finds this run if the check below misses a revocation
            await self._bind_by(revoking_ids(start.id, marks))
        request = Request(self._workflow.name, start.id, headers=marks)
        if await self._worker.is_revoked(request):
            return True
        # An earlier revocation of its ID counts too if that has left REVOKED as the run's result.
        request.headers = {}
        if not (
            marks and start.reply_to == RESULT_STREAM and await self._worker.is_revoked(request)
        ):
            return False
        stored = await self._writer.run_operation(partial(read_stored, keys=[start.id]))
        ends = stored.states_of(start.id)[-1:]
        return any(end.headers.get(STATE_HEADER) == states.REVOKED for end in ends)

    async def _bind_by(self, ids: Sequence[str]) -> None:
        """Let nodes find the run by these IDs. They find it by its own anyway."""
        run = self._history_queue
        exchange = names.revoking_exchange_name(self._workflow.name)
        for id_ in dict.fromkeys(filter(is_valid_id, ids)):
            if names.history_queue_name(self._workflow.name, id_) != run:
                bind = spec.QueueBind(queue=run, exchange=exchange, routing_key=id_)
                await self._lock.start_request(bind, spec.QueueBindOk)()

    @property
    def _ends_without_place(self) -> bool:
        """Whether the run is cancelled, and has nothing to undo or no time for that."""
        history = self._history
        return history.forced_cancel is not None or bool(history.cancels and not history.steps)

    async def _wait_for_place(self, wakeups: list[DeliveredRecord]) -> list[DeliveredRecord]:
        """Handle the wake-ups of a run that must execute no step."""
        if any(isinstance(one, Query) and one.name for one, _ in self.reader.queries):
            await self._replay_new_records()
        if self._ends_without_place:
            return await self._finish_run(Error(Cancelled(CANCELLED_MESSAGE)))
        await self._answer_queries()
        return wakeups

    async def _resume(self) -> None:
        await self._remove_from_lists(run_states.PAUSED, run_states.FAILURE, run_states.CANCELLED)
        await self._writer.write(Resumed())
        await self._tell_followers()

    async def _join_unscoped_run(self) -> bool:
        """Pass a tenant's start on to its run with the same ID, if that was stored without a scope.

        The caller can't look for that run, because an outbox must work without the broker.
        """
        history = self._history
        name, stored_id = names.split_history_queue_name(self._history_queue)
        run_id = tenants.unscoped_id(history.tenant, stored_id)
        if run_id == stored_id or history.steps or history.restart_count:
            return False
        address = RunAddress(self._workflow.app, name, run_id, history.tenant)
        if (holder := await self._writer.run_operation(address.find_holder)) is None:
            return False
        for request in history.pending_requests.values():
            watch = Watch(request.id, reply_to=request.reply_to)
            await self._writer.send(messages.history_and_wakeup_message(watch, holder))
        await self._lock.delete_run()
        return True

    def _is_still_stuck(self) -> bool:
        """Return whether a node has paused the run, and callers have only looked at it since."""
        pause = self._history.pause_record
        events = self._history.events
        if pause is None or not pause.is_stuck:
            return False
        is_unchanged = bool(self._history.steps) and events[-1].position <= pause.position
        # A start comes again while the run keeps its `ordered_by` key.
        looks = Query | Watch | Start
        return is_unchanged and all(isinstance(one, looks) for one, _ in self._wakeups)

    def _has_first_wakeup(self) -> bool:
        """Return whether this worker has the wake-up that the start of the run came with."""
        start = self._history.start
        return any(
            start and one.id == start.id and not one.has_begun
            for one in self._wakeups_of_kind(Start)
        )

    def _is_woken_early(self) -> bool:
        """Return whether only callers or the watchdog have woken the run."""
        return all(isinstance(one, Signal | Watch | Query | Timer) for one, _ in self._wakeups)

    @property
    def _timeout_in_s(self) -> float:
        """The time until the run's time-out. It doesn't apply once an operator has stepped in."""
        history = self._history
        assert history.start is not None
        if not history.start.deadline_ms or not history.has_timeout:
            return math.inf
        if history.has_record(records.TIMEOUT_ID):
            return math.inf
        return (history.start.deadline_ms - messages.now_ms()) / 1000

    async def _time_out_if_due(self) -> bool:
        """Cancel the run if its time is up. Return whether that record is still to be read."""
        if self._timeout_in_s > 0:
            return False
        if not self._is_timeout_sent:
            self._is_timeout_sent = True
            cancel = Cancel(records.TIMEOUT_ID, is_forced=True, is_timeout=True)
            await self._writer.send(messages.history_message(cancel, self._history_queue))
        return True

    def _forced_end_in_s(self) -> float:
        """Return the time that remains for the clean-up after a forced cancel."""
        forced = self._history.forced_cancel
        if forced is None:
            return math.inf
        if any(step.kind == "restart" for step in self._replay.scheduler.open_steps.values()):
            return 0  # the restarted function would know nothing of the cancel
        if self._forced_end_ms is None:
            later = (one for one in self._history.events if one.position > forced.position)
            began_ms = next((one.at_ms for one in later if one.epoch), messages.now_ms())
            self._forced_end_ms = began_ms + FORCED_CLEANUP_MS
        return (self._forced_end_ms - messages.now_ms()) / 1000

    def _is_crashing_workers(self) -> bool:
        """Return whether the run seems to crash its workers, and no retry is due yet."""
        pauses = self._history.recent_pauses
        if not pauses or pauses[-1].error_name != WorkerLostError.__name__:
            return self.reader.recent_crash_count >= WORKER_CRASHES_MAX
        is_tried = any(isinstance(one, Resume | Recheck) for one, _ in self._wakeups)
        return self.reader.recent_crash_count > 0 or (
            self._history.pause_record is not None and not is_tried
        )

    async def _replay_new_records(self) -> None:
        """Feed the new history records to the workflow's code. Any error pauses the run."""
        try:
            if not self._replay.scheduler.has_started:
                _, run_id = names.split_history_queue_name(self._history_queue)
                conf = self._workflow.app.conf
                self._replay.log = CodeLog(self._replay, self._history_queue, conf)
                self._workflow.begin(self._replay, run_id)
            while not self._replay.catch_up(RECORDS_PER_CHECKPOINT):
                await trio.lowlevel.checkpoint()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - shown as the reason
            self._pause_error = error

    def _wakeups_of_kind[R: Record](self, record_type: type[R]) -> list[R]:
        return [record for record, _ in self._wakeups if isinstance(record, record_type)]

    # Executing the steps of an active run

    async def _execute_steps(self) -> list[DeliveredRecord] | None:
        """Execute steps until the run is idle, and return the wake-ups that were handled.

        Return None if the run has ended or must be paused.
        """
        reader = self.reader
        self.steps = steps = StepExecutor(
            self._replay,
            reader,
            self._writer,
            self._worker.in_thread,
            write_result=self._write_result,
            on_retry=self._note_retry,
            report_failure=self._worker.report_failure,
        )
        try:
            await obsolete_output.retract_lost_attempts(
                self._writer, self._replay, follows_crash=reader.follows_crash
            )
            handled_wakeups = await self._step_loop(steps)
        except ClientError as error:
            reader.error = error
            handled_wakeups = []
        is_ending = handled_wakeups is None and self._pause_error is None
        while True:
            if is_ending and not reader.must_release_run:
                steps.close_last_steps()
            if reader.must_release_run:
                steps.withdraw_waiting_functions()
            if not steps.running_action_count:  # their results still count
                steps.release()
                self.steps = None
                return handled_wakeups
            while steps.running_function_count and reader.unread_messages:
                reader.read_next()  # a forced cancel must end a function that hangs
            is_forced = self._history.forced_cancel is not None
            if is_forced and (handled_wakeups is None or not steps.is_cleaning_up):
                steps.abandon_functions()
            if handled_wakeups is not None and self._lock.is_lost:
                # The run must not wait for a former owner's functions, which may hang.
                await self._worker.postpone_wakeups(self._wakeups)
            # Functions may take long. Without them, the answers wait for the run's end.
            if not reader.must_release_run and (steps.running_function_count or not is_ending):
                with suppress(ClientError):  # then the next activation answers
                    await self._answer_queries()
            await reader.wait()

    async def _step_loop(self, steps: StepExecutor) -> list[DeliveredRecord] | None:
        reader = self.reader
        replay = self._replay
        started_s = last_active_s = trio.current_time()
        is_large = False
        while not reader.must_release_run:
            if self._pause_error is not None:
                return None
            if self._worker.stop.is_set():
                steps.withdraw_waiting_functions()
            await self._store_replay_records()
            if replay.unsent_progress:
                await self._send_progress()
            if replay.unsent_entries and reader.expected_record is None:
                await self._send_entries()
            forced_end_s = self._forced_end_in_s()
            is_over = replay.scheduler.result is not None and not replay.waits_for_version_record
            if is_over or forced_end_s <= 0:
                return None
            await self._answer_queries()
            await self._ack_spare_wakeups()
            must_read_first = await self._time_out_if_due() or replay.waits_for_version_record
            now_s = trio.current_time()
            is_slice_over = now_s > started_s + TIME_SLICE_S and not steps.running_function_count
            must_yield = is_slice_over and not is_large and self._worker.has_waiting_runs()
            if reader.must_release_run or must_yield:
                break
            if replay.waits_for_version_record and now_s >= last_active_s + OWN_RECORD_TIMEOUT_S:
                break  # nothing confirms the record, so it may be lost
            wait_s = OWN_RECORD_TIMEOUT_S
            if not must_read_first:
                steps.start_next_actions()
                due_ms = steps.next_timer_ms
                step_s = math.inf if due_ms is None else (due_ms - messages.now_ms()) / 1000
                wait_s = max(min(step_s, self._timeout_in_s, forced_end_s), WAIT_MIN_S)
                if not reader.unread_messages and (refusal := steps.blocking_refusal):
                    reader.error = refusal  # other runs get its place until it tries again
                    break
            is_large = self._stays_as_large_run(steps)
            may_rest = not must_read_first and forced_end_s == math.inf
            if may_rest and steps.is_idle and not reader.unread_messages:
                linger_s = self._large_linger_s() if is_large else IDLE_LINGER_S
                linger_remaining_s = last_active_s + linger_s - now_s
                if linger_remaining_s <= 0 or not self._expects_record_soon(
                    has_timer=wait_s <= linger_remaining_s, is_large=is_large
                ):
                    return list(self._wakeups)
                parent_s = self._parent_linger_remaining_s(steps) if is_large else math.inf
                wait_s = min(wait_s, linger_remaining_s, max(parent_s, WAIT_MIN_S))
            self._is_waiting_for_only_step = not must_read_first and steps.has_only_one_step
            wakeup_count = len(self._wakeups)
            await reader.wait(wait_s)
            if is_large and len(self._wakeups) > max(wakeup_count, LARGE_RUN_WAKEUPS_MAX):
                last_active_s = trio.current_time()  # their records are probably on their way
            self._is_waiting_for_only_step = False
            if self._end_with_step is not None:
                return None
            if reader.unread_messages or reader.is_behind:
                if not await self._apply_new_records():
                    break
                last_active_s = trio.current_time()
        return []

    async def _write_result(self, result: StepDone) -> None:
        """Write a function's result. If the run ends with it, write the end in the same append."""
        if not self._may_apply_early(result):
            await self._writer.write(result)
            return
        self._writer.stamp(result)
        self.reader.expect(result)
        await self._replay_new_records()
        end = self._end_with_step = self._plain_end()
        self._is_end_reported = end is None
        try:
            written = [result] if end is None else [result, end]
            await self._writer.write(*written)
        except ClientError as error:
            self.reader.error = error
            raise

    def _may_apply_early(self, result: StepDone) -> bool:
        """Return whether the code should get a result before it is stored, to see if the run ends.

        If another record is stored first, this costs a replay. So runs with signals don't try it.
        Nor do workflows that send outside a step, because that replay would send again.
        """
        reader = self.reader
        return (
            self._is_waiting_for_only_step
            and not self._workflow.has_sent_directly
            and len(result.body) <= SMALL_RESULT_BYTES_MAX
            and not (reader.unread_messages or reader.is_behind or reader.must_release_run)
            and not (reader.has_signals or self._history.forced_cancel or self.replays_every_step)
        )

    def _plain_end(self) -> Ended | None:
        """Return the record of a successful end that needs no other record and misses no signal."""
        replay = self._replay
        result = self._replay.scheduler.result
        has_records = (
            replay.unstored_versions
            or replay.direct_sends.unstored
            or replay.warnings
            or replay.unsent_entries
            or self._pause_error
        )
        is_plain = isinstance(result, Value) and not (
            has_records or replay.scheduler.has_had_handlers
        )
        if is_plain and not obsolete_output.unfinished_keys(self._history):
            assert isinstance(result, Value)
            with suppress(*UNSTORABLE_ERRORS):
                end = self._end_record(TaskMeta("", states.SUCCESS, result.value))
                return end if len(end.body) <= SMALL_RESULT_BYTES_MAX else None
        return None

    async def _store_direct_sends(self) -> None:
        sends = self._replay.direct_sends
        self._workflow.has_sent_directly = True
        unstored = sends.unstored
        sends.unstored = []
        await self._writer.write(*unstored)

    async def _send_progress(self) -> None:
        unsent = self._replay.unsent_progress
        infos = list(unsent)
        unsent.clear()
        await self._tell_followers(progress.PROGRESS, infos)

    async def _send_entries(self) -> None:
        replay = self._replay
        unsent = replay.unsent_entries
        replay.unsent_entries = []
        await self._send_lines(unsent)
        if values := [entry for kind, entry in unsent if kind == OUTPUT]:
            await self._writer.record.add_output(self._history, replay.sent_output_count, values)
            replay.sent_output_count += len(values)

    async def _send_lines(self, unsent: list[tuple[str, Entry]]) -> None:
        lines = [entry for kind, entry in unsent if kind != OUTPUT]
        if lines and self._writer.keeps_records:
            await self._writer.record.add_lines(lines)

    async def _close_log(self, *, has_failed: bool) -> None:
        """Add the last lines of the workflow's code to the unsent entries, if they are wanted."""
        if (code_log := self._replay.log) is not None:
            await code_log.wait_for_lines(has_failed=has_failed)
            code_log.close(has_failed=has_failed)

    async def _tell_followers(
        self, state: str = progress.CHANGED, infos: Sequence[object] = (None,)
    ) -> None:
        """Publish reports. A run doesn't depend on them, so a failure is only logged."""
        if self._history.start is None:
            return
        key = names.progress_key(self._history.start.id)
        try:
            reports = [
                report
                for info in infos
                for report in progress.reports(self._workflow.app, key, state, info)
            ]
            if reports:
                self._has_told_followers = True
                await publish_confirmed(self._worker.transport, *reports)
        except (ClientError, TypeError, ValueError, RecursionError) as error:
            log.warning(
                "could not report the progress of the workflow run %s: %s",
                self._history_queue,
                error,
            )

    async def _store_refusals(self) -> None:
        """Record the signals that were set aside, after their senders have got the reasons."""
        refusals = self._replay.unstored_refusals
        self._replay.unstored_refusals = []
        reasons = []
        for signal, report, error in refusals:
            is_hidden = self._workflow.app.conf.task_hide_arguments
            reason = "(...)" if is_hidden else report.body.decode()
            reasons.append((signal, reason))
            log.warning(
                "the workflow run %s has ignored the signal %s. Reason: %s",
                self._history_queue,
                report.signal_name,
                reason,
            )
            requests = self._history.pending_requests
            if report.is_answered and report.signal_key in requests:
                await self._writer.reply(requests.pop(report.signal_key), error)
        await kept_signals.keep_set_aside(self._writer, reasons)
        await self._writer.write(*(report for _, report, _ in refusals))
        for _, report, _ in refusals:  # a restart may follow before they are read
            self._history.add(report)

    async def _append_due_repeats(self) -> None:
        if repeats := self._history.take_due_repeats():
            await kept_signals.append_repeats(self._writer, repeats)

    async def _store_replay_records(self) -> None:
        """Write the records that the replay has produced."""
        replay = self._replay
        while replay.unstored_versions:
            await self._writer.write(replay.unstored_versions.pop(0))
        if replay.direct_sends.unstored:
            await self._store_direct_sends()
        if replay.unstored_refusals:
            await self._store_refusals()
        await self._append_due_repeats()
        while replay.warnings:
            warning = replay.warnings.pop(0)
            if warning.subject not in self._history.warnings:
                text = warning.body.decode()
                log.warning("in the workflow run %s, %s", self._history_queue, text)
                await self._writer.write(warning)

    async def _apply_new_records(self) -> bool:
        """Apply the history records that have arrived. Return False if a new replay is needed."""
        reader = self.reader
        has_progressed = False
        while not reader.must_release_run and (reader.unread_messages or reader.is_behind):
            if reader.unread_messages:
                has_progressed |= type(reader.read_next()) in _PROGRESS_RECORDS
            else:
                with trio.move_on_after(OWN_RECORD_TIMEOUT_S) as silence:
                    await reader.wait()
                if silence.cancelled_caught and self._lock.is_held and not reader.unread_messages:
                    return False  # the records may have been purged
        if reader.must_release_run:
            return False
        if self._history.epoch != self._writer.epoch or self._history.end_record is not None:
            return False
        await self._replay_new_records()
        return not (has_progressed and self.replays_every_step)

    @property
    def _has_large_history(self) -> bool:
        return self.reader.size_bytes > IDLE_LINGER_S * BYTES_PER_LINGER_S

    def _stays_as_large_run(self, steps: StepExecutor) -> bool:
        """Return whether the run gets one of the places that it need not give up for a backlog."""
        reader = self.reader
        large_runs = self._worker.large_runs
        if not self._has_large_history:
            return False
        needs_release = (
            reader.follows_crash  # or a run that only waits could be paused for further crashes
            or self._history.pause_record is not None  # only a new activation resumes it
            or self._parent_linger_remaining_s(steps) <= 0
            or self._worker.holds_up_others(self._wakeups)
            or (
                not self._workflow.is_ordered_until_end  # the next run of its key is waiting
                and any(wakeup.holds_ordered_key for wakeup in self._wakeups)
            )
        )
        if needs_release:
            large_runs.discard(reader)
        return not needs_release and large_runs.admit(reader)

    def _parent_linger_remaining_s(self, steps: StepExecutor) -> float:
        if not steps.has_awaited_child:
            return math.inf
        return PARENT_LINGER_MAX_S - (messages.now_ms() - self.reader.child_record_ms) / 1000

    def _large_linger_s(self) -> float:
        if len(self._wakeups) > LARGE_RUN_WAKEUPS_MAX:
            return IDLE_LINGER_S  # they use up the prefetch count
        return self.reader.size_bytes / BYTES_PER_LINGER_S

    def _expects_record_soon(self, *, has_timer: bool, is_large: bool) -> bool:
        """Return whether an idle run should stay in memory for a moment."""
        if not is_large and self._worker.has_waiting_runs():
            return False
        # Nodes check released runs best for lost work, so frequent queries must not hold a run.
        is_polled = self._was_queried or any(isinstance(one, Query) for one, _ in self._wakeups)
        steps = () if is_polled and not is_large else self._replay.scheduler.open_steps.values()
        return (
            has_timer
            or (is_large and (self.reader.has_signals or is_polled))
            or any(step.kind in {"task", "workflow"} for step in steps)
            # Another worker may have answered a query. If not, its wake-up comes again.
            or any(
                one.id and not isinstance(one, Query) and not self._history.has_arrived(one)
                for one, _ in self._wakeups
            )
        )

    async def _ack_spare_wakeups(self) -> None:
        """Acknowledge all but one of the run's wake-ups, to free up the prefetch count.

        The kept wake-up must not be a redelivered one, because an earlier worker's acknowledgement
        may still remove it.
        """
        if len(self._wakeups) < 2:
            return
        held = (one for one in self._wakeups if not one.message.is_stale)
        kept = next((one for one in held if not one.message.redelivered), None)
        spare = [
            one
            for one in self._wakeups
            if one is not kept
            and not one.holds_ordered_key  # its acknowledgement lets the next run start
            and (isinstance(one.record, Timer) or self._history.has_arrived(one.record))
        ]
        if kept is None:
            limit = LARGE_RUN_WAKEUPS_MAX if self._has_large_history else REDELIVERED_WAKEUPS_MAX
            if len(spare) <= limit:
                return
            await self._writer.wake_at(Timer(), messages.now_ms())
            del spare[0]  # `run` needs a wake-up to see that the run is idle
        for wakeup in spare:
            if kept is None or not kept.message.is_stale:
                self._wakeups.remove(wakeup)
                await self.ack_wakeup(wakeup)

    async def _refuse_other_starts(self) -> None:
        await refuse_other_starts(self._workflow, self.reader, self._writer)

    async def _answer_queries(self) -> None:
        await self._refuse_other_starts()
        while self.reader.queries:
            query = self.reader.queries.pop(0)
            self._was_queried = True
            assert isinstance(query.record, Query)
            await self._answer_query(query.record)
            await query.ack()

    async def _answer_query(self, query: Query) -> None:
        handlers = self._replay.query_handlers
        end = self._history.end_record
        if not query.name:
            is_paused = self._pause_error is not None or self._is_still_stuck()
            is_paused |= self._history.awaits_lost_task
            state = run_states.PAUSED if is_paused else run_states.RUNNING
            if self._history.awaits_place:
                state = run_states.WAITING
            await self._writer.reply(query, state if end is None else end.state)
        elif self._pause_error is not None:
            await self._writer.refuse(query, f"can't be replayed: {self._pause_error}")
        elif query.name not in handlers:
            known = ", ".join(sorted(handlers)) or "none"
            await self._writer.refuse(query, f"has no query {query.name!r} (it has: {known})")
        else:
            try:
                value = self._replay.answer_query(query)
            except Exception as error:  # noqa: BLE001 - raised by the user's query function
                value = error
            await self._writer.reply(query, value)

    # Pausing and finishing a run

    async def _remove_from_lists(self, *old_states: str) -> None:
        """Remove the bindings through which the run is listed in these states."""
        for state in old_states:
            exchange = names.listing_exchange_name(self._workflow.name, state)
            unbind = spec.QueueUnbind(queue=self._history_queue, exchange=exchange)
            await self._lock.start_request(unbind, spec.QueueUnbindOk)()

    def _start_listing(self, state: str) -> Callable[[], Awaitable[object]]:
        """Bind the run to the list of `state`. Return a function that waits for the broker."""
        exchange = names.listing_exchange_name(self._workflow.name, state)
        bind = spec.QueueBind(queue=self._history_queue, exchange=exchange)
        return self._lock.start_request(bind, spec.QueueBindOk)

    async def _pause(self, error: BaseException) -> list[DeliveredRecord]:
        """Pause the run, record why, and schedule a retry in case the code gets fixed."""
        handled_wakeups = list(self._wakeups)
        pause = self._history.pause_record
        self._pause_error = error
        # Record a pause only if its error type is new. Workers with different code give different
        # reasons, which would fill the history.
        is_new = pause is None or pause.error_name != type(error).__name__
        rechecks = self._wakeups_of_kind(Recheck)
        if is_new or rechecks:
            count = 1 + max((recheck.earlier_checks for recheck in rechecks), default=-1)
            due_ms = messages.now_ms() + int(1000 * self._recheck_delay_s(error, count))
            await self._writer.wake_at(Recheck(earlier_checks=count), due_ms)
        if is_new or self._wakeups_of_kind(Resume):
            reason = pause_reason(error)
            log.error("the workflow run %s is paused. Reason: %s", self._history_queue, reason)
            body = reason.encode(errors="replace")
            await self._close_log(has_failed=True)
            await self._send_lines(self._replay.unsent_entries)
            await self._writer.write(Paused(error_name=type(error).__name__, body=body))
        if self._history.retry_count or self._history.reopen_count:  # it may be listed as ended
            await self._remove_from_lists(run_states.FAILURE, run_states.CANCELLED)
        wait_until_listed = self._start_listing(run_states.PAUSED)
        await wait_until_listed()
        if is_new:
            await self._tell_followers()
        await self._answer_queries()
        return handled_wakeups

    def _recheck_delay_s(self, error: BaseException, count: int) -> float:
        if not isinstance(error, WorkerLostError):
            return doubled(1, RECHECK_DELAY_MAX_S, count)
        # All runs in a worker die together with the run that crashed it, so retry each run at a
        # different time.
        spread = 1 + zlib.crc32(self._history_queue.encode()) / 2**32  # from 1 to 2
        doublings = min(count + len(self._history.recent_pauses), CRASH_BACKOFF_DOUBLINGS_MAX)
        return doubled(RECHECK_DELAY_MAX_S, float("inf"), doublings) * spread

    async def _handle_missing_start(self) -> list[DeliveredRecord]:
        """Handle a history that has no start record, which may still be on its way.

        If the run is cancelled before it starts, delete its history.
        """
        for watch in self._wakeups_of_kind(Watch):
            await self._writer.reply(watch, UnknownRun.without_history(self._history_queue))
        if self._history.is_start_missing:
            lost = "the start of the history was deleted, for example by a purge or by a policy"
            return await self._pause(Mismatch(lost))
        handled_wakeups = list(self._wakeups)
        if self._wakeups_of_kind(Cancel) and not self._wakeups_of_kind(Start):
            await self._lock.delete_run()
        return handled_wakeups

    async def _finish_run(
        self, result: Outcome[Any], *, was_withdrawn: bool = False
    ) -> list[DeliveredRecord]:
        """Write the run's result to the history, and send it to the waiting callers."""
        handled_wakeups = list(self._wakeups)
        self._is_end_reported = False
        if self._end_with_step is not None and self.reader.error is not None:
            raise self.reader.error  # the end may not be stored
        history = self._history
        forced = self._history.forced_cancel
        if history.pause_record is not None:
            await self._remove_from_lists(run_states.PAUSED)
        if self._replay.unsent_progress:
            await self._send_progress()
        await self._close_log(has_failed=isinstance(result, Error))
        if self._replay.unsent_entries:
            await self._send_entries()
        if isinstance(result, Value) and self._end_with_step is None:
            await obsolete_output.close_unfinished(self._writer, history)
        if forced is not None:
            await self._stop_abandoned_work(forced)
        await kept_signals.keep_unread(self._writer, self._replay.unread_signals())
        is_cancelled = isinstance(result, Error) and isinstance(result.error, Cancelled)
        if is_cancelled and forced is not None and forced.is_timeout:
            result = Error(TimedOut("the run has reached its time-out"))
            is_cancelled = False
        if isinstance(result, Error):
            meta = to_task_meta(result.error)
        else:
            meta = TaskMeta("", states.SUCCESS, result.unwrap())
        is_cancelled = is_cancelled and (was_withdrawn or bool(history.cancels))
        try:
            await self._write_end(meta, is_cancelled=is_cancelled)
        except UNSTORABLE_ERRORS as error:
            assert history.start is not None
            reply_to = history.start.reply_to if meta.status == states.SUCCESS else None
            unstorable = unstorable_result_error(error, reply_to)
            if not isinstance(result, Error):
                result = Error(unstorable)
            meta = to_task_meta(unstorable)
            await self._write_end(meta)
        if isinstance(result, Error) and not is_cancelled:
            name, run_id = names.split_history_queue_name(self._history_queue)
            request = Request(name, run_id, args=(), kwargs={})
            await self._worker.report_failure(request, "a workflow run", result.error)
        await self._report_end(meta)
        await self._answer_queries()
        return handled_wakeups

    async def _stop_abandoned_work(self, forced: Cancel) -> None:
        """Stop the tasks and children that were open at a forced cancel, even without a replay."""
        history = self._history
        for step_id, first in history.steps.items():
            has_ended = step_id in history.results or step_id in history.closed_steps
            if first.position < forced.position and not has_ended:
                await self._writer.stop_work(
                    history,
                    first,
                    is_forced=True,
                    terminate=history.terminating_cancel is not None,
                )

    def _end_record(self, meta: TaskMeta, *, is_cancelled: bool = False) -> Ended:
        end = Ended(
            status=meta.status,
            is_cancelled=is_cancelled,
            reopen_count=self._history.reopen_count,
            expiry_rule=self._expiry_rule,
        )
        if self.reader.has_signals:
            signals = (one for one in reversed(self._history.events) if type(one) is Signal)
            end.signals_below = next((one.position + 1 for one in signals), 0)
        if (keep_s := self._workflow.keep_s) < math.inf:
            end.expiry_ms = messages.now_ms() + int(keep_s * 1000)
        serializer = self._workflow.app.conf.result_serializer
        return messages.set_record_value(end, meta.to_wire(), serializer)

    async def _write_end(self, meta: TaskMeta, *, is_cancelled: bool = False) -> None:
        end = self._end_with_step
        if end is None:
            end = self._end_record(meta, is_cancelled=is_cancelled)
            await self._writer.write(end)
        self._history.add(end)

    async def _report_end(self, meta: TaskMeta) -> None:
        history = self._history
        start = self._history.start
        end = self._history.end_record
        assert start is not None
        own = await self._result_of_start(start, meta)
        first = self._wakeups[0]
        is_small = end and len(end.body) <= SMALL_RESULT_BYTES_MAX
        if first.record.id == start.id and is_small and self._worker.has_lone_run():
            self._writer.reply_directly(first, own)
            self._worker.leave_batch(self._history_queue)  # the caller may start its next run now
        wait_until_listed = self._start_listing(history.state)  # shares a sync with the result
        expires = self._workflow.keep_s < math.inf
        keep_ms = int(self._workflow.keep_s * 1000) if expires else 0
        expiry = retention.create_expiry(history, self._expiry_rule, messages.now_ms() + keep_ms)
        await self._refuse_other_starts()
        requests = list(history.pending_requests.values())
        # The expiry must not delete a history whose result was lost, unless that expires, too.
        if requests == [start] and start.reply_to == RESULT_STREAM and self._outlives_results():
            wakeup = messages.wakeup_message(expiry, self._history_queue, keep_ms)
            await self._writer.reply(start, own, wakeup)
        else:
            for request in requests:
                await self._reply_with_result(request, meta)
            if expires:
                await self._writer.wake_at(expiry, expiry.due_ms)
        self._worker.leave_batch(self._history_queue)
        await wait_until_listed()
        if messages.now_ms() - start.at_ms >= SHORT_RUN_MS:
            await self._tell_followers()
        if self._may_leave_progress():
            await publish_confirmed(self._worker.transport, self._writer.leftover_message())
        self._is_end_reported = True

    async def _result_of_start(self, start: Start, meta: TaskMeta) -> TaskMeta:
        """Return REVOKED if a revocation has cancelled the run. A node may store that later."""
        if self._history.state == run_states.CANCELLED and start.reply_to == RESULT_STREAM:
            marks = json.loads(start.revocable_by or "{}")
            if await self._worker.is_revoked(Request(self._workflow.name, start.id, headers=marks)):
                return TaskMeta("", states.REVOKED, exception_to_dict(TaskRevokedError("revoked")))
        return meta

    def _may_leave_progress(self) -> bool:
        """Return whether the result stream may keep reports for longer than the run exists."""
        steps = self._history.steps.values()
        return self._workflow.keep_s < (self._workflow.app.conf.result_expires or math.inf) and (
            self._has_told_followers or any(step.step_kind != "function" for step in steps)
        )

    def _outlives_results(self) -> bool:
        """Return whether both expire, and the run no sooner than its stored result."""
        result_expires_s = self._workflow.app.conf.result_expires or 0
        return 0 < result_expires_s <= self._workflow.keep_s < math.inf

    @property
    def _expiry_rule(self) -> str:
        return retention.UNLESS_FAILED if self._workflow._keeps_failed_runs else retention.ALWAYS

    async def _reply_with_result(self, request: Record, meta: TaskMeta) -> None:
        if isinstance(request, Signal):
            await self._writer.refuse(request, "has ended without answering this update")
        elif isinstance(request, Start):
            await self._writer.reply(request, await self._result_of_start(request, meta))
        else:
            await self._writer.reply(request, meta)

    async def _handle_finished_run(self, end: Ended) -> list[DeliveredRecord]:
        """Answer late requests, and delete the history when it has expired."""
        handled_wakeups = list(self._wakeups)
        history = self._history
        await self._refuse_other_starts()
        expiries = self._wakeups_of_kind(Expiry)
        try:
            meta = TaskMeta.from_wire(self._replay.decode_body(end))
        except Exception as error:  # noqa: BLE001 - the app may accept other content by now
            meta = to_task_meta(error)
        # Report the end again if a worker may have died before reporting it. A run's first
        # worker may have left only the wake-up of the start behind.
        if self.reader.follows_crash or self._has_first_wakeup():
            self._is_end_reported = False
            await self._report_end(meta)
        else:
            for record, _ in handled_wakeups:
                if record.id in history.pending_requests:
                    await self._reply_with_result(record, meta)
        await kept_signals.keep_unread(self._writer, history.late_signals())
        await self._append_due_repeats()
        if any(isinstance(one, Query) and one.name for one, _ in self.reader.queries):
            await self._replay_new_records()
        await self._answer_queries()
        rules = {
            expiry.rule or self._expiry_rule for expiry in filter(history.is_about_end, expiries)
        }
        if (keep_s := self._workflow.keep_s) == math.inf:
            return handled_wakeups
        if rules:
            await self._expire(rules)
        elif self._wakeups_of_kind(RenewExpiry):
            due_ms = end.at_ms + int(keep_s * 1000)
            renewed = retention.create_expiry(history, self._expiry_rule, due_ms)
            await self._writer.wake_at(renewed, due_ms)
        return handled_wakeups

    async def _expire(self, rules: set[str]) -> None:
        """Delete the run. If it has failed, only free its ID for now."""
        second = retention.second_expiry(self._history)
        may_keep = rules == {retention.UNLESS_FAILED} and second.due_ms > messages.now_ms()
        if may_keep and await self._has_failed():
            await self._writer.wake_at(second, second.due_ms)
            await self._writer.write(retention.end_notice(IdFreed, self._history))
            return
        await self._lock.delete_run()
        if retention.AFTER_FAILURE in rules:
            log.warning(
                "the failed workflow run %s has expired, and was deleted", self._history_queue
            )

    async def _has_failed(self) -> bool:
        if parent := retention.cancelling_parent(self._history):
            return await self._worker.transport.run_operation(partial(has_failed, parent))
        return self._history.state == run_states.FAILURE
