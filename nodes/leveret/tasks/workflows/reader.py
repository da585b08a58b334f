"""Reads the history of a workflow run, for the worker that has locked the run.

The worker doesn't acknowledge the valid records, so they all return to the queue when it releases
the run.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from operator import attrgetter
from typing import Final

import trio
from msgspec.structs import astuple

from leveret.client import ClientError, Message
from leveret.task_protocol.histories import wire
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import (
    Query,
    Record,
    Signal,
    Start,
    StepDone,
    StepFailed,
    StepRecord,
    UnknownRecord,
    Watch,
    WorkerMarker,
)

from . import messages
from .delivered import DeliveredRecord
from .lock import RunLock
from .stored.markers import Markers
from .writer import RunWriter

RECORDS_PER_CHECKPOINT: Final = 500
"""The number of records after which a replay yields to the event loop."""
RECORD_BYTES: Final = 2_500
"""About how much memory a loaded record takes, without its body."""
JSON_ITEM_BYTES: Final = 200
"""About how much memory each item of a decoded list or object takes, without its text."""
DECODED_SIZE_FACTOR: Final = 15
"""How much larger a body in another format may get when it is decoded."""
NEXT_RECORD_TIMEOUT_S: Final = 0.05
"""How long a worker waits for a record that should be in the history, but may have been purged.
After that, it finds the end of the history the slower way, by writing a marker."""
STRAY_RESULT_TTL_MS: Final = 600_000
"""How long to keep a result record that belongs to no step. Nodes read the replies to their own
requests from such records."""
RECORDS_PER_EVENT_MAX: Final = 4
"""Beyond this, a restarted run is loaded again, which deletes the records before its restart."""
_result_key: Final = attrgetter("id", "epoch", "step_id", "name", "at_ms")
"""The fields by which a worker recognizes a result that it has written."""


class HistoryReader:
    """Reads a run's queue into `history`. The event `stop` is set when the worker stops."""

    nursery: trio.Nursery

    def __init__(self, lock: RunLock, stop: trio.Event) -> None:
        self.lock = lock
        self.history = History()
        self.history.delivered_position = -1
        self.error: ClientError | None = None
        self.unread_messages: deque[Message] = deque()
        self.queries: list[DeliveredRecord] = []
        self.later_starts: list[DeliveredRecord] = []
        """The starts after the run's own, until the worker has compared their arguments."""
        self.markers = Markers()
        self.is_loaded = False
        self.has_signals = False
        self.size_bytes = 0
        """An estimate of the history's memory, which also stands for the cost of a replay."""
        self.decoded_bytes = 0
        """An estimate of the memory for its values, which the workflow's code may keep."""
        self.child_record_ms = 0
        """When the last record about a child run was written."""
        self.has_unrecorded_work = False
        """Whether this worker may have begun a function whose result it couldn't record."""
        self.follows_crash = False
        """Whether an earlier worker has left the run without releasing it."""
        self.recent_crash_count = 0
        """The number of workers that have died recently, since the run last made progress."""
        self.expected_record: StepDone | None = None
        """A record of this worker that is in `history`, but hasn't been delivered yet."""
        self.is_outdated = False
        """Whether `history` differs from the queue, because that record didn't come next."""
        self.stop = stop
        self.pending_call_count = 0
        """How many step functions haven't returned yet. They keep the run in a stopping worker."""
        self._read_records: list[DeliveredRecord] = []
        self._repeats: Counter[object] = Counter()
        """The records that were read before a reconnect, and haven't come again yet."""
        self._delivery_count: float = 0
        """The number of messages since the last reconnect, or infinite if all have arrived."""
        self._wakeup = trio.Event()

    @asynccontextmanager
    async def lock_run(self) -> AsyncIterator[None]:
        """Lock the run, and receive its records for the duration of the block.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
        """
        async with self.lock.hold(), trio.open_nursery() as self.nursery:
            self.nursery.start_soon(self._receive_records)
            yield
            self.nursery.cancel_scope.cancel()

    @property
    def must_release_run(self) -> bool:
        """Whether this worker can stop now, or can't continue the run. Any thread may ask."""
        can_stop = self.stop.is_set() and not self.pending_call_count
        return can_stop or self.lock.is_lost or self.error is not None or self.is_outdated

    @property
    def is_behind(self) -> bool:
        """Whether the run must wait for a reconnect, or for records that are known to come."""
        return not (self.lock.is_held and self._has_all_records() and self.expected_record is None)

    def _has_all_records(self) -> bool:
        """Return whether the records that the broker has counted for an owner have arrived."""
        return self._delivery_count >= max(self.lock.record_count, 1)

    def notify(self) -> None:
        """Wake up a pending `wait`."""
        self._wakeup.set()

    async def wait(self, seconds: float = math.inf) -> None:
        """Wait until a record arrives, or somebody calls `notify`."""
        if seconds == math.inf:
            await self._wakeup.wait()
        else:
            with trio.move_on_after(seconds):
                await self._wakeup.wait()
        self._wakeup = trio.Event()

    async def load(self, writer: RunWriter, wakeups: list[DeliveredRecord]) -> bool:
        """Read the whole history. Return False if the worker must release the run before that."""
        markers = self.markers
        await self._read_until(self._has_all_records, NEXT_RECORD_TIMEOUT_S)
        is_first = self._is_first_worker(wakeups)
        is_complete = self._has_all_records()
        is_marked = is_complete and (markers.share(writer.versions) or self.history.end_record)
        if not (is_first or is_marked or self.must_release_run):
            await self._read_up_to_marker(writer)
            self._delivery_count = math.inf
        if self.must_release_run:
            return False
        if not is_first:
            self._find_lost_workers()
            await self._delete_obsolete_records()
        self.is_loaded = True
        return True

    @property
    def is_mostly_needed(self) -> bool:
        """Whether enough of the loaded records still count that a new load would save little."""
        return len(self._read_records) < RECORDS_PER_EVENT_MAX * len(self.history.events)

    async def follow_restart(self, writer: RunWriter) -> bool:
        """Take up the restarted run as `load` would, but without reading its signals again."""
        await self._read_up_to_marker(writer)
        self.history.lost_workers = []
        self.recent_crash_count = 0
        return not self.must_release_run

    async def _read_up_to_marker(self, writer: RunWriter) -> None:
        markers = self.markers
        await writer.write(markers.create())
        await self._read_until(lambda: markers.own_id in markers.delivered)

    async def _read_until(self, is_done: Callable[[], bool], silence_s: float = math.inf) -> None:
        deadline = trio.current_time() + silence_s
        while not self.must_release_run:
            if self.unread_messages:
                self.read_next()
                if not len(self._read_records) % RECORDS_PER_CHECKPOINT:
                    await trio.lowlevel.checkpoint()
                deadline = trio.current_time() + silence_s
            elif is_done() or (remaining_s := deadline - trio.current_time()) <= 0:
                return
            else:
                await self.wait(remaining_s)

    def _find_lost_workers(self) -> None:
        history = self.history
        has_owner_died = self.lock.takeovers > 0
        history.lost_workers = self.markers.of_lost_workers(has_owner_died=has_owner_died)
        self.follows_crash = has_owner_died or bool(history.lost_workers)
        if history.released_position is None:  # the first worker leaves no marker
            written = (one for one in history.events if one.epoch)
            history.lost_workers.append(next(written, UnknownRecord()))
        self.recent_crash_count = self.markers.count_crashes(self._read_records)
        self.recent_crash_count += self.lock.recent_takeovers
        has_progress = any(record.epoch for record, _ in self._read_records)
        if not has_progress and self.lock.takeovers > self.lock.recent_takeovers:
            # The second worker's marker has restarted the broker's count, but is no progress.
            self.recent_crash_count += 1

    def _is_first_worker(self, wakeups: list[DeliveredRecord]) -> bool:
        """Return whether no other worker has had this run yet.

        This is so if neither the start record nor its wake-up message has been delivered before.
        """
        if not _is_new_start(wakeups) or not self._has_all_records() or not self._read_records:
            return False
        start, message = self._read_records[0]
        return start.id == wakeups[0].record.id and not message.redelivered

    def read_next(self) -> Record:
        """Return the next record that has arrived. If it is new, add it to the history."""
        delivered = DeliveredRecord.from_message(self.unread_messages.popleft())
        record = delivered.record
        expected = self.expected_record
        if type(record) is WorkerMarker:
            self.markers.add(record, delivered)
        if self._repeats and self._repeats[_identity(record)]:
            self._repeats[_identity(record)] -= 1
            return record
        self._read_records.append(delivered)
        self.size_bytes += RECORD_BYTES + len(record.body)
        self.decoded_bytes += _decoded_size(record)
        self.has_signals |= type(record) is Signal
        if expected is not None and _is_copy(record, expected):
            self.expected_record = None
        elif self.history.add(record):
            steps = self.history.steps
            if isinstance(record, StepRecord) and steps[record.step_id].step_kind == "workflow":
                self.child_record_ms = record.at_ms
            if type(record) is Query:
                self.queries.append(delivered)
            elif expected is not None and not isinstance(record, Watch | Start):
                self.is_outdated = True
        if type(record) is Start and record is not self.history.start:
            self.later_starts.append(delivered)
        if delivered.message.redelivered and not self.is_loaded:
            self.history.mark_as_delivered()
        return record

    def expect(self, record: StepDone) -> None:
        """Add a record to the history that this worker is about to write."""
        self.history.add(record)
        self.expected_record = record

    async def _receive_records(self) -> None:
        def on_message(message: Message) -> None:
            self._delivery_count += 1
            self.unread_messages.append(message)
            self._wakeup.set()

        def on_resumed() -> None:
            self._delivery_count = 0
            self.unread_messages.clear()
            # The history has changed some of its records, so this parses their messages again.
            stored = (wire.decode(one.properties, one.body) for _, one in self._read_records)
            self._repeats = Counter(map(_identity, stored))

        try:
            await self.lock.receive(on_message, on_resumed)
        except ClientError as error:
            self.error = error
            self.notify()

    async def _delete_obsolete_records(self) -> None:
        """Delete the history records that are no longer needed.

        These are expired requests for the result, old results that belong to no step, and records
        from before a restart.
        """
        history = self.history
        now_ms = messages.now_ms()
        needed = history.needed_records() if history.restart_count else None
        for one in self._read_records:
            record = one.record
            if record is history.latest_start and record is not history.start:
                needed = None
            if type(record) is Watch and 0 < record.due_ms < now_ms:
                history.pending_requests.pop(record.id, None)
                await one.ack()
                continue
            is_old_stray = record.at_ms < now_ms - STRAY_RESULT_TTL_MS and _is_stray_result(record)
            is_from_before_restart = (
                needed is not None
                and record not in needed
                and not isinstance(record, Query | WorkerMarker)
            )
            if is_old_stray or is_from_before_restart:
                await one.ack()


def _identity(record: Record) -> object:
    """Return what a record is recognized by when it is delivered again."""
    return type(record), astuple(record)


def _is_copy(delivered: Record, written: StepDone) -> bool:
    return type(delivered) is StepDone and _result_key(delivered) == _result_key(written)


def _is_stray_result(record: Record) -> bool:
    return isinstance(record, StepDone | StepFailed) and not record.step_id


def _decoded_size(record: Record) -> int:
    if record.content_type == "application/json":
        return len(record.body) + JSON_ITEM_BYTES * record.body.count(b",")
    return DECODED_SIZE_FACTOR * len(record.body)


def _is_new_start(wakeups: list[DeliveredRecord]) -> bool:
    """Return whether the only wake-up is that of a start, and no worker has had it before."""
    start, message = wakeups[0]
    is_repeated = message.redelivered or start.tries
    return len(wakeups) == 1 and isinstance(start, Start) and not is_repeated
