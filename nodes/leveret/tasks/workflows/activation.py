"""Executes one workflow run in a worker's memory, from a wake-up until the run is idle.

A wake-up is a message that tells a worker to continue a run. The run's code advances only when the
worker reads a history record, even one that the worker wrote itself. So a worker that has lost its
lock on the run can finish a step, but can't begin the next one.

The worker keeps one wake-up unacknowledged until it releases the run. If the worker dies, the
broker gives this wake-up to another worker.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

import trio
from outcome import Error, Outcome

from leveret.amqp import spec
from leveret.client import ClientError
from leveret.task_protocol.histories import records
from leveret.task_protocol.histories.records import Record
from leveret.task_protocol.results import TaskMeta
from leveret.tasks import states
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.exceptions import WorkerLostError
from leveret.tasks.execution.runner import unstorable_result_error
from leveret.tasks.runtime.validation import convert_arguments

from . import messages
from .attempt import ThreadRunner
from .errors import CANCELLED_MESSAGE, Cancelled, Mismatch, TimedOut, UnknownRun, pause_reason
from .reader import RECORDS_PER_CHECKPOINT, DeliveredRecord, HistoryReader
from .replay import Replay
from .steps import StepExecutor
from .writer import UNSTORABLE_ERRORS, RunWriter, to_task_meta

if TYPE_CHECKING:
    from .workflow import Workflow

log = logging.getLogger("leveret.tasks.workflows")

IDLE_LINGER_S: Final = 1.0
"""How long an idle run stays in memory if its next record may come soon. This saves a replay."""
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
KEY_CHECK_DELAY_MIN_MS: Final = 500
KEY_CHECK_DELAY_MAX_MS: Final = 60_000
"""The bounds of the time after which a worker checks whether a run still needs its ordered key."""
_PROGRESS_RECORD_KINDS: Final = frozenset(
    {records.STEP_DONE, records.STEP_FAILED, records.SIGNAL, records.CANCEL}
)


@dataclass(frozen=True)
class WorkflowWorkerContext:
    """The services that a worker provides to the workflow runs that it executes."""

    transport: AsyncTransport
    in_thread: ThreadRunner
    stop: trio.Event
    """An event that is set when the worker stops. No new step begins after that."""
    has_waiting_runs: Callable[[], bool]
    """A function that returns whether other workflow runs may be waiting for this worker."""
    leave_batch: Callable[[str], None]
    """A function that stops the next batch of runs from waiting for the given run."""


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
        self.reader = HistoryReader(worker.stop)
        self._history = self.reader.history
        self._workflow = workflow
        self._history_queue = run
        self._wakeups = wakeups
        self._worker = worker
        self._writer = RunWriter(workflow.app, worker.transport, run, workflow.known_versions)
        self._replay = Replay(
            self._history, workflow.app.conf, is_strict=workflow.pauses_on_changed_arguments
        )
        self._is_timeout_sent = self._was_queried = False
        self._forced_end_ms: int | None = None
        self._pause_error: BaseException | None = None
        """The error that prevents the code from continuing the run."""
        self._is_end_reported = True
        """False while the run's end is being reported. If reporting fails, the marker records must
        stay in the history, so that the next worker reports the end again."""

    async def run(self) -> list[DeliveredRecord]:
        """Continue the run, and return the wake-up messages that were fully handled.

        Any other wake-ups need a new activation.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
            ClientError: a request to the broker failed.
        """
        reader, handled_wakeups = self.reader, None
        async with reader.lock_run(self._worker.transport.connection, self._history_queue):
            try:
                is_loaded = await reader.load(self._writer, self._wakeups)
                handled_wakeups = await self._continue_run() if is_loaded else []
            except ClientError as error:
                reader.error = error
            finally:
                self._replay.scheduler.close()
            if self._is_end_reported and reader.is_loaded and await self._record_release():
                await reader.remove_markers()
        if not handled_wakeups and reader.error is not None:
            raise reader.error
        return handled_wakeups or []

    @property
    def key_check_delay_ms(self) -> int | None:
        """For how long the run keeps its `ordered_by` key, or None if the next run may start."""
        history, now_ms = self._history, messages.now_ms()
        if history.latest_start is None or history.end_record is not None:
            return None
        open_steps = self._replay.scheduler.open_steps.values()
        is_retrying = self._pause_error is None and any(one.retry_at_ms for one in open_steps)
        if not is_retrying and not self._workflow.is_ordered_until_end:
            return None
        idle_ms = now_ms - (history.events or [history.latest_start])[-1].at_ms
        timers_ms = (one.due_ms - now_ms for one in history.events if one.due_ms > now_ms)
        return max(min(idle_ms // 2, KEY_CHECK_DELAY_MAX_MS, *timers_ms), KEY_CHECK_DELAY_MIN_MS)

    async def _record_release(self) -> bool:
        """Record where functions may have begun unrecorded. Return False if only markers show it.

        `flow.version` needs to know, because old code may have passed its line there.
        """
        reader, history = self.reader, self._history
        if history.start is None or history.end_record or history.epoch != self._writer.epoch:
            return True
        begun = history.last_begun_position()
        if reader.has_unrecorded_work:
            begun = self._replay.scheduler.record_number
        if begun == history.released_position or reader.has_lost_lock:
            return not reader.has_lost_lock
        with trio.move_on_after(OWN_RECORD_TIMEOUT_S), suppress(ClientError):
            await self._writer.write(Record(records.RELEASED, after=int(begun) + 1))
            return True
        return False

    async def _continue_run(self) -> list[DeliveredRecord]:
        history = self._history
        self._writer.epoch = history.epoch
        if history.start is None:
            return await self._handle_missing_start()
        if history.end_record is not None:
            return await self._handle_finished_run(history.end_record)
        if history.awaits_turn and self._is_woken_early():
            return list(self._wakeups)  # the start's own wake-up follows, and finds their records
        if await self._time_out_if_due():
            return []  # the next activation reads the record
        if history.start.due_ms and self._has_first_wakeup():
            await self._writer.wake_at(Record(records.TIMER), history.start.due_ms)
        if self._is_crashing_workers():
            self._pause_error = WorkerLostError(
                f"{WORKER_CRASHES_MAX} workers in a row died while they were executing this run"
            )
        else:
            await self._replay_new_records()
        if self._is_still_stuck():
            handled = list(self._wakeups)
            await self._answer_queries()
            return handled
        if history.may_be_listed and (self._pause_error is None or history.forced_cancel):
            await self._remove_from_lists(records.STATE_PAUSED, records.FAILURE, records.CANCELLED)
            await self._writer.write(Record(records.RESUMED))
        if self._pause_error is None:
            handled_wakeups = await self._execute_steps()
            if handled_wakeups is not None:
                return handled_wakeups
        if self._pause_error is not None and history.forced_cancel is None:
            return await self._pause(self._pause_error)
        outcome = None if self._pause_error else self._replay.scheduler.outcome
        return await self._finish_run(outcome or Error(Cancelled(CANCELLED_MESSAGE)))

    def _is_still_stuck(self) -> bool:
        """Return whether a node has paused the run, and callers have only looked at it since."""
        pause, events = self._history.pause_record, self._history.events
        if pause is None or pause.name != records.STUCK_PAUSE_NAME:
            return False
        is_unchanged = bool(self._history.steps) and events[-1].position <= pause.position
        # A start comes again while the run keeps its `ordered_by` key.
        looks = {records.QUERY, records.WATCH, records.START}
        return is_unchanged and all(wakeup.record.kind in looks for wakeup in self._wakeups)

    def _has_first_wakeup(self) -> bool:
        """Return whether this worker has the wake-up that the start of the run came with."""
        start = self._history.start
        return any(start and one.id == start.id and not one.after for one, _ in self._wakeups)

    def _is_woken_early(self) -> bool:
        """Return whether only callers or the watchdog have woken the run."""
        early_kinds = {records.SIGNAL, records.WATCH, records.QUERY, records.TIMER}
        return all(wakeup.record.kind in early_kinds for wakeup in self._wakeups)

    @property
    def _timeout_in_s(self) -> float:
        """The time until the run's time-out. It doesn't apply once an operator has stepped in."""
        history = self._history
        assert history.start is not None
        if not history.start.due_ms or not history.has_timeout:
            return math.inf
        if history.has_record(records.TIMEOUT):
            return math.inf
        return (history.start.due_ms - messages.now_ms()) / 1000

    async def _time_out_if_due(self) -> bool:
        """Cancel the run if its time is up. Return whether that record is still to be read."""
        if self._timeout_in_s > 0:
            return False
        if not self._is_timeout_sent:
            self._is_timeout_sent = True
            cancel = Record(records.CANCEL, records.TIMEOUT, name=records.FORCED_CANCEL)
            cancel.step = records.TIMEOUT
            await self._writer.send(
                messages.history_and_wakeup_message(cancel, self._history_queue)
            )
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
        if not pauses or pauses[-1].name != WorkerLostError.__name__:
            return self.reader.recent_crash_count >= WORKER_CRASHES_MAX
        is_tried = self._wakeups_of_kind(records.RESUME) or self._wakeups_of_kind(records.RECHECK)
        return self.reader.recent_crash_count > 0 or (
            self._history.pause_record is not None and not is_tried
        )

    async def _replay_new_records(self) -> None:
        """Feed the new history records to the workflow's code. Any error pauses the run."""
        try:
            if not self._replay.scheduler.has_started:
                self._workflow.begin(
                    self._replay, records.split_history_queue_name(self._history_queue)[1]
                )
            while not self._replay.catch_up(RECORDS_PER_CHECKPOINT):
                await trio.lowlevel.checkpoint()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - shown as the reason
            self._pause_error = error

    def _wakeups_of_kind(self, kind: str) -> list[Record]:
        return [wakeup.record for wakeup in self._wakeups if wakeup.record.kind == kind]

    # Executing the steps of an active run

    async def _execute_steps(self) -> list[DeliveredRecord] | None:
        """Execute steps until the run is idle, and return the wake-ups that were handled.

        Return None if the run has ended or must be paused.
        """
        reader = self.reader
        steps = StepExecutor(self._replay, reader, self._writer, self._worker.in_thread)
        try:
            handled_wakeups = await self._step_loop(steps)
        except ClientError as error:
            reader.error, handled_wakeups = error, []
        is_ending = handled_wakeups is None and self._pause_error is None
        while True:
            if is_ending and not reader.must_release_run:
                steps.close_last_steps()
            if not steps.running_action_count:  # their outcomes still count
                return handled_wakeups
            while steps.running_function_count and reader.unread_messages:
                reader.read_next()  # a forced cancel must end a function that hangs
            is_forced = self._history.forced_cancel is not None
            if is_forced and (handled_wakeups is None or not steps.is_cleaning_up):
                steps.abandon_functions()
            await reader.wait()

    async def _step_loop(self, steps: StepExecutor) -> list[DeliveredRecord] | None:
        reader, replay = self.reader, self._replay
        started_s = last_active_s = trio.current_time()
        while not reader.must_release_run:
            if self._pause_error is not None:
                return None
            await self._store_replay_records()
            forced_end_s = self._forced_end_in_s()
            is_over = replay.scheduler.outcome is not None and not replay.waits_for_version_record
            if is_over or forced_end_s <= 0:
                return None
            await self._answer_queries()
            await self._ack_spare_wakeups()
            must_read_first = await self._time_out_if_due() or replay.waits_for_version_record
            now_s = trio.current_time()
            is_slice_over = now_s > started_s + TIME_SLICE_S and not steps.running_function_count
            if reader.must_release_run or (is_slice_over and self._worker.has_waiting_runs()):
                break
            if replay.waits_for_version_record and now_s >= last_active_s + OWN_RECORD_TIMEOUT_S:
                break  # nothing confirms the record, so it may be lost
            wait_s = OWN_RECORD_TIMEOUT_S
            if not must_read_first:
                steps.start_next_actions()
                due_ms = steps.next_timer_ms
                step_s = math.inf if due_ms is None else (due_ms - messages.now_ms()) / 1000
                wait_s = max(min(step_s, self._timeout_in_s, forced_end_s), 0.001)
            may_rest = not must_read_first and forced_end_s == math.inf
            if may_rest and steps.is_idle and not reader.unread_messages:
                linger_remaining_s = last_active_s + IDLE_LINGER_S - now_s
                if linger_remaining_s <= 0 or not self._expects_record_soon(
                    has_timer=wait_s <= linger_remaining_s
                ):
                    return list(self._wakeups)
                wait_s = min(wait_s, linger_remaining_s)
            await reader.wait(wait_s)
            if reader.unread_messages and not reader.must_release_run:
                last_active_s = trio.current_time()
                if not await self._apply_new_records():
                    break
        return []

    async def _store_replay_records(self) -> None:
        """Write the version records and the new warnings that the replay has produced."""
        replay = self._replay
        while replay.unstored_versions and not self.reader.has_lost_lock:
            # If it came late, the next worker might have begun the steps of the old code.
            await self._writer.write_under_lock(
                replay.unstored_versions.pop(0),
                self.reader.channel,
                lambda: self.reader.has_lost_lock,
            )
        while replay.warnings:
            warning = replay.warnings.pop(0)
            if warning.place not in self._history.warnings:
                text = warning.body.decode()
                log.warning("in the workflow run %s, %s", self._history_queue, text)
                await self._writer.write(warning)

    async def _apply_new_records(self) -> bool:
        """Apply the history records that have arrived. Return False if a new replay is needed."""
        has_progressed = False
        while self.reader.unread_messages:
            has_progressed |= self.reader.read_next().record.kind in _PROGRESS_RECORD_KINDS
        if self._history.epoch != self._writer.epoch or self._history.end_record is not None:
            return False
        await self._replay_new_records()
        return not (has_progressed and self.replays_every_step)

    def _expects_record_soon(self, *, has_timer: bool) -> bool:
        """Return whether an idle run should stay in memory for a moment."""
        if self._worker.has_waiting_runs():
            return False
        # Nodes check only released runs for lost work, so frequent queries must not hold a run.
        is_polled = self._was_queried or any(one.kind == records.QUERY for one, _ in self._wakeups)
        steps = () if is_polled else self._replay.scheduler.open_steps.values()
        return (
            has_timer
            or any(step.kind in {"task", "workflow"} for step in steps)
            # Another worker may have answered a query. If not, its wake-up comes again.
            or any(
                one.id and one.kind != records.QUERY and not self._history.has_record(one.id)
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
        kept = next((one for one in self._wakeups if not one.message.redelivered), None)
        spare = [
            one
            for one in self._wakeups
            if one is not kept
            and not one.record.ordered_group  # its acknowledgement lets the next run start
            and (one.record.kind == records.TIMER or self._history.has_record(one.record.id))
        ]
        if kept is None:
            if len(spare) <= REDELIVERED_WAKEUPS_MAX:
                return
            await self._writer.wake_at(Record(records.TIMER), messages.now_ms())
            del spare[0]  # `run` needs a wake-up to see that the run is idle
        for wakeup in spare:
            if kept is None or not kept.message.is_stale:
                self._wakeups.remove(wakeup)
                await wakeup.ack()

    async def _answer_queries(self) -> None:
        while self.reader.queries:
            query, self._was_queried = self.reader.queries.pop(0), True
            await self._answer_query(query.record)
            await query.ack()

    async def _answer_query(self, query: Record) -> None:
        handlers, end = self._replay.query_handlers, self._history.end_record
        if not query.name:
            is_paused = self._pause_error is not None or self._is_still_stuck()
            state = records.STATE_PAUSED if is_paused else records.STATE_RUNNING
            await self._writer.reply(query, state if end is None else end.name)
        elif self._pause_error is not None:
            await self._writer.refuse(query, f"can't be replayed: {self._pause_error}")
        elif query.name not in handlers:
            names = ", ".join(sorted(handlers)) or "none"
            await self._writer.refuse(query, f"has no query {query.name!r} (it has: {names})")
        else:
            try:
                handler = handlers[query.name]
                args, _ = convert_arguments(handler, self._replay.decode_body(query), {})
                value = handler(*args)
            except Exception as error:  # noqa: BLE001 - raised by the user's query function
                value = error
            await self._writer.reply(query, value)

    # Pausing and finishing a run

    async def _remove_from_lists(self, *old_states: str) -> None:
        """Remove the bindings through which the run is listed in these states."""
        for state in old_states:
            exchange = records.listing_exchange_name(self._workflow.name, state)
            await self.reader.channel.unbind_queue(self._history_queue, exchange)

    def _start_listing(self, state: str) -> Callable[[], Awaitable[object]]:
        """Bind the run to the list of `state`. Return a function that waits for the broker."""
        channel, queue = self.reader.channel, self._history_queue
        exchange = records.listing_exchange_name(self._workflow.name, state)
        bind = channel._core.call(spec.QueueBind(queue=queue, exchange=exchange), spec.QueueBindOk)
        topology = channel._core.topology
        # Otherwise the client would bind the queue again after each reconnect.
        bind.on_done = lambda _: topology.forget_queue(queue)
        return partial(channel._run_call, lambda: bind)

    async def _pause(self, error: BaseException) -> list[DeliveredRecord]:
        """Pause the run, record why, and schedule a retry in case the code gets fixed."""
        handled_wakeups, pause, self._pause_error = (
            list(self._wakeups),
            self._history.pause_record,
            error,
        )
        # Record a pause only if its error type is new. Workers with different code give different
        # reasons, which would fill the history.
        is_new = pause is None or pause.name != type(error).__name__
        rechecks = self._wakeups_of_kind(records.RECHECK)
        if is_new or rechecks:
            count = 1 + max((recheck.after for recheck in rechecks), default=-1)
            due_ms = messages.now_ms() + int(1000 * self._recheck_delay_s(error, count))
            await self._writer.wake_at(Record(records.RECHECK, after=count), due_ms)
        if is_new or self._wakeups_of_kind(records.RESUME):
            reason = pause_reason(error)
            log.error("the workflow run %s is paused. Reason: %s", self._history_queue, reason)
            body = reason.encode(errors="replace")
            await self._writer.write(Record(records.PAUSED, name=type(error).__name__, body=body))
        if self._history.retry_count or self._history.reopen_count:  # it may be listed as ended
            await self._remove_from_lists(records.FAILURE, records.CANCELLED)
        await self._start_listing(records.STATE_PAUSED)()
        await self._answer_queries()
        return handled_wakeups

    def _recheck_delay_s(self, error: BaseException, count: int) -> float:
        if not isinstance(error, WorkerLostError):
            return float(min(2 ** min(count, 16), RECHECK_DELAY_MAX_S))
        # All runs in a worker die together with the run that crashed it, so retry each run at a
        # different time.
        spread = 1 + zlib.crc32(self._history_queue.encode()) / 2**32
        doublings = min(count + len(self._history.recent_pauses), CRASH_BACKOFF_DOUBLINGS_MAX)
        return float(RECHECK_DELAY_MAX_S * 2**doublings * spread)

    async def _handle_missing_start(self) -> list[DeliveredRecord]:
        """Handle a history that has no start record, which may still be on its way.

        If the run is cancelled before it starts, delete its history.
        """
        for watch in self._wakeups_of_kind(records.WATCH):
            await self._writer.reply(watch, UnknownRun.without_history(self._history_queue))
        if self._history.is_start_missing:
            lost = "the start of the history was deleted, for example by a purge or by a policy"
            return await self._pause(Mismatch(lost))
        handled_wakeups = list(self._wakeups)
        if self._wakeups_of_kind(records.CANCEL) and not self._wakeups_of_kind(records.START):
            await self.reader.channel.delete_queue(self._history_queue)
        return handled_wakeups

    async def _finish_run(self, outcome: Outcome[Any]) -> list[DeliveredRecord]:
        """Write the run's result to the history, and send it to the waiting callers."""
        handled_wakeups, self._is_end_reported = list(self._wakeups), False
        history, forced = self._history, self._history.forced_cancel
        if forced is not None:
            await self._stop_abandoned_work(forced)
        is_cancelled = isinstance(outcome, Error) and isinstance(outcome.error, Cancelled)
        if is_cancelled and forced is not None and forced.step == records.TIMEOUT:
            meta, is_cancelled = to_task_meta(TimedOut("the run has reached its time-out")), False
        elif isinstance(outcome, Error):
            meta = to_task_meta(outcome.error)
        else:
            meta = TaskMeta("", states.SUCCESS, outcome.unwrap())
        is_cancelled = is_cancelled and any(one.kind == records.CANCEL for one in history.events)
        try:
            await self._write_end(meta, is_cancelled=is_cancelled)
        except UNSTORABLE_ERRORS as error:
            assert history.start is not None
            reply_to = history.start.reply_to if meta.status == states.SUCCESS else None
            meta = to_task_meta(unstorable_result_error(error, reply_to))
            await self._write_end(meta)
        await self._report_end(meta)
        await self._answer_queries()
        return handled_wakeups

    async def _stop_abandoned_work(self, forced: Record) -> None:
        """Stop the tasks and children that were open at a forced cancel, even without a replay."""
        history = self._history
        for step_id, first in history.steps.items():
            has_ended = step_id in history.outcomes or step_id in history.closed_steps
            if first.position < forced.position and not has_ended:
                await self._writer.stop_work(first, history.step_key(step_id), is_forced=True)

    async def _write_end(self, meta: TaskMeta, *, is_cancelled: bool = False) -> None:
        end = Record(records.ENDED, name=meta.status, after=self._history.reopen_count)
        end.step = records.CANCEL if is_cancelled else ""
        messages.set_record_value(end, meta.to_wire(), self._workflow.app.conf.result_serializer)
        await self._writer.write(end)
        self._history.add(end)

    async def _report_end(self, meta: TaskMeta) -> None:
        history = self._history
        assert history.start is not None
        wait_until_listed = self._start_listing(history.state)  # shares a sync with the result
        for request in list(history.pending_requests.values()):
            await self._reply_with_outcome(request, meta)
        self._worker.leave_batch(self._history_queue)  # the caller may start its next run now
        await wait_until_listed()
        expiry = Record(records.EXPIRE, epoch=history.epoch, request=history.start.id)
        expiry.after = history.reopen_count
        await self._writer.wake_at(expiry, messages.now_ms() + int(self._workflow.keep_s * 1000))
        self._is_end_reported = True

    async def _reply_with_outcome(self, request: Record, meta: TaskMeta) -> None:
        if request.kind == records.SIGNAL:
            await self._writer.refuse(request, "has ended without answering this update")
        else:
            await self._writer.reply(request, meta)

    async def _handle_finished_run(self, end: Record) -> list[DeliveredRecord]:
        """Answer late requests, and delete the history when it has expired."""
        handled_wakeups, history = list(self._wakeups), self._history
        assert history.start is not None
        current = history.epoch, history.start.id, history.reopen_count
        expiries = self._wakeups_of_kind(records.EXPIRE)
        try:
            meta = TaskMeta.from_wire(self._replay.decode_body(end))
        except Exception as error:  # noqa: BLE001 - the app may accept other content by now
            meta = to_task_meta(error)
        # Report the end again if a worker may have died before reporting it. Such a worker leaves a
        # marker record, or an unacknowledged start wake-up if it was the run's first worker.
        if self.reader.other_workers_markers or self._has_first_wakeup():
            self._is_end_reported = False
            await self._report_end(meta)
        else:
            for record, _ in handled_wakeups:
                if record.id in history.pending_requests:
                    await self._reply_with_outcome(record, meta)
        if any(query.record.name for query in self.reader.queries):
            await self._replay_new_records()
        await self._answer_queries()
        if any((one.epoch, one.request, one.after) == current for one in expiries):
            await self.reader.channel.delete_queue(self._history_queue)
        return handled_wakeups
