"""Executes and records the open steps of a run.

A function step writes only one history record, its outcome. Any other step is first recorded as
begun. When the worker has read this record, it sends the step's task, child workflow or timer, and
records that, too. So if it dies at any point, the next worker finds in the history what is left to
do.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from heapq import heappop, heappush
from traceback import format_exc
from typing import Any, Final

from leveret.client import (
    AccessRefused,
    ClientError,
    MessageTooLarge,
    PreconditionFailed,
)
from leveret.client.tracing import continued, traceparent
from leveret.histories import records
from leveret.histories.records import Record
from leveret.tasks import states
from leveret.tasks.endpoint.result_cache import TaskMeta
from leveret.tasks.execution.runner import exception_to_dict
from leveret.tasks.protocol import message
from leveret.tasks.runtime.async_library import run_async_function
from leveret.tasks.signature import Signature

from . import messages
from .reader import HistoryReader
from .replay import Replay
from .scheduler import Step
from .writer import UNSTORABLE_ERRORS, RunWriter

ThreadRunner = Callable[[Callable[[], Any]], Awaitable[Any]]
StepAction = Callable[[Step], Awaitable[None]]
RUNNING_ACTIONS_MAX: Final = 100
"""The maximum number of step functions and history writes that one run has in progress. Further
steps wait."""
_PERMANENT_ERRORS: Final = (AccessRefused, MessageTooLarge, PreconditionFailed)
"""The errors that retrying wouldn't fix."""


