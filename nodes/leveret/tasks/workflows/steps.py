"""What a worker does for the open steps of a run.

A function costs one record, its outcome. Any other step is first recorded as begun. When the worker
has read this record, it sends the step's task, child workflow or timer, and records that, too. So
if it dies at any point, the next worker finds in the history what is left to do.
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
from leveret.tasks import message, states
from leveret.tasks.endpoint.replies import Meta
from leveret.tasks.running import told
from leveret.tasks.signature import Signature

from . import messages
from .reader import Reader
from .replay import Replay
from .scheduler import Step
from .writer import UNWRITABLE, Writer

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]
Action = Callable[[Step], Awaitable[None]]
RUNNING_MAX: Final = 100
"""Functions and writes of one run at the same time. Further steps wait for their turn."""
_PERMANENT: Final = (AccessRefused, MessageTooLarge, PreconditionFailed)
"""Errors that a second try would meet again."""


class Steps:
    """Carries out steps, and notifies the reader when none is running or another can begin."""

    def __init__(self, replay: Replay, reader: Reader, writer: Writer, in_thread: InThread) -> None:
        self._history = replay.history
        self._scheduler = replay.scheduler
        self.reader = reader
        self._writer = writer
        self._conf = writer.app.conf
        self._in_thread = in_thread
        self._inherited = max((event.number for event in self._history.events), default=0)
        """The number of the last record that was there before this worker took the run."""
        self.running = 0
        self.calling = 0
        """Functions that are running, and not only being recorded."""
        self._last: dict[Step, Action] = {}
        """What was last started for each open step."""
        self._busy: set[Step] = set()
        """Steps whose next record this worker will write, or hasn't read yet."""
        self._timers: list[tuple[int, str]] = []

    @property
    def is_idle(self) -> bool:
        """Whether the run only waits for tasks, child workflows, signals and timers."""
        return not (self.running or self._busy or self._scheduler.changed)

    @property
    def next_timer_ms(self) -> int | None:
        """When the earliest open step is due."""
        while self._timers and self._timers[0][1] not in self._scheduler.open:
            heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    def advance(self) -> None:
        """Start whatever the open steps need next."""
        changed, open_ = self._scheduler.changed, self._scheduler.open
        while (due_ms := self.next_timer_ms) is not None and due_ms <= messages.now_ms():
            changed[open_[heappop(self._timers)[1]]] = None
        while changed and self.running < RUNNING_MAX:
            step, _ = changed.popitem(last=False)
            if step.place not in open_:
                self._busy.discard(step)
                history, place = self._history, step.place
                is_recorded = self._last.pop(step, None) == self._begin or place in history.steps
                if is_recorded and place not in history.outcomes and place not in history.closed:
                    self._start(self._close, step)
                continue
            action = self._next_action(step)
            if action is None or action == self._cancel_child:
                self._busy.discard(step)
            else:
                self._busy.add(step)
            if action is not None and self._last.get(step) != action:
                self._last[step] = action
                self._start(action, step)

    def _start(self, action: Action, step: Step) -> None:
        self.running += 1
        self.reader.nursery.start_soon(self._do, action, step)

    def _next_action(self, step: Step) -> Action | None:
        if step.kind in {"function", "answer", "restart"}:
            return {"function": self._run, "answer": self._answer}.get(step.kind, self._restart)
        if step.begun is None:
            return self._begin
        if step.call is not None:
            if not step.is_sent:
                return self._send
            return self._cancel_child if step.is_cancelled and step.kind == "workflow" else None
        if not step.begun.due_ms:
            return None
        if step.begun.due_ms <= messages.now_ms():
            return self._time_out
        heappush(self._timers, (step.begun.due_ms, step.place))
        return None if step.is_sent else self._set_timer

    async def _do(self, action: Action, step: Step) -> None:
        start = self._history.start
        try:
            if start is not None and start.traceparent and action in (self._run, self._send):
                with continued(start.traceparent, f"step/{step.name}"):
                    await action(step)
            else:
                await action(step)
        except ClientError as error:
            self.reader.error = error
        finally:
            self.running -= 1
            if not self.running or self._scheduler.changed or self.reader.must_leave:
                self.reader.notify()

    # Steps in this worker

    async def _run(self, step: Step) -> None:
        assert step.call is not None
        try:
            value = await self._call(step.call)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the program's own
            await self._fail(step, _explained(error))
        else:
            try:
                await self.settle(step, Meta("", states.SUCCESS, value))
            except UNWRITABLE as error:
                await self._fail(step, error)

    async def _call(self, function: Callable[[], Any]) -> object:
        self.calling += 1
        try:
            if inspect.iscoroutinefunction(function):
                return await function()
            value = await self._in_thread(partial(copy_context().run, function))
            # A lambda or a callable object may return a coroutine, too.
            return await value if inspect.iscoroutine(value) else value
        finally:
            self.calling -= 1

    async def _answer(self, step: Step) -> None:
        assert step.call is not None
        record = self._record(records.DONE, step)
        if step.update is not None:
            await self._writer.reply(step.update, step.call())
            record.request = step.update.id
        await self._writer.write(record)

    async def _restart(self, step: Step) -> None:
        assert step.call is not None
        unread = {one.id for kept in self._scheduler.unread.values() for one, _ in kept}
        record = Record(records.RESTART, after=self._history.restarts + 1)
        used = self._history.used_by(step.after, unread)
        for request in list(self._history.requests.values()):
            if request.kind == records.SIGNAL and request.id in used:
                await self._writer.refuse(request, "restarted without answering this update")
        try:
            messages.with_value(
                record, [step.call.args, step.call.keywords], self._conf.task_serializer
            )
            await self._writer.write(self._history.with_used(record, used))
        except UNWRITABLE as error:
            await self._fail(step, error)

    # Steps that wait

    async def _begin(self, step: Step) -> None:
        record = self._record(records.BEGUN, step)
        if step.seconds is not None:
            record.due_ms = messages.now_ms() + round(step.seconds * 1000)
        await self._writer.write(record)

    async def _set_timer(self, step: Step) -> None:
        assert step.begun is not None
        await self._writer.wake_at(Record(records.TIMER), step.begun.due_ms)
        await self._writer.write(self._record(records.SENT, step))

    async def _close(self, step: Step) -> None:
        record = self._record(records.CLOSED, step)
        record.step = records.CANCEL if step.is_cancelled else records.SIGNAL
        record.after = step.closed_by
        await self._writer.write(record)

    async def _time_out(self, step: Step) -> None:
        await self._writer.write(self._record(records.DONE, step))

    async def _send(self, step: Step) -> None:
        """Call a task or start a child workflow. Either of them records its own outcome."""
        assert step.call is not None
        call, key, run = step.call, self._history.key(step.place), self._writer.run
        try:
            if step.kind == "task":
                options = {"task_id": key, "reply_to": run, "ignore_result": False}
                task = Signature(step.name, call.args, call.keywords, options, app=self._writer.app)
                outgoing = self._writer.app.outgoing(task, chain=())
                if step.begun is not None and step.begun.number <= self._inherited:
                    # A worker may have sent it just before it died.
                    assert outgoing.properties.headers is not None
                    outgoing.properties.headers[message.AGAIN] = True
            else:
                child = records.history(step.name, key)
                start = Record(records.START, key, reply_to=run, traceparent=traceparent())
                messages.with_value(start, [call.args, call.keywords], self._conf.task_serializer)
                outgoing = messages.to_run(start, child)
            await self._writer.send(outgoing)
        except Exception as error:
            if isinstance(error, ClientError) and not isinstance(error, _PERMANENT):
                raise
            await self._fail(step, error)
        else:
            await self._writer.write(self._record(records.SENT, step))

    async def _cancel_child(self, step: Step) -> None:
        key = self._history.key(step.place)
        child = records.history(step.name, key)
        await self._writer.send(messages.to_run(Record(records.CANCEL, f"{key}/cancel"), child))

    # Their records

    def _record(self, kind: str, step: Step) -> Record:
        return Record(kind, place=step.place, name=step.name, step=step.kind, after=step.after)

    async def settle(self, step: Step, meta: Meta) -> None:
        """Record the outcome of a step."""
        kind = records.DONE if meta.status == states.SUCCESS else records.FAILED
        record = messages.with_value(
            self._record(kind, step), meta.to_wire(), self._conf.result_serializer
        )
        await self._writer.write(record)

    async def _fail(self, step: Step, error: BaseException) -> None:
        try:
            await self.settle(step, Meta("", states.FAILURE, told(error), format_exc()))
        except MessageTooLarge as too_large:
            await self.settle(step, Meta("", states.FAILURE, told(too_large)))


def _explained(error: BaseException) -> BaseException:
    if isinstance(error, RuntimeError) and "no running event loop" in str(error):
        return RuntimeError(f"{error}: run code for asyncio with flow.call_asyncio")
    return error
