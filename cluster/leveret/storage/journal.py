"""The journal: one stream of records for all groups of a node, made durable in flushes.

A flush takes everything that was buffered, writes it with one call, syncs once, and tells the
listeners once. While a sync runs the next batch gathers by itself, so the batch size follows the
load and nobody waits for a timer.

`run` is the writer. While it only waits for the disk, a turn of actors writes at its end what they
buffered and begins the sync, for which `run` need not be woken; what takes more is left to it.

As long as the node has no links, the groups hear that a flush is durable when its sync begins, and
the `gate` keeps what follows from that inside the node until the sync has ended: so they work while
the disk does. Nobody else can take part in what they decide, so nobody can miss what a crash takes
back.

A full disk shows where a segment is created (segments are preallocated, or where the file system
cannot do that, given up when a write finds no room). Then a smaller one
is tried, and when there is no room even for that, the reserve becomes the next segment: what
consumers settle must be written to make room again, and stands behind what was published before.
Until a reserve is held again the journal is `blocked`. When the reserve is used up too, it keeps
what it has, promises nothing, tries again twice a second, and goes on unaided.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio

from leveret.actors import this_turn
from leveret.storage.cache import CommandCache
from leveret.storage.disk import Disk
from leveret.storage.end_marker import End, EndMarker
from leveret.storage.errors import SyncFailed
from leveret.storage.files import SegmentFiles
from leveret.storage.gate import Gate
from leveret.storage.log import GroupLog
from leveret.storage.records import HEADER_BYTES, MARK_BYTES, Kind, Record, head
from leveret.storage.recovery import mark_complete, mark_incomplete, recover
from leveret.storage.reserve import Reserve, is_full
from leveret.storage.segments import FOLDER, SEGMENT_BYTES_MAX, Tail, segment_name
from leveret.storage.table import Row

log = logging.getLogger(__name__)

_RETRY_S = 0.5
_SEGMENT_BYTES_MIN = 1 << 16  # on a disk that is nearly full; a file takes some room of its own
_VOUCH_AFTER_S = 1.0
_CHECKPOINT_SPACING = 16
_AHEAD_BYTES_MAX = 8 << 20  # limits what a power loss can take from `written` queues


@dataclass(frozen=True)
class JournalConfig:
    """The journal's limits.

    segment_bytes: size of a segment; larger ones hold more garbage before it can go, smaller ones
        are created (and synced into their folder) more often. An entry that is larger gets a
        segment of its own size.
    flush_bytes_max: a turn takes no more than this, if it is more than one change.
    cache_bytes: commands kept in memory, for all groups together.
    reserve_bytes: room that is held for a full disk. What publishers have under way when they are
        held back must fit, and then what makes room again; 0 for none.
    """

    segment_bytes: int = 64 << 20
    flush_bytes_max: int = 8 << 20
    cache_bytes: int = 64 << 20
    reserve_bytes: int = 0

    def __post_init__(self) -> None:
        if not 1 << 12 <= self.segment_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(
                f"segment_bytes must be between 4 KiB and 1 GiB, not {self.segment_bytes}"
            )
        if not 0 <= self.reserve_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(f"reserve_bytes must be between 0 and 1 GiB, not {self.reserve_bytes}")


class Journal:
    """Every group's log, in one sequence of segments.

    appended: records buffered so far, as a running number.
    durable: the records up to this number survive a power loss.
    blocked: the disk is full: publishers are to be held back, so that the rest of the reserve is
        there for what makes room.
    sealed: the older segments and their sizes in bytes.
    gate: closed while groups are ahead of the disk.
    condemned: the segments that are damaged. damaged_files: how many there were so far.
    is_incomplete: it may lack votes and entries that this node has promised; see `recovery`.
    """

    def __init__(self, disk: Disk, config: JournalConfig) -> None:
        """Use `open`."""
        self._reserve = Reserve(disk, FOLDER, config.reserve_bytes)
        self.appended = 0
        self.durable = 0
        self.blocked = not self._reserve.is_whole
        self.sealed: dict[int, int] = {}
        self.cache = CommandCache(config.cache_bytes)
        self._turn = this_turn()
        self.gate = Gate(self._look, self._turn.at_end)
        self._disk = disk
        self._config = config
        self._logs: dict[int, GroupLog] = {}
        self._written_logs: dict[GroupLog, None] = {}  # since the last sync, in order
        # Changes in the order of the calls; each is written whole or not at all.
        self._buffered: deque[Sequence[Record]] = deque()
        self._tail: Tail | None = None
        self._last_number = 0
        self._written = 0  # running number of the last record handed to the kernel
        self._syncing = 0  # that of the last one in the sync that was begun last
        self._failed: Exception | None = None
        self._is_stuck = False  # not even the reserve has room for the next change
        self._idle: trio.CancelScope | None = None
        """In which the writer waits for the disk, and leaves the writing to turns."""
        self._has_synced = trio.lowlevel.ParkingLot()
        self._gave_reserve = trio.lowlevel.ParkingLot()
        self._durable_listeners: list[Callable[[], None]] = []
        self._blocked_listeners: list[Callable[[bool], None]] = []
        self._segment_listeners: list[Callable[[], None]] = []
        self.files = SegmentFiles(disk)
        self.condemned: set[int] = set()
        self.damaged_files = 0
        self.is_incomplete = False
        self._end_marker = EndMarker(disk)

    @classmethod
    async def open(cls, disk: Disk, config: JournalConfig) -> Journal:
        """Read what `disk` holds; all of it is durable afterwards.

        Raises:
            CorruptJournal: whole records contradict each other.
            SyncFailed: the disk failed.
        """
        recovered = await recover(disk)
        journal = cls(disk, config)
        journal.sealed = recovered.sealed
        journal._last_number = recovered.last_number
        for number, group in recovered.groups.items():
            journal.log(number).restore(group.saved, group.table, group.fetched)
            journal.log(number).damaged = group.damaged
        journal.is_incomplete = recovered.is_incomplete
        for number, offset in recovered.damaged.items():
            journal.condemn(number, offset)
        return journal

    @property
    def is_empty(self) -> bool:
        """Whether nothing was ever written here."""
        return self._last_number == 0 and not self._buffered

    @property
    def logs(self) -> Sequence[GroupLog]:
        """The logs of all groups seen so far."""
        return list(self._logs.values())

    def log(self, group: int) -> GroupLog:
        """Return the log of a group, empty if the group is new."""
        found = self._logs.get(group)
        if found is None:
            found = self._logs[group] = GroupLog(group, self)
        return found

    def on_durable(self, listener: Callable[[], None]) -> None:
        """Call `listener` on the loop after each sync, with all numbers up to date.

        With `gate.runs_ahead`, it is called when the sync begins, and `durable` lags behind.
        """
        self._durable_listeners.append(listener)

    def on_blocked(self, listener: Callable[[bool], None]) -> None:
        """Call `listener` with the new value when `blocked` changes."""
        self._blocked_listeners.append(listener)

    def on_segment(self, listener: Callable[[], None]) -> None:
        """Call `listener` when a segment has taken its room; nothing else here takes any."""
        self._segment_listeners.append(listener)

    @property
    def room_bytes(self) -> int:
        """What can be written behind all that is buffered, without the reserve."""
        tail_bytes = 0 if self._tail is None else self._tail.room
        return tail_bytes + self._disk.free_bytes() - sum(map(_size, self._buffered))

    @property
    def disk_blocked_s(self) -> float:
        """How long slow reads and writes have blocked the event loop so far."""
        return self._disk.blocked_s

    def probe(self) -> None:
        """Write and sync a record that changes nothing, to see how long the disk takes."""
        self.buffer([self.log(0).commit_record()])

    async def wait_durable(self, number: int) -> None:
        """Wait until the records up to `number` (as in `appended`) are durable.

        Raises:
            SyncFailed: they never will be.
        """
        while self.durable < number:
            if self._failed is not None:
                raise self._failed
            await self._has_synced.park()

    async def stay_behind(self) -> None:
        """Let groups be ahead of the disk no more; return when they are not.

        Raises:
            SyncFailed: the disk never will have what they have.
        """
        self.gate.runs_ahead = False
        if self.gate.is_closed:
            await self.wait_durable(self._written)

    async def run(self) -> None:
        """Write and sync for ever. On Cancelled nothing is lost that was promised.

        Raises:
            SyncFailed: end the process. Running again raises it again.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._vouch)
                nursery.start_soon(self._keep_reserve)
                await self._write_and_sync()
        except BaseExceptionGroup:
            if self._failed is not None:
                raise self._failed from None
            raise

    def close(self) -> None:
        """Close all files; what is buffered is dropped."""
        if self._tail is not None:
            self._tail.close()
            self._tail = None
        self.files.close_all()
        self._end_marker.close()
        self._reserve.close()

    # For the logs

    def buffer(self, records: Sequence[Record]) -> None:
        """Take the records of one change, to be written whole or not at all."""
        self._buffered.append(records)
        self.appended += len(records)
        if self._idle is None or (self._syncing > self.durable and not self.gate.runs_ahead):
            return  # the next flush takes it
        if not self._turn.at_end(self._write_now):
            self._wake_writer()

    def read(self, group: int, row: Row) -> bytes | None:
        """Return the command of an entry from its segment; None if it is damaged."""
        command = self.files.read_entry(group, row)
        if command is None:
            self.condemn(row.segment, row.offset)
        return command

    # Damage

    def condemn(self, segment: int, offset: int) -> None:
        """Note that a segment is damaged at `offset`, so that `reclaim` empties and deletes it."""
        if segment in self.condemned:
            return
        self.condemned.add(segment)
        self.damaged_files += 1
        log.warning(
            "a journal file is damaged; check this node's disk. The node replaces the file, and "
            "repairs what it still needs of it",
            extra={"file": segment_name(segment), "offset": offset},
        )
        if self._tail is not None and self._tail.number == segment:
            self._tail.end_here()
            self.probe()

    def durable_sizes(self) -> dict[int, int]:
        """Return all segments, and how many of their bytes are durable."""
        if self._tail is None or not self._tail.durable:
            return self.sealed
        return {**self.sealed, self._tail.number: self._tail.durable}

    async def mark_incomplete(self) -> None:
        """Set `is_incomplete` durably, before acknowledged entries are given up."""
        self.is_incomplete = True
        await mark_incomplete(self._disk)

    async def mark_complete(self) -> None:
        """Clear `is_incomplete`, once all that is buffered is durable."""
        self.probe()  # the new segment's checkpoint comes after every gap
        await self.wait_durable(self.appended)
        if self.is_incomplete:
            self.is_incomplete = False
            await mark_complete(self._disk)

    # For the reclaimer

    async def drop(self, numbers: Sequence[int]) -> None:
        """Give up sealed segments that hold nothing of worth, and remove their files.

        The records that made them worthless were buffered before, so once the DROP is durable
        they are too: after a crash the journal is whole without the files.
        """
        self.buffer([Record(Kind.DROP, 0, number, 0) for number in numbers])
        await self.wait_durable(self.appended)
        for number in numbers:
            self.files.close(number)
            self.condemned.discard(number)
            with suppress(FileNotFoundError):
                self._disk.remove(segment_name(number))

    # The writer

    async def _write_and_sync(self) -> None:
        while self._failed is None:
            if self._written > self.durable:  # perhaps from a run that was cancelled in its sync
                assert self._tail is not None
                self._syncing = self._written
                await self._sync(self._tail.sync)
            elif self._buffered:
                await self._write()
            else:
                await self._stand_by()
        raise self._failed

    async def _stand_by(self) -> None:
        """Let turns write, and wait for the syncs that they begin, until the writer is needed."""
        tail = self._tail
        try:
            with trio.CancelScope() as self._idle:
                if tail is None:
                    await trio.sleep_forever()
                else:
                    while True:
                        await self._sync(tail.synced)
        finally:
            self._idle = None

    def _wake_writer(self) -> None:
        idle, self._idle = self._idle, None
        if idle is not None:
            idle.cancel()

    def _write_now(self) -> None:
        """Write what a turn had to store, and begin the sync; else leave it to the writer."""
        if self._idle is None or (self._written == self.durable and not self._buffered):
            return
        tail, is_syncing = self._tail, self._syncing > self.durable
        if is_syncing and (
            tail is None
            or not self.gate.runs_ahead
            or tail.unsynced_bytes >= _AHEAD_BYTES_MAX
            or not self._fits(tail)
        ):
            return  # the next flush takes it
        try:
            if tail is not None and self._begin(tail, is_syncing=is_syncing):
                return
        except Exception as error:  # noqa: BLE001 - it ends `run`, and not whose turn it was
            self._failed = error
        self._wake_writer()

    def _begin(self, tail: Tail, *, is_syncing: bool) -> bool:
        """Write a flush, and begin a sync if none is under way; False if the writer has to."""
        if self._buffered:
            if not self._fits(tail):
                return False
            try:
                flush = self._put(tail, ())
            except OSError:
                return False  # nothing was written: the writer tries again, and sees to the reason
            self._note_written(tail, (), *flush)
        if not is_syncing:
            if not tail.begin_sync():
                return False
            self._syncing = self._written
        if self.gate.runs_ahead:
            self.gate.close(self._written)
            self._tell_synced()
        return True

    async def _write(self) -> None:
        """Write one flush into the page cache, or wait a while if there is no room for it."""
        tail = None
        try:
            tail, opening = self._tail_with_room()
            flush = self._put(tail, opening)
        except OSError as error:
            if not is_full(error):
                raise
            if tail is not None and self._leave(tail):
                return
            if not self._is_stuck:
                self._is_stuck = True
                log.warning(
                    "the disk is full, and the node has used up its emergency reserve "
                    "(storage.reserve_bytes). The node cannot store anything until you free some "
                    "disk space"
                )
            self._note_blocked()
            await trio.sleep(_RETRY_S)
            return
        self._is_stuck = False
        self._note_blocked()
        self._note_written(tail, opening, *flush)

    def _put(self, tail: Tail, opening: Sequence[Record]) -> tuple[int, list[Record], list[int]]:
        """Write the next flush; return its changes, its records and where these lie."""
        changes, records = self._next_flush(tail, opening)
        return changes, records, tail.write(records)

    def _note_written(
        self,
        tail: Tail,
        opening: Sequence[Record],
        changes: int,
        records: list[Record],
        offsets: list[int],
    ) -> None:
        for _ in range(changes):
            self._written += len(self._buffered.popleft())
        first = len(opening)
        for record, offset in zip(records[first:], offsets[first:], strict=True):
            if record.kind == Kind.DROP:
                self.sealed.pop(record.number, None)
            else:
                found = self._logs[record.group]
                found.written(record, tail.number, offset)
                self._written_logs[found] = None
        if opening:
            for listener in self._segment_listeners:
                listener()

    def _leave(self, tail: Tail) -> bool:
        """Go on in another segment, as there is no room left for this one; False if there is none.

        That is so where the file system does not hold the room of a preallocated file.
        """
        if tail.durable:
            tail.end_here()
            return True
        # The next flush begins the segment; the reserve takes the place of its file.
        needed_bytes = MARK_BYTES + _size(self._opening()) + _size(self._buffered[0])
        if not self._has_reserve(needed_bytes + self._commits_bytes()):
            return False
        tail.close()
        self._tail = self._use_reserve(tail.number)
        return True

    def _tail_with_room(self) -> tuple[Tail, Sequence[Record]]:
        """Return a tail that takes the next change, and what a new one must begin with.

        Raises:
            OSError: no segment could be created.
        """
        tail = self._tail
        if tail is not None and self._fits(tail):
            return tail, ()
        size = _size(self._buffered[0]) + self._commits_bytes()
        opening = self._opening()
        if tail is None or tail.durable:
            tail = self._create_tail(MARK_BYTES + _size(opening) + size)
            if self._tail is not None:
                self._tail.seal()
                self.sealed[self._tail.number] = self._tail.durable
            self._tail = tail
            self._last_number = tail.number
        return tail, opening

    def _fits(self, tail: Tail) -> bool:
        """Whether a segment that was begun takes the next change."""
        size = _size(self._buffered[0]) + len(self._logs) * HEADER_BYTES
        return tail.durable > 0 and size <= tail.room

    def _opening(self) -> list[Record]:
        """Return what a segment must begin with."""
        return self._restated(self.durable_sizes())

    def _restated(self, older: dict[int, int]) -> list[Record]:
        records = [head(older)]
        for group, found in self._logs.items():
            records += found.saved.records(group)
        return records

    def _create_tail(self, needed_bytes: int) -> Tail:
        """Create the next segment: a smaller one where there is no room for a whole one.

        What consumers settle is written too, and is what makes room again: it must not wait for
        as much room as a whole segment takes.
        """
        number = self._last_number + 1
        capacity = max(self._config.segment_bytes, needed_bytes)
        while True:
            try:
                return Tail.create(self._disk, number, capacity)
            except OSError as error:
                if not is_full(error):
                    raise
                smaller = max(capacity // 4, needed_bytes, _SEGMENT_BYTES_MIN)
                if smaller < capacity:
                    capacity = smaller
                elif self._has_reserve(needed_bytes):
                    return self._use_reserve(number)
                else:
                    raise

    def _use_reserve(self, number: int) -> Tail:
        """Make the reserve segment `number`."""
        file = self._reserve.turn_into(segment_name(number))
        self._gave_reserve.unpark_all()
        return Tail(number, file, self._reserve.size_bytes)

    def _has_reserve(self, needed_bytes: int) -> bool:
        return 0 < self._reserve.size_bytes >= needed_bytes and self._reserve.is_whole

    def _next_flush(self, tail: Tail, opening: Sequence[Record]) -> tuple[int, list[Record]]:
        """Return how many changes fit into the next flush, and all its records."""
        records = list(opening)
        changes = 0
        if len(self._buffered) == 1:  # the first one goes whatever its size
            records += self._buffered[0]
            changes = 1
        else:
            room = min(tail.room - _size(opening), self._config.flush_bytes_max)
            size = self._commits_bytes()
            for change in self._buffered:
                size += _size(change)
                if changes and size > room:
                    break
                records += change
                changes += 1
        if changes == len(self._buffered):
            # Only behind everything else: a commit index may speak of an entry still buffered.
            for found in self._logs.values():
                if found.commit_index != found.saved.commit:
                    records.append(found.commit_record())
        return changes, records

    def _commits_bytes(self) -> int:
        return len(self._logs) * HEADER_BYTES

    async def _sync(self, sync: Callable[[], Awaitable[None]]) -> None:
        """Wait for a sync, behind which nothing is written before it ends; tell of it."""
        try:
            await sync()
        except SyncFailed as error:
            self._failed = error
            self._has_synced.unpark_all()
            raise
        with self._turn:
            self._note_synced()

    def _look(self) -> None:
        """See whether the disk is done, before anybody waits for it."""
        tail = self._tail
        if tail is not None and tail.has_synced():
            self._note_synced()

    def _note_synced(self) -> None:
        self.durable = self._syncing
        if self._end_marker.last.segment != self._last_number:
            self._mark_end()
        self._has_synced.unpark_all()
        was_ahead = self.gate.is_closed
        if was_ahead:
            self.gate.open(self.durable)
        if self._written_logs or not was_ahead:
            self._tell_synced()
        if self._buffered or self._written > self.durable:
            self._turn.at_end(self._write_now)

    def _tell_synced(self) -> None:
        """Have the groups go on with what was written."""
        for found in self._written_logs:
            found.synced()
        self._written_logs.clear()
        for listener in self._durable_listeners:
            listener()

    async def _vouch(self) -> None:
        """Once a second, and after the last write, note how far the journal is durable.

        Without that, damage in the last flush could look like a torn write. Not synced: it costs
        the disk nothing now, and the kernel writes it soon.
        """
        while True:
            await self._has_synced.park()
            seen = -1
            while seen != self.durable:
                seen = self.durable
                self._mark_end()
                await self._end_marker.sync_once()
                await trio.sleep(_VOUCH_AFTER_S)
                self.checkpoint(spacing=_CHECKPOINT_SPACING)
            tail = self._tail
            if tail is not None and not tail.is_vouched and self._written == self.durable:
                self._write_unsynced(tail, ())

    def checkpoint(self, *, spacing: int = 0) -> None:
        """Restate what damage to earlier records must not lose (see `recovery`); not synced.

        spacing: only if so many times its size was written since the last one.
        """
        tail = self._tail
        if tail is None or not tail.durable:
            return
        size = len(self._logs) * 4 * HEADER_BYTES
        if tail.size - tail.checkpoint_at > spacing * size:
            self._write_unsynced(tail, self._restated(self.sealed))
            tail.checkpoint_at = tail.size
        self._mark_end()

    def _write_unsynced(self, tail: Tail, records: Sequence[Record]) -> None:
        if tail.room >= _size(records):
            try:
                tail.write(records)
            except OSError as error:
                if not is_full(error):
                    raise

    def _mark_end(self) -> None:
        tail = self._tail
        if tail is None or not tail.durable:
            return
        end = self._end_marker.last
        if end.segment != tail.number:
            end = End(tail.number)
            with suppress(FileNotFoundError):
                if self.files.open(tail.number).read(tail.capacity - 1, 1):
                    end = end._replace(file_bytes=tail.capacity)
        self._end_marker.write(end._replace(durable=tail.durable))

    async def _keep_reserve(self) -> None:
        """Take the reserve back when there is room for it, and for as much again.

        Else it would be given up again at the next segment, and publishers held back and let go
        in turn.
        """
        while True:
            if self._reserve.is_whole:
                await self._gave_reserve.park()
            await trio.sleep(_RETRY_S)
            self._reserve.take(spare_bytes=self._reserve.size_bytes)
            self._note_blocked()

    def _note_blocked(self) -> None:
        """See whether publishers are to be held back, and say so if that is new."""
        blocked = self._is_stuck or not self._reserve.is_whole
        if blocked == self.blocked:
            return
        self.blocked = blocked
        log.warning(
            "the disk is full: publishers have to wait until there is free space"
            if blocked
            else "the disk has free space again: publishers can continue"
        )
        for listener in self._blocked_listeners:
            listener(blocked)


def _size(records: Sequence[Record]) -> int:
    size = len(records) * HEADER_BYTES
    for record in records:
        size += len(record.payload)
    return size