class StepExecutor:
    """Executes the open steps of a workflow run, and writes their history records.

    It wakes the history reader when no action is running, or when another step can begin.
    """

    def __init__(
        self, replay: Replay, reader: HistoryReader, writer: RunWriter, in_thread: ThreadRunner
    ) -> None:
        self._history = replay.history
        self._scheduler = replay.scheduler
        self.reader = reader
        self._writer = writer
        self._conf = writer.app.conf
        self._in_thread = in_thread
        self._last_inherited_number = max(
            (event.position for event in self._history.events), default=0
        )
        """The position of the last history record that existed before this worker took over the
        run."""
        self.running_action_count = 0
        self.running_function_count = 0
        """The number of step functions that are executing now."""
        self._last_action: dict[Step, StepAction] = {}
        """The action that was last started for each open step."""
        self._busy_steps: set[Step] = set()
        """The steps for which this worker still has to write a record, or to read back a record
        that it wrote."""
        self._timers: list[tuple[int, str]] = []

    @property
    def is_idle(self) -> bool:
        """Whether the run only waits for tasks, child workflows, signals and timers."""
        return not (self.running_action_count or self._busy_steps or self._scheduler.changed_steps)

    @property
    def next_timer_ms(self) -> int | None:
        """The due time of the earliest timer among the open steps, or None if there is no timer."""
        while self._timers and self._timers[0][1] not in self._scheduler.open_steps:
            heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    def start_next_actions(self) -> None:
        """Start the next action of each changed or due step."""
        changed, open_ = self._scheduler.changed_steps, self._scheduler.open_steps
        while (due_ms := self.next_timer_ms) is not None and due_ms <= messages.now_ms():
            changed[open_[heappop(self._timers)[1]]] = None
        while changed and self.running_action_count < RUNNING_ACTIONS_MAX:
            step, _ = changed.popitem(last=False)
            if step.step_id not in open_:
                self._busy_steps.discard(step)
                history, step_id = self._history, step.step_id
                is_recorded = (
                    self._last_action.pop(step, None) == self._record_begun
                    or step_id in history.steps
                )
                if (
                    is_recorded
                    and step_id not in history.outcomes
                    and step_id not in history.closed_steps
                ):
                    self._start_action(self._record_closed, step)
                continue
            action = self._next_action(step)
            if action is None or action == self._cancel_child:
                self._busy_steps.discard(step)
            else:
                self._busy_steps.add(step)
            if action is not None and self._last_action.get(step) != action:
                self._last_action[step] = action
                self._start_action(action, step)

    def _start_action(self, action: StepAction, step: Step) -> None:
        self.running_action_count += 1
        self.reader.nursery.start_soon(self._run_action, action, step)

    def _next_action(self, step: Step) -> StepAction | None:
        if step.kind in {"function", "answer", "restart"}:
            return {"function": self._run_function, "answer": self._answer_update}.get(
                step.kind, self._record_restart
            )
        if step.begun_record is None:
            return self._record_begun
        if step.call is not None:
            if not step.is_sent:
                return self._send_task_or_child
            return self._cancel_child if step.is_cancelled and step.kind == "workflow" else None
        if not step.begun_record.due_ms:
            return None
        if step.begun_record.due_ms <= messages.now_ms():
            return self._record_timeout
        heappush(self._timers, (step.begun_record.due_ms, step.step_id))
        return None if step.is_sent else self._set_timer

    async def _run_action(self, action: StepAction, step: Step) -> None:
        start = self._history.start
        try:
            if (
                start is not None
                and start.traceparent
                and action in (self._run_function, self._send_task_or_child)
            ):
                with continued(start.traceparent, f"step/{step.name}"):
                    await action(step)
            else:
                await action(step)
        except ClientError as error:
            self.reader.error = error
        finally:
            self.running_action_count -= 1
            if (
                not self.running_action_count
                or self._scheduler.changed_steps
                or self.reader.must_release_run
            ):
                self.reader.notify()

    # Steps that execute in this worker

    async def _run_function(self, step: Step) -> None:
        assert step.call is not None
        try:
            value = await self._call_function(step.call)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - raised by the user's function
            await self._record_failure(step, error)
        else:
            try:
                await self.record_outcome(step, TaskMeta("", states.SUCCESS, value))
            except UNSTORABLE_ERRORS as error:
                await self._record_failure(step, error)

    async def _call_function(self, function: Callable[[], Any]) -> object:
        self.running_function_count += 1
        try:
            library = self._conf.task_async_library
            if inspect.iscoroutinefunction(function):
                return await run_async_function(function, library)
            value = await self._in_thread(partial(copy_context().run, function))
            # A lambda or a callable object may return a coroutine, too.
            if inspect.iscoroutine(value):
                return await run_async_function(function, library, value)
            return value
        finally:
            self.running_function_count -= 1

    async def _answer_update(self, step: Step) -> None:
        assert step.call is not None
        record = self._make_record(records.STEP_DONE, step)
        if step.update is not None:
            await self._writer.reply(step.update, step.call())
            record.request = step.update.id
        await self._writer.write(record)

    async def _record_restart(self, step: Step) -> None:
        assert step.call is not None
        unread = {one.id for kept in self._scheduler.unread_signals.values() for one, _ in kept}
        record = Record(records.RESTART, after=self._history.restart_count + 1)
        used = self._history.consumed_ids_at(step.after_record_number, unread)
        for request in list(self._history.pending_requests.values()):
            if request.kind == records.SIGNAL and request.id in used:
                await self._writer.refuse(request, "restarted without answering this update")
        try:
            messages.set_record_value(
                record, [step.call.args, step.call.keywords], self._conf.task_serializer
            )
            await self._writer.write(self._history.with_consumed_ids(record, used))
        except UNSTORABLE_ERRORS as error:
            await self._record_failure(step, error)

    # Steps that wait for a timer, a signal, a task or a child workflow

    async def _record_begun(self, step: Step) -> None:
        record = self._make_record(records.STEP_STARTED, step)
        if step.seconds is not None:
            record.due_ms = messages.now_ms() + round(step.seconds * 1000)
        await self._writer.write(record)

    async def _set_timer(self, step: Step) -> None:
        assert step.begun_record is not None
        await self._writer.wake_at(Record(records.TIMER), step.begun_record.due_ms)
        await self._writer.write(self._make_record(records.STEP_SENT, step))

    async def _record_closed(self, step: Step) -> None:
        record = self._make_record(records.STEP_CLOSED, step)
        record.step = records.CANCEL if step.is_cancelled else records.SIGNAL
        record.after = step.closing_record_number
        await self._writer.write(record)

    async def _record_timeout(self, step: Step) -> None:
        await self._writer.write(self._make_record(records.STEP_DONE, step))

    async def _send_task_or_child(self, step: Step) -> None:
        """Call a task or start a child workflow.

        Its outcome is later sent to this run's history.
        """
        assert step.call is not None
        call, key, run = step.call, self._history.step_key(step.step_id), self._writer.run
        try:
            if step.kind == "task":
                options = {"task_id": key, "reply_to": run, "ignore_result": False}
                task = Signature(step.name, call.args, call.keywords, options, app=self._writer.app)
                outgoing = self._writer.app.outgoing(task, chain=())
                if (
                    step.begun_record is not None
                    and step.begun_record.position <= self._last_inherited_number
                ):
                    # The previous worker may have sent the task just before it died.
                    assert outgoing.properties.headers is not None
                    outgoing.properties.headers[message.RESENT_HEADER] = True
            else:
                child = records.checked_history_queue_name(step.name, key)
                start = Record(records.START, key, reply_to=run, traceparent=traceparent())
                messages.set_record_value(
                    start, [call.args, call.keywords], self._conf.task_serializer
                )
                outgoing = messages.history_and_wakeup_message(start, child)
            await self._writer.send(outgoing)
        except Exception as error:
            if isinstance(error, ClientError) and not isinstance(error, _PERMANENT_ERRORS):
                raise
            await self._record_failure(step, error)
        else:
            await self._writer.write(self._make_record(records.STEP_SENT, step))

    async def _cancel_child(self, step: Step) -> None:
        key = self._history.step_key(step.step_id)
        child = records.checked_history_queue_name(step.name, key)
        await self._writer.send(
            messages.history_and_wakeup_message(Record(records.CANCEL, f"{key}/cancel"), child)
        )

    # Records

    def _make_record(self, kind: str, step: Step) -> Record:
        return Record(
            kind, place=step.step_id, name=step.name, step=step.kind, after=step.after_record_number
        )

    async def record_outcome(self, step: Step, meta: TaskMeta) -> None:
        """Record the outcome of a step."""
        kind = records.STEP_DONE if meta.status == states.SUCCESS else records.STEP_FAILED
        record = messages.set_record_value(
            self._make_record(kind, step), meta.to_wire(), self._conf.result_serializer
        )
        await self._writer.write(record)

    async def _record_failure(self, step: Step, error: BaseException) -> None:
        try:
            await self.record_outcome(
                step, TaskMeta("", states.FAILURE, exception_to_dict(error), format_exc())
            )
        except MessageTooLarge as too_large:
            await self.record_outcome(
                step, TaskMeta("", states.FAILURE, exception_to_dict(too_large))
            )
