"""How a worker takes a run and reads its history.

The worker is the exclusive consumer of the history. It acknowledges no record that counts, so all
of them return to the queue when it leaves. It begins by writing a mark: when the mark comes back,
it has read the whole history. The first worker of a run needs no mark, because no worker has
written anything yet, and because it keeps the start's wake-up until it leaves.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

import trio

from leveret.client import AlreadySettled, Channel, ClientError, Connection, Message
from leveret.client.deliveries import Deliveries
from leveret.histories import records
from leveret.histories.history import History
from leveret.histories.records import Record
from leveret.tasks.ids import new_id

from . import messages
from .writer import Writer

NO_TIMEOUT: Final = {"x-consumer-timeout": 0}
"""A worker holds a run for as long as its steps take."""
RECORDS_AT_ONCE: Final = 500
"""A replay lets other tasks run after so many records."""
START_WITHIN_S: Final = 0.05
"""How long a worker waits for the start of a new run, before it reads the history with a mark."""
STRAY_MS: Final = 600_000
"""How long an outcome stays that belongs to no step. Nodes get their answers in this way."""
DEATHS_WITHIN_MS: Final = 600_000
"""Older marks don't count as deaths, because nodes and networks fail now and then."""


class Delivered(NamedTuple):
    """A record or a wake-up, with the message to acknowledge."""

    record: Record
    message: Message

    @classmethod
    def of(cls, message: Message) -> Delivered:
        """Read a message."""
        return cls(Record.of(message.properties, message.body), message)

    async def ack(self) -> None:
        """Remove the message from its queue."""
        with suppress(AlreadySettled):
            await self.message.ack()


class Reader:
    """Fills `history` from the run's queue. stop: set when the worker stops."""

    channel: Channel
    nursery: trio.Nursery

    def __init__(self, stop: trio.Event) -> None:
        self.history = History()
        self.error: ClientError | None = None
        self.arrived: deque[Message] = deque()
        self.queries: list[Delivered] = []
        self.marks: list[Delivered] = []
        """The marks of other workers. They have died, or lost their connections."""
        self.is_loaded = False
        self.deaths = 0
        """How many workers have died lately, since the run last made progress."""
        self.stop = stop
        self._mark = Record(records.MARK, new_id())
        self._own_mark: Delivered | None = None
        self._witness: Message | None = None
        """Becomes stale if the channel is lost."""
        self._news = trio.Event()

    @asynccontextmanager
    async def holding(self, connection: Connection, run: str) -> AsyncIterator[None]:
        """Keep other workers from the run during a block.

        Raises:
            AccessRefused: another worker has the run. NotFound: the run doesn't exist.
        """
        async with (
            connection.channel(confirms=False) as self.channel,
            self.channel.consume(run, prefetch=0, exclusive=True, arguments=NO_TIMEOUT) as stored,
        ):
            try:
                async with trio.open_nursery() as self.nursery:
                    self.nursery.start_soon(self._receive, stored)
                    yield
                    self.nursery.cancel_scope.cancel()
            finally:
                # Before the consumer is cancelled, or the next worker would miss the records that
                # this channel still holds.
                await self.channel.close()

    @property
    def must_leave(self) -> bool:
        """Whether the worker stops, or another worker may have had the run meanwhile."""
        is_stale = self._witness is not None and self._witness.is_stale
        return is_stale or self.error is not None or self.stop.is_set()

    def notify(self) -> None:
        """End `wait`."""
        self._news.set()

    async def wait(self, seconds: float = math.inf) -> None:
        """Wait until a record arrives, or somebody calls `notify`."""
        if seconds == math.inf:
            await self._news.wait()
        else:
            with trio.move_on_after(seconds):
                await self._news.wait()
        self._news = trio.Event()

    async def load(self, writer: Writer, wakeups: list[Delivered]) -> bool:
        """Read the whole history; return False if the worker must leave before that."""
        if await self._is_first(wakeups):
            while self.arrived:
                self.read()
            self.is_loaded = not self.must_leave
            return self.is_loaded
        starts = (message for record, message in wakeups if record.kind == records.START)
        self._mark.after = int(any(message.redelivered for message in starts))
        await writer.write(self._mark)
        read: list[Delivered] = []
        while self._own_mark is None:
            if self.must_leave:
                return False
            if self.arrived:
                read.append(self.read())
                if not len(read) % RECORDS_AT_ONCE:
                    await trio.lowlevel.checkpoint()
            else:
                await self.wait()
        if self.must_leave:
            return False
        self._witness = self._own_mark.message
        since_ms = messages.now_ms() - DEATHS_WITHIN_MS
        for record, _ in reversed(read[:-1]):
            if record.epoch or record.place:
                break
            self.deaths += record.kind == records.MARK and record.at_ms > since_ms
        else:  # the earliest mark says whether the run's first worker has died before it
            self.deaths += next(one for one, _ in read if one.kind == records.MARK).after > 0
        await self._tidy(read)
        self.is_loaded = True
        return True

    async def _is_first(self, wakeups: list[Delivered]) -> bool:
        """Say whether the broker has never delivered the run's start before, from either queue."""
        start, wakeup = wakeups[0]
        if len(wakeups) > 1 or start.kind != records.START or wakeup.redelivered or start.tries:
            return False
        if not self.arrived:
            await self.wait(START_WITHIN_S)
        if not self.arrived or self.arrived[0].redelivered:
            return False
        return self.arrived[0].properties.message_id == start.id

    def read(self) -> Delivered:
        """Add the next record that has arrived to the history, and return it."""
        delivered = Delivered.of(self.arrived.popleft())
        record = delivered.record
        if record.id == self._mark.id:
            self._own_mark = delivered
        elif record.kind == records.MARK:
            self.marks.append(delivered)
        elif self.history.add(record) and record.kind == records.QUERY:
            self.queries.append(delivered)
        return delivered

    async def remove_marks(self) -> None:
        """Show the next worker that this one has left in good order."""
        for mark in (*self.marks, self._own_mark):
            if mark is not None:
                await mark.ack()

    async def _receive(self, stored: Deliveries) -> None:
        def take(message: Message) -> None:
            self._witness = self._witness or message
            self.arrived.append(message)
            self._news.set()

        try:
            await stored.hand_to(take)
        except ClientError as error:
            self.error = error
            self.notify()

    async def _tidy(self, read: list[Delivered]) -> None:
        """Delete old watches and answers, and what a restart has made obsolete."""
        history, now_ms = self.history, messages.now_ms()
        needed = history.needed() if history.restarts else None
        for one in read:
            record = one.record
            if record is history.beginning and record is not history.start:
                needed = None
            is_stray = record.kind in {records.DONE, records.FAILED} and not record.place
            if record.kind == records.WATCH and 0 < record.due_ms < now_ms:
                history.requests.pop(record.id, None)
                await one.ack()
            elif (is_stray and record.at_ms < now_ms - STRAY_MS) or (
                needed is not None and record not in needed and record.kind != records.QUERY
            ):
                await one.ack()
