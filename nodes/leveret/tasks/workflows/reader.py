"""Locks a workflow run for one worker, and reads the run's history.

The worker is the exclusive consumer of the history queue. It doesn't acknowledge the valid records,
so they all return to the queue when it releases the run. It begins by writing a marker record: when
the marker is delivered back, the worker has read the whole history. The first worker of a run needs
no marker, because no worker has written anything yet, and because it keeps the start's wake-up
message until it releases the run.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

import trio

from leveret.client import AlreadySettled, Channel, ClientError, Connection, Message, lowlevel
from leveret.client.deliveries import Deliveries
from leveret.task_protocol.histories import records
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import Record
from leveret.task_protocol.ids import new_id

from . import messages
from .writer import RunWriter

NO_TIMEOUT_CONSUMER_ARGUMENTS: Final = {"x-consumer-timeout": 0}
"""Turns off the consumer timeout, because a worker holds a run for as long as its steps take."""
RECORDS_PER_CHECKPOINT: Final = 500
"""The number of records after which a replay yields to the event loop."""
START_RECORD_TIMEOUT_S: Final = 0.05
"""How long a worker waits for a new run's start record. After that, it reads the history the slower
way, by writing a marker."""
STRAY_OUTCOME_TTL_MS: Final = 600_000
"""How long to keep an outcome record that belongs to no step. Nodes read the replies to their own
requests from such records."""
CRASH_WINDOW_MS: Final = 600_000
"""The maximum age of a leftover marker record that counts as a worker crash. Older markers are
ignored, because nodes and networks fail occasionally."""


class DeliveredRecord(NamedTuple):
    """A history record or wake-up, together with the broker message that delivered it."""

    record: Record
    message: Message

    @classmethod
    def from_message(cls, message: Message) -> DeliveredRecord:
        """Parse the record in a message."""
        return cls(Record.from_message(message.properties, message.body), message)

    async def ack(self) -> None:
        """Remove the message from its queue."""
        with suppress(AlreadySettled):
            await self.message.ack()


class HistoryReader:
    """Reads a run's queue into `history`. The event `stop` is set when the worker stops."""

    channel: Channel
    nursery: trio.Nursery

    def __init__(self, stop: trio.Event) -> None:
        self.history = History()
        self.history.delivered_position = -1
        self.error: ClientError | None = None
        self.unread_messages: deque[Message] = deque()
        self.queries: list[DeliveredRecord] = []
        self.other_workers_markers: list[DeliveredRecord] = []
        """The marker records left by other workers that died or lost their connections."""
        self.is_loaded = False
        self.has_unrecorded_work = False
        """Whether this worker may have begun a function whose outcome it couldn't record."""
        self.recent_crash_count = 0
        """The number of workers that have died recently since the run last made progress."""
        self.stop = stop
        self._marker_record = Record(records.WORKER_MARKER, new_id())
        self._own_marker: DeliveredRecord | None = None
        self._channel_probe: Message | None = None
        """A message received on this reader's channel. It becomes stale if the channel is lost,
        which shows that the run's lock is gone."""
        self._wakeup = trio.Event()

    @asynccontextmanager
    async def lock_run(self, connection: Connection, run: str) -> AsyncIterator[None]:
        """Consume the run's history exclusively for the duration of the block.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
        """
        self.channel = connection.channel(confirms=False)
        lowlevel.open_nowait(self.channel)  # shares a round trip with the consume
        try:
            deliveries = self.channel.consume(
                run, prefetch=0, exclusive=True, arguments=NO_TIMEOUT_CONSUMER_ARGUMENTS
            )
            await lowlevel.start_consumer(deliveries)
            async with trio.open_nursery() as self.nursery:
                self.nursery.start_soon(self._receive_records, deliveries)
                yield
                self.nursery.cancel_scope.cancel()
        finally:
            # Close the channel without cancelling the consumer first. Otherwise the next worker
            # would miss the records that this channel still holds.
            await self.channel.close()

    @property
    def has_lost_lock(self) -> bool:
        """Whether another worker may have the run by now."""
        return self._channel_probe is not None and self._channel_probe.is_stale

    @property
    def must_release_run(self) -> bool:
        """Whether the run must be released, because the worker is stopping or lost the lock."""
        return self.has_lost_lock or self.error is not None or self.stop.is_set()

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
        if await self._is_first_worker(wakeups):
            while self.unread_messages:
                self.read_next()
            self.is_loaded = not self.must_release_run
            return self.is_loaded
        starts = (message for record, message in wakeups if record.kind == records.START)
        self._marker_record.after = int(any(message.redelivered for message in starts))
        await writer.write(self._marker_record)
        read_records: list[DeliveredRecord] = []
        while self._own_marker is None:
            if self.must_release_run:
                return False
            if self.unread_messages:
                read_records.append(self.read_next())
                if not len(read_records) % RECORDS_PER_CHECKPOINT:
                    await trio.lowlevel.checkpoint()
            else:
                await self.wait()
        if self.must_release_run:
            return False
        self._channel_probe = self._own_marker.message
        since_ms = messages.now_ms() - CRASH_WINDOW_MS
        for record, _ in reversed(read_records[:-1]):
            if record.epoch or record.place:
                break
            self.recent_crash_count += (
                record.kind == records.WORKER_MARKER and record.at_ms > since_ms
            )
        else:  # the earliest mark says whether the run's first worker has died before it
            self.recent_crash_count += (
                next(one for one, _ in read_records if one.kind == records.WORKER_MARKER).after > 0
            )
        self.history.lost_workers = self._find_lost_workers()
        await self._delete_obsolete_records(read_records)
        self.is_loaded = True
        return True

    def _find_lost_workers(self) -> list[Record]:
        lost = [marker.record for marker in self.other_workers_markers]
        if self.history.released_position is None:  # the first worker leaves no marker
            lost.append(next((one for one in self.history.events if one.epoch), Record("")))
        return lost

    async def _is_first_worker(self, wakeups: list[DeliveredRecord]) -> bool:
        """Return whether no other worker has had this run yet.

        This is so if neither the start record nor its wake-up message has been delivered before.
        """
        start, wakeup = wakeups[0]
        if len(wakeups) > 1 or start.kind != records.START or wakeup.redelivered or start.tries:
            return False
        if not self.unread_messages:
            await self.wait(START_RECORD_TIMEOUT_S)
        if not self.unread_messages or self.unread_messages[0].redelivered:
            return False
        return self.unread_messages[0].properties.message_id == start.id

    def read_next(self) -> DeliveredRecord:
        """Add the next record that has arrived to the history, and return it."""
        delivered = DeliveredRecord.from_message(self.unread_messages.popleft())
        record = delivered.record
        if record.id == self._marker_record.id:
            self._own_marker = delivered
        elif record.kind == records.WORKER_MARKER:
            self.other_workers_markers.append(delivered)
        elif self.history.add(record) and record.kind == records.QUERY:
            self.queries.append(delivered)
        if delivered.message.redelivered:
            self.history.mark_as_delivered()
        return delivered

    async def remove_markers(self) -> None:
        """Remove all marker records, to show that this worker released the run cleanly."""
        for mark in (*self.other_workers_markers, self._own_marker):
            if mark is not None:
                await mark.ack()

    async def _receive_records(self, deliveries: Deliveries) -> None:
        def on_message(message: Message) -> None:
            self._channel_probe = self._channel_probe or message
            self.unread_messages.append(message)
            self._wakeup.set()

        try:
            await deliveries.hand_to(on_message)
        except ClientError as error:
            self.error = error
            self.notify()

    async def _delete_obsolete_records(self, read_records: list[DeliveredRecord]) -> None:
        """Delete the history records that are no longer needed.

        These are expired requests for the result, old outcomes that belong to no step, and records
        from before a restart.
        """
        history, now_ms = self.history, messages.now_ms()
        needed = history.needed_records() if history.restart_count else None
        for one in read_records:
            record = one.record
            if record is history.latest_start and record is not history.start:
                needed = None
            is_stray = record.kind in {records.STEP_DONE, records.STEP_FAILED} and not record.place
            if record.kind == records.WATCH and 0 < record.due_ms < now_ms:
                history.pending_requests.pop(record.id, None)
                await one.ack()
            elif (is_stray and record.at_ms < now_ms - STRAY_OUTCOME_TTL_MS) or (
                needed is not None and record not in needed and record.kind != records.QUERY
            ):
                await one.ack()
