"""A run in the memory of a worker, from a wake-up until the run has nothing to do but wait.

The code moves on only when the worker reads a record, even if it has written this record itself.
So a worker that has lost the run can finish a step, but can't begin the next one.

The worker keeps one wake-up unacknowledged until it leaves. If the worker dies, the broker gives
this wake-up to another worker.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final

import trio
from outcome import Error, Outcome

from leveret.client import ClientError
from leveret.histories import records
from leveret.histories.records import Record
from leveret.tasks import states
from leveret.tasks.endpoint.native import TrioLink
from leveret.tasks.endpoint.replies import Meta
from leveret.tasks.exceptions import WorkerLostError

from . import messages
from .errors import Mismatch, reason_of
from .reader import RECORDS_AT_ONCE, Delivered, Reader
from .replay import Replay
from .steps import InThread, Steps
from .writer import UNWRITABLE, Writer, meta_of

if TYPE_CHECKING:
    from .workflow import Workflow

log = logging.getLogger("leveret.tasks.workflows")

LINGER_S: Final = 1.0
"""How long an idle run stays in memory if its next record may come soon. This saves a replay."""
TURN_S: Final = 5.0
"""After this time, a busy run makes room for other runs that wait for a worker."""
REDELIVERED_MAX: Final = 10
"""If a run has more redelivered wake-ups, its worker replaces them with a new one."""
DEATHS_MAX: Final = 10
"""A run is paused if so many of its workers die in a row, without any progress."""
RECHECK_MAX_S: Final = 60
"""The longest time until a worker tries a paused run again."""
DEADLY_DOUBLINGS_MAX: Final = 8
"""How often this time doubles for a run whose workers keep dying: up to about eight hours."""
_MOVES: Final = frozenset({records.DONE, records.FAILED, records.SIGNAL, records.CANCEL})


@dataclass(frozen=True)
class Surroundings:
    """What a run needs from its worker."""

    link: TrioLink
    in_thread: InThread
    stop: trio.Event
    """Set when the worker stops; then no further step begins."""
    is_crowded: Callable[[], bool]
    """Whether other runs may be waiting for a place in this worker."""


class Activation:
    """See the module. run: the queue with the history. wakeups: may grow at any time."""

    forgets: ClassVar[bool] = False
    """Whether to leave after each step, so that a test replays the run from every point."""

    def __init__(
        self, workflow: Workflow[..., Any], run: str, wakeups: list[Delivered], worker: Surroundings
    ) -> None:
        self.reader = Reader(worker.stop)
        self._history = self.reader.history
        self._workflow = workflow
        self._run = run
        self._wakeups = wakeups
        self._worker = worker
        self._writer = Writer(workflow.app, worker.link, run)
        self._replay = Replay(self._history, workflow.app.conf)
        self._broken: BaseException | None = None
        """Why the code can't continue the run."""
        self._is_reported = True
        """False from the run's end until everybody knows about it. Then the marks stay."""

    async def run(self) -> list[Delivered]:
        """Continue the run, and return the wake-ups that are done. Others need a new activation.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
            ClientError: the broker doesn't take part.
        """
        reader, done = self.reader, None
        async with reader.holding(self._worker.link.connection, self._run):
            try:
                is_loaded = await reader.load(self._writer, self._wakeups)
                done = await self._continue() if is_loaded else []
            except ClientError as error:
                reader.error = error
            finally:
                self._replay.scheduler.close()
            if self._is_reported and reader.is_loaded:
                await reader.remove_marks()
        if not done and reader.error is not None:
            raise reader.error
        return done or []

    async def _continue(self) -> list[Delivered]:
        history = self._history
        self._writer.epoch = history.epoch
        if history.start is None:
            return await self._without_start()
        if history.end is not None:
            return await self._after_end(history.end)
        if self._is_deadly():
            reason = f"{DEATHS_MAX} workers in a row died while they were executing this run"
            return await self._pause(WorkerLostError(reason))
        await self._catch_up()
        if self._broken is None and history.is_listed:
            await self._list_as(None)
            await self._writer.write(Record(records.RESUMED))
        done = await self._do_steps()
        if done is not None:
            return done
        if self._broken is not None:
            return await self._pause(self._broken)
        assert self._replay.scheduler.outcome is not None
        return await self._end(self._replay.scheduler.outcome)

    def _is_deadly(self) -> bool:
        """Say whether the run seems to kill its workers, and it isn't time for another try."""
        pauses = self._history.pauses
        if not pauses or pauses[-1].name != WorkerLostError.__name__:
            return self.reader.deaths >= DEATHS_MAX
        is_tried = self._woken_by(records.RESUME) or self._woken_by(records.RECHECK)
        return self.reader.deaths > 0 or (self._history.pause is not None and not is_tried)

    async def _catch_up(self) -> None:
        """Feed the new records to the code. Whatever goes wrong there pauses the run."""
        try:
            if not self._replay.scheduler.has_begun:
                self._workflow.begin(self._replay, records.split(self._run)[1])
            while not self._replay.catch_up(RECORDS_AT_ONCE):
                await trio.lowlevel.checkpoint()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - shown as the reason
            self._broken = error

    def _woken_by(self, kind: str) -> list[Record]:
        return [wakeup.record for wakeup in self._wakeups if wakeup.record.kind == kind]

    # A run that continues

    async def _do_steps(self) -> list[Delivered] | None:
        """Do steps until the run is idle. Return None if it has ended, or can't continue."""
        reader = self.reader
        steps = Steps(self._replay, reader, self._writer, self._worker.in_thread)
        try:
            done = await self._follow(steps)
        except ClientError as error:
            reader.error, done = error, []
        while steps.running:  # their outcomes still count
            await reader.wait()
        return done

    async def _follow(self, steps: Steps) -> list[Delivered] | None:
        reader, replay = self.reader, self._replay
        began_s = active_s = trio.current_time()
        while not reader.must_leave:
            if self._broken is not None:
                return None
            while replay.new_versions:
                await self._writer.write(replay.new_versions.pop(0))
            if replay.scheduler.outcome is not None:
                steps.advance()  # closes its last steps
                return None
            await self._answer_queries()
            await self._ack_spare_wakeups()
            now_s = trio.current_time()
            is_late = now_s > began_s + TURN_S and not steps.calling
            if reader.must_leave or (is_late and self._worker.is_crowded()):
                break
            steps.advance()
            due_ms = steps.next_timer_ms
            wait_s = math.inf if due_ms is None else max(due_ms - messages.now_ms(), 1) / 1000
            if steps.is_idle and not reader.arrived:
                left_s = active_s + LINGER_S - now_s
                if left_s <= 0 or not self._expects_news(has_timer=wait_s <= left_s):
                    return list(self._wakeups)
                wait_s = min(wait_s, left_s)
            await reader.wait(wait_s)
            if reader.arrived and not reader.must_leave:
                active_s = trio.current_time()
                if not await self._take_records():
                    break
        return []

    async def _take_records(self) -> bool:
        """Continue with the records that have arrived. Return False if a new replay is needed."""
        has_moved = False
        while self.reader.arrived:
            has_moved |= self.reader.read().record.kind in _MOVES
        if self._history.epoch != self._writer.epoch or self._history.end is not None:
            return False
        await self._catch_up()
        return not (has_moved and self.forgets)

    def _expects_news(self, *, has_timer: bool) -> bool:
        """Say whether an idle run should stay in memory for a moment."""
        if self._worker.is_crowded():
            return False
        return (
            has_timer
            or any(step.call is not None for step in self._replay.scheduler.open.values())
            or any(one.id and not self._history.knows(one.id) for one, _ in self._wakeups)
        )

    async def _ack_spare_wakeups(self) -> None:
        """Keep one wake-up. Hundreds of them would keep other runs from reaching this worker.

        A redelivered one won't do: an earlier worker's acknowledgement may still remove it.
        """
        if len(self._wakeups) < 2:
            return
        kept = next((one for one in self._wakeups if not one.message.redelivered), None)
        spare = [
            one
            for one in self._wakeups
            if one is not kept
            and (one.record.kind == records.TIMER or self._history.knows(one.record.id))
        ]
        if kept is None:
            if len(spare) <= REDELIVERED_MAX:
                return
            await self._writer.wake_at(Record(records.TIMER), messages.now_ms())
            del spare[0]  # `run` tells by its wake-ups whether the run is idle
        for wakeup in spare:
            if kept is None or not kept.message.is_stale:
                self._wakeups.remove(wakeup)
                await wakeup.ack()

    async def _answer_queries(self) -> None:
        while self.reader.queries:
            query = self.reader.queries.pop(0)
            await self._answer_query(query.record)
            await query.ack()

    async def _answer_query(self, query: Record) -> None:
        known, end = self._replay.queries, self._history.end
        if not query.name:
            state = records.IS_RUNNING if self._broken is None else records.IS_PAUSED
            await self._writer.reply(query, state if end is None else end.name)
        elif self._broken is not None:
            await self._writer.refuse(query, f"can't be replayed: {self._broken}")
        elif query.name not in known:
            names = ", ".join(sorted(known)) or "none"
            await self._writer.refuse(query, f"has no query {query.name!r} (it has: {names})")
        else:
            try:
                value = known[query.name](*self._replay.value(query))
            except Exception as error:  # noqa: BLE001 - the program's own
                value = error
            await self._writer.reply(query, value)

    # A run that doesn't continue

    async def _list_as(self, state: str | None) -> None:
        """List the run in this state. None: it is running again."""
        channel, name = self.reader.channel, self._workflow.name
        if state is None:
            for old in (records.IS_PAUSED, records.FAILURE):
                await channel.unbind_queue(self._run, records.listing(name, old))
            return
        try:
            await channel.bind_queue(self._run, records.listing(name, state))
        finally:
            # Otherwise the client would bind the queue again after each reconnect.
            channel.forget_queue(self._run)

    async def _pause(self, error: BaseException) -> list[Delivered]:
        """Record why the run can't continue, and try again later, when the code may be fixed."""
        done, pause, self._broken = list(self._wakeups), self._history.pause, error
        # Workers with different code give different reasons, which must not fill the history.
        is_new = pause is None or pause.name != type(error).__name__
        rechecks = self._woken_by(records.RECHECK)
        if is_new or rechecks:
            count = 1 + max((recheck.after for recheck in rechecks), default=-1)
            due_ms = messages.now_ms() + int(1000 * self._recheck_s(error, count))
            await self._writer.wake_at(Record(records.RECHECK, after=count), due_ms)
        if is_new or self._woken_by(records.RESUME):
            reason = reason_of(error)
            log.error("the workflow run %s is paused. Reason: %s", self._run, reason)
            body = reason.encode(errors="replace")
            await self._writer.write(Record(records.PAUSED, name=type(error).__name__, body=body))
        if self._history.retries:  # it may still be listed as failed
            failed = records.listing(self._workflow.name, records.FAILURE)
            await self.reader.channel.unbind_queue(self._run, failed)
        await self._list_as(records.IS_PAUSED)
        await self._answer_queries()
        return done

    def _recheck_s(self, error: BaseException, count: int) -> float:
        if not isinstance(error, WorkerLostError):
            return float(min(2 ** min(count, 16), RECHECK_MAX_S))
        # All runs in a worker die with the guilty one, so each is tried at its own time.
        spread = 1 + zlib.crc32(self._run.encode()) / 2**32
        doublings = min(count + len(self._history.pauses), DEADLY_DOUBLINGS_MAX)
        return float(RECHECK_MAX_S * 2**doublings * spread)

    async def _without_start(self) -> list[Delivered]:
        """Wait for the start, which may still be on its way. A cancel deletes the history."""
        if self._history.is_beginning_lost:
            lost = "the start of the history was deleted, for example by a purge or by a policy"
            return await self._pause(Mismatch(lost))
        done = list(self._wakeups)
        if self._woken_by(records.CANCEL) and not self._woken_by(records.START):
            await self.reader.channel.delete_queue(self._run)
        return done

    async def _end(self, outcome: Outcome[Any]) -> list[Delivered]:
        """Record the result, and report it."""
        done, self._is_reported = list(self._wakeups), False
        if isinstance(outcome, Error):
            meta = meta_of(outcome.error)
        else:
            meta = Meta("", states.SUCCESS, outcome.unwrap())
        try:
            await self._write_end(meta)
        except UNWRITABLE as error:
            meta = meta_of(error)
            await self._write_end(meta)
        await self._report_end(meta)
        await self._answer_queries()
        return done

    async def _write_end(self, meta: Meta) -> None:
        end = Record(records.ENDED, name=meta.status)
        messages.with_value(end, meta.to_wire(), self._workflow.app.conf.result_serializer)
        await self._writer.write(end)
        self._history.add(end)

    async def _report_end(self, meta: Meta) -> None:
        history = self._history
        assert history.start is not None
        for request in list(history.requests.values()):
            await self._report(request, meta)
        await self._list_as(meta.status)
        expiry = Record(records.EXPIRE, epoch=history.epoch, request=history.start.id)
        await self._writer.wake_at(expiry, messages.now_ms() + int(self._workflow.keep_s * 1000))
        self._is_reported = True

    async def _report(self, request: Record, meta: Meta) -> None:
        if request.kind == records.SIGNAL:
            await self._writer.refuse(request, "has ended without answering this update")
        else:
            await self._writer.reply(request, meta)

    async def _after_end(self, end: Record) -> list[Delivered]:
        """Answer late requests, and delete the history when it has expired."""
        done, history = list(self._wakeups), self._history
        assert history.start is not None
        current = history.epoch, history.start.id
        expiries = self._woken_by(records.EXPIRE)
        try:
            meta = Meta.from_wire(self._replay.value(end))
        except Exception as error:  # noqa: BLE001 - the app may accept other content by now
            meta = meta_of(error)
        # A worker may have died before it had told everybody. The run's first one leaves no mark.
        is_start_unsettled = any(record.id == history.start.id for record, _ in done)
        if self.reader.marks or is_start_unsettled:
            self._is_reported = False
            await self._report_end(meta)
        else:
            for record, _ in done:
                if record.id in history.requests:
                    await self._report(record, meta)
        if any(query.record.name for query in self.reader.queries):
            await self._catch_up()
        await self._answer_queries()
        if any((one.epoch, one.request) == current for one in expiries):
            await self.reader.channel.delete_queue(self._run)
        return done
