"""The log of one Raft group: its laws, and where its entries lie.

In memory an entry is a row of 24 bytes; its command is in a segment, and for a while in the
journal's cache. Every change is buffered in the journal in the order of the calls and is valid in
memory at once; `durable_index` says how far a power loss leaves it.

Must not know: files, flushes, other groups.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Protocol

import trio

from leveret.storage.cache import CommandCache
from leveret.storage.errors import DamagedEntry, LogViolation, NoSuchEntry
from leveret.storage.gate import Gate
from leveret.storage.records import PAYLOAD_BYTES_MAX, Kind, Record, new_record
from leveret.storage.table import UNWRITTEN, EntryTable, Row

_TERM_MAX = (1 << 32) - 1
_COMMIT_WITHIN_S = 5.0
_LOOK_EVERY_S = 0.01


class Sink(Protocol):
    """What a log needs of the journal."""

    cache: CommandCache
    gate: Gate

    def buffer(self, records: Sequence[Record]) -> None:
        """Take records that are to be written in this order, and all of them or none."""

    def read(self, group: int, row: Row) -> bytes | None:
        """Return the command of an entry that was written; None if it is damaged."""


class Saved:
    """What the records *written* so far say of one group; replaying them ends with the same.

    It lags behind the log's own fields by what is buffered. A new segment begins with it, so that
    the older segments are not needed to know it.
    """

    __slots__ = ("commit", "first", "last", "term", "voted_for")

    def __init__(self) -> None:
        self.term = 0
        self.voted_for: int | None = None
        self.commit = 0
        self.first = 1
        self.last = 0

    def apply(self, kind: int, index: int, term: int) -> None:
        """Take in one record of the group."""
        if kind == Kind.ENTRY:
            self.last = index
        elif kind == Kind.COMMIT:
            self.commit = index
        elif kind == Kind.VOTE:
            self.term = term
            self.voted_for = index - 1 if index else None
        elif kind == Kind.TRUNCATE:
            self.last = index - 1
        elif kind in (Kind.TRIM, Kind.RESET):
            self.first = index
            # What a snapshot stands for is committed, though its own record may be lost.
            self.commit = max(self.commit, index - 1)
            if kind == Kind.RESET:
                self.last = index - 1

    def records(self, group: int) -> list[Record]:
        """Return the records that say all of this anew."""
        vote = 0 if self.voted_for is None else self.voted_for + 1
        return [
            Record(Kind.VOTE, group, vote, self.term),
            Record(Kind.TRIM, group, self.first, 0),
            Record(Kind.TRUNCATE, group, self.last + 1, 0),
            Record(Kind.COMMIT, group, self.commit, 0),
        ]


class GroupLog:
    """Entries, vote and commit index of one group on this node.

    first_index, last_index: the log holds exactly these; empty when last is first - 1.
    durable_index: entries up to this one survive a power loss, or nobody outside hears of them
        before they do (see `gate`).
    live: set by the machine's owner *after* the machine's state is restored: the indexes of
        entries whose commands are still needed. Those stay readable below `first_index` too.
        An index once left out must never come back. None: everything is needed.
    gate: closed while groups are ahead of the disk.
    early_index: the machine may apply entries up to this one before they are committed.
    is_taken_back: the log has lost such an entry, so the machine's state is void.
    damaged: the entries that can't be read until `repair`, with their terms. None: not even the
        term is certain, and `term_at` must not be asked.
    lost: those of them that are live, and of which no node has a whole copy.
    on_damage: called when `damaged` grows.
    """

    def __init__(self, number: int, sink: Sink) -> None:
        self.number = number
        self.first_index = 1
        self.last_index = 0
        self.durable_index = 0
        self.term = 0
        self.voted_for: int | None = None
        self.commit_index = 0
        self.early_index = 0
        self.is_taken_back = False
        self._takebacks = 0
        self.live: Callable[[], Iterable[int]] | None = None
        self.left_through = 0
        """The newest segment that holds, for nobody, what this node had of a group that it left."""
        self.damaged: dict[int, int | None] = {}
        self.lost: set[int] = set()
        self.on_damage: Callable[[], None] = lambda: None
        self.gate = sink.gate
        self.saved = Saved()
        self.table = EntryTable()
        # Fetched live entries that do not join the rows yet (see `keep`).
        self.fetched: dict[int, Row] = {}
        self._sink = sink
        # Commands that only the journal's buffer holds, by index.
        self._unwritten: dict[int, Record] = {}
        # The one that was added last, since it is read soon: to be applied, and to be delivered.
        self._latest: Record | None = None
        # Invariant: durable_index <= _written_index <= last_index (or first_index - 1).
        self._written_index = 0

    def restore(self, saved: Saved, table: EntryTable, fetched: dict[int, Row]) -> None:
        """Take over what recovery read; all of it is durable."""
        self.saved = saved
        self.table = table
        self.fetched = fetched
        self.term = saved.term
        self.voted_for = saved.voted_for
        self.commit_index = saved.commit
        self.first_index = saved.first
        self.last_index = self.durable_index = self._written_index = saved.last

    # What consensus does

    def append(self, command: bytes, index: int, term: int) -> None:
        """Add an entry at the end.

        Raises:
            LogViolation: `index` leaves a gap or is taken, or `term` is below the last entry's.
        """
        if index != self.last_index + 1:
            raise self._violation(
                f"cannot append entry {index} to the log: expected entry {self.last_index + 1}"
            )
        self._sink.buffer((self._add(command, index, term),))

    def truncate_from(self, index: int) -> None:
        """Forget the entries from `index` on (a new leader's log differs there).

        Raises:
            LogViolation: one of them is committed or was trimmed.
        """
        if index > self.last_index:
            return
        if index <= self.commit_index or index < self.first_index:
            raise self._violation(
                f"cannot truncate the log at entry {index}, because the entries up to "
                f"{self.commit_index} are committed"
            )
        self._forget_from(index)
        self.last_index = index - 1
        self._buffer(Record(Kind.TRUNCATE, self.number, index, 0))

    def save_vote(self, term: int, voted_for: int | None) -> None:
        """Remember the current term and the vote given in it.

        Raises:
            LogViolation: the term falls, or a vote of this term is changed.
        """
        if (term, voted_for) == (self.term, self.voted_for):
            return
        if term < self.term or (term == self.term and self.voted_for is not None):
            raise self._violation(
                f"this node tried to cast an invalid Raft vote (term {term}, candidate "
                f"{voted_for}); please report this. Its last vote was in term {self.term}, for "
                f"candidate {self.voted_for}"
            )
        self.term, self.voted_for = term, voted_for
        vote = 0 if voted_for is None else voted_for + 1
        self._buffer(Record(Kind.VOTE, self.number, vote, term))

    def save_commit(self, index: int) -> None:
        """Remember that entries up to `index` are committed; lower than before is ignored.

        Lazy: written with the next record of any group, never alone. It may be lost with a crash,
        which costs nothing: the leader tells it again.

        Raises:
            LogViolation: `index` is beyond the log's end.
        """
        if index > self.last_index:
            raise self._violation(
                f"cannot mark the entries up to {index} as committed, because the log ends at "
                f"entry {self.last_index}"
            )
        self.commit_index = max(self.commit_index, index)

    def trim(self, index: int) -> None:
        """Let the log begin at `index`; earlier entries stay readable while they are live.

        Only after a snapshot of entry `index` - 1 or later was saved; they then count as committed.

        Raises:
            LogViolation: the log ends before `index` - 1.
        """
        if index <= self.first_index:
            return
        if index > self.last_index + 1:
            raise self._violation(
                f"cannot delete the log entries before entry {index}, because the log ends at "
                f"entry {self.last_index}"
            )
        self.first_index = index
        self.commit_index = max(self.commit_index, index - 1)
        self._buffer(Record(Kind.TRIM, self.number, index, 0))

    def reset(self, entries: Sequence[tuple[bytes, int, int]]) -> None:
        """Replace the log by `entries` (command, index, term), after a snapshot was installed.

        Atomic: after a crash all of it happened or none. Committed entries before the new ones
        stay readable while they are live, and so do those that `keep` brought.

        Raises:
            LogViolation: the new log has gaps or ends before the commit index.
        """
        base = entries[0][1] if entries else 1
        last_index = base + len(entries) - 1
        if last_index < self.commit_index:
            raise self._violation(
                "cannot replace the Raft log, because committed entries would be lost. Entries up "
                f"to {self.commit_index} are committed, but the replacement ends at entry "
                f"{last_index}"
            )
        self._forget_from(min(base, self.commit_index + 1))
        self.table.merge(row for index, row in self.fetched.items() if index < base)
        self.fetched = {}
        for index in [index for index in self._unwritten if index >= base]:
            del self._unwritten[index]
        records = [Record(Kind.RESET, self.number, base, self.commit_index)]
        self.first_index, self.last_index = base, base - 1
        self.commit_index = max(self.commit_index, base - 1)
        self.durable_index = self._written_index = base - 1
        for command, index, term in entries:
            if index != self.last_index + 1:
                raise self._violation(
                    "cannot replace the Raft log, because the new entries have a gap: entry "
                    f"{index} comes right after entry {self.last_index}"
                )
            records.append(self._add(command, index, term))
        self._buffer(*records)

    def forget(self) -> None:
        """Have no entries any more, as in a new folder, but keep the term and the vote given in it.

        For a group that this node has left. Atomic; older entries are not readable any longer.
        """
        self.left_through = max(self.table.segments, default=self.left_through)
        self._forget_from(1)
        self.fetched = {}
        self._unwritten.clear()
        self.first_index, self.last_index, self.commit_index = 1, 0, 0
        self._buffer(Record(Kind.RESET, self.number, 1, 0), Record(Kind.COMMIT, self.number, 0, 0))

    def keep(self, command: bytes, index: int, term: int) -> None:
        """Store a live entry that a snapshot names, and that this log may have or not.

        For an install: fetch and `keep` the live entries, then save the snapshot, then `reset`.
        The entry is committed. So if the log has it, uncommitted as far as was known, all of the
        log before it is committed, too; `reset` leaves that readable.

        Raises:
            LogViolation: the log has another entry there.
        """
        self.repair(command, index, term)
        if index in self:
            if self.table.find(index) >= 0 and self.term_at(index) != term:
                saved_term = self.term_at(index)
                raise self._violation(
                    f"received entry {index} with term {term}, but the log already has that entry "
                    f"with term {saved_term}"
                )
            if self.commit_index < index <= self.last_index:
                self.commit_index = index
                self._buffer(Record(Kind.COMMIT, self.number, index, 0))
            return
        record = Record(Kind.KEEP, self.number, index, term, command)
        self._unwritten[index] = record
        self._buffer(record)

    def begin_again(self) -> None:
        """Note that the machine starts again from what is committed, after `is_taken_back`."""
        self.is_taken_back, self.early_index = False, 0

    # Damage

    def repair(self, command: bytes, index: int, term: int) -> None:
        """Store a whole copy of an entry, if it is still damaged and may have this term."""
        if index not in self.damaged or self.damaged[index] not in {None, term}:
            return
        del self.damaged[index]
        self.lost.discard(index)
        if self.fetched.pop(index, None) is None:
            self.table.merge([Row(index, term, UNWRITTEN, 0, len(command))])
        self._unwritten[index] = record = Record(Kind.KEEP, self.number, index, term, command)
        self._buffer(record)

    def mark_damaged(self, terms: Mapping[int, int | None]) -> None:
        """Note that these committed entries must be repaired, whether the log has them or not."""
        if not terms:
            return
        self.join_fetched()
        rows = []
        for index, term in terms.items():
            position = self.table.find(index)
            row = Row(index, 0, UNWRITTEN, 0, 0) if position < 0 else self.table.row(position)
            rows.append(row._replace(term=term or row.term))
        self.table.merge(rows)
        self.damaged.update(terms)
        self.on_damage()

    def learn_terms(self, terms: Mapping[int, int]) -> None:
        """Take the terms of damaged entries from a snapshot that was made of this log."""
        self.mark_damaged({at: term for at, term in terms.items() if at in self.damaged})

    def forget_damaged(self, live: Container[int]) -> None:
        """Forget the damaged entries that are neither in the log nor live."""
        dead = {at for at in self.damaged if at < self.first_index and at not in live}
        if dead:
            self.join_fetched()
            self.table.select([index not in dead for index in self.table.indexes])
            self.damaged = {at: term for at, term in self.damaged.items() if at not in dead}
            self.lost -= dead

    def realign(self, index: int, term: int, previous_term: int) -> None:
        """Make the log continue a snapshot of entry `index`, and keep all that agrees with it.

        Entries between the snapshot and the log's start must have been repaired before.
        """
        commit, records = self.commit_index, []
        if not self.agrees(index, term):
            cut = commit + 1 if index > commit else index - 1
            self._forget_from(cut)
            self.last_index = self.durable_index = self._written_index = index
            self.commit_index = index
            records += [
                Record(Kind.TRUNCATE, self.number, cut, 0),
                Record(Kind.TRUNCATE, self.number, index + 1, 0),
            ]
        self.first_index, self.commit_index = index - 1, max(self.commit_index, index)
        self.table.merge([self.fetched.pop(at) for at in list(self.fetched) if at <= index])
        self.mark_damaged(
            {
                at: of
                for at, of in ((index - 1, previous_term), (index, term))
                if self.table.find(at) < 0 or at in self.damaged
            }
        )
        self._buffer(*records, Record(Kind.TRIM, self.number, index - 1, 0), self.commit_record())

    def agrees(self, index: int, term: int) -> bool:
        """Whether the log has had the committed entry `index` of this term."""
        known = self.known_term(index) if index >= self.first_index else None
        return index <= self.commit_index if known is None else known == term

    def row(self, index: int) -> Row | None:
        """Return where an entry lies; None if the log lacks it."""
        position = self.table.find(index)
        return self.fetched.get(index) if position < 0 else self.table.row(position)

    def known_term(self, index: int) -> int | None:
        """Return the term of an entry; None if the log lacks it, or its term is not certain."""
        position = self.table.find(index)
        return None if position < 0 else self.damaged.get(index, self.table.terms[position])

    # What readers ask

    async def wait_committed(self) -> bool:
        """Wait until the early entries in the machine's present state are committed and durable.

        Call it before you store anything that depends on this state.
        Returns False if they are lost, or if it takes too long.
        """
        if self.is_taken_back:
            return False
        index, takebacks = self.early_index, self._takebacks
        for _ in range(int(_COMMIT_WITHIN_S / _LOOK_EVERY_S)):
            if takebacks != self._takebacks:
                break
            if index <= min(self.commit_index, self.durable_index):
                return True
            await trio.sleep(_LOOK_EVERY_S)
        return False

    def __contains__(self, index: int) -> bool:
        """Whether `command_at(index)` has an answer."""
        return self.table.find(index) >= 0 or index in self._unwritten or index in self.fetched

    def term_at(self, index: int) -> int:
        """Return the term of an entry. Raises NoSuchEntry."""
        terms = self.table.terms
        if self.first_index <= index <= self.last_index:  # the last rows, without gaps
            return terms[index - self.last_index - 1]
        position = self.table.find(index)
        if position < 0:
            raise self._missing(index)
        return terms[position]

    def command_at(self, index: int, *, is_passing: bool = False) -> bytes:
        """Return the command of an entry, from memory or from its segment.

        is_passing: the reader won't come back to this entry, so it isn't worth room in the cache.

        Raises:
            NoSuchEntry: it is neither in the log nor live.
            DamagedEntry: the disk returned something else than was written.
        """
        latest = self._latest
        if latest is not None and latest.number == index:
            return latest.payload
        unwritten = self._unwritten.get(index)
        if unwritten is not None:
            return unwritten.payload
        table, cache = self.table, self._sink.cache
        position = table.find(index)
        row = None
        if position < 0:
            row = self.fetched.get(index)
            if row is None:
                raise self._missing(index)
            command = cache.get(row.segment, row.offset)
        else:
            command = cache.get(table.segments[position], table.offsets[position])
        if command is None:
            row = row or table.row(position)
            if index in self.damaged:
                raise DamagedEntry(self.number, index, is_lost=index in self.lost)
            command = self._sink.read(self.number, row)
            if command is None:
                self.damaged[index] = row.term
                self.on_damage()
                raise DamagedEntry(self.number, index)
            (cache.put_passing if is_passing else cache.put)(row.segment, row.offset, command)
        return command

    def entries(self, start: int, stop: int, *, bytes_max: int) -> list[tuple[bytes, int, int]]:
        """Return (command, index, term) of the entries in [start, stop) as far as the log goes.

        bytes_max: stop when the commands have this many bytes; the first one always comes.

        The list ends before a damaged entry, so it may be empty.

        Raises:
            NoSuchEntry: `start` was trimmed: the reader needs a snapshot.
        """
        if start < self.first_index:
            raise self._missing(start)
        latest = self._latest
        if latest is not None and start == latest.number == self.last_index < stop:
            return [(latest.payload, start, latest.term)]
        found: list[tuple[bytes, int, int]] = []
        lengths, terms = self.table.lengths, self.table.terms
        unwritten = self._unwritten
        size = 0
        for index in range(start, min(stop, self.last_index + 1)):
            position = index - self.last_index - 1  # from the end: the last rows have no gaps
            size += lengths[position]
            if found and size > bytes_max:
                break
            record = unwritten.get(index)
            try:
                command = self.command_at(index) if record is None else record.payload
            except DamagedEntry:
                break
            found.append((command, index, terms[position]))
        return found

    # What the journal and the reclaimer do

    def written(self, record: Record, segment: int, offset: int) -> None:
        """Take note that a buffered record now lies at `offset` of `segment`."""
        kind, _, index, term, payload = record
        if kind == Kind.ENTRY:
            self.saved.last = index
        else:
            self.saved.apply(kind, index, term)
        if kind not in (Kind.ENTRY, Kind.KEEP):
            return
        is_waited_for = self._unwritten.get(index) is record
        if is_waited_for:
            del self._unwritten[index]
            self._sink.cache.put(segment, offset, payload)
        if kind == Kind.ENTRY:
            if is_waited_for:
                # Of the log itself, the rows are the last ones and have no gaps.
                at = index - self.last_index - 1
                at = at if index >= self.first_index else self.table.find(index)
                self.table.place(at, segment, offset)
                self._written_index = index
            return
        position = self.table.find(index)
        if position >= 0:
            # Moved by the reclaimer, unless the entry has been replaced since.
            if self.table.terms[position] == term:
                self.table.place(position, segment, offset)
        elif is_waited_for:
            self.fetched[index] = Row(index, term, segment, offset, len(payload))

    def synced(self) -> None:
        """Take note that all that was written is durable."""
        self.durable_index = self._written_index

    def commit_record(self) -> Record:
        """Return the record for a commit index, if it differs from what was written.

        To be written behind all that is buffered, of which it may speak.
        """
        return new_record((Kind.COMMIT, self.number, self.commit_index, 0, b""))

    def move(self, index: int) -> int:
        """Have an entry written anew at the journal's end; return the bytes of its command."""
        command = self.command_at(index)
        self._buffer(Record(Kind.KEEP, self.number, index, self.term_at(index), command))
        return len(command)

    def join_fetched(self) -> None:
        """Put fetched entries below the log's start among the rows."""
        joining = [row for index, row in self.fetched.items() if index < self.first_index]
        if joining:
            self.table.merge(joining)
            for row in joining:
                del self.fetched[row.entry]

    def _add(self, command: bytes, index: int, term: int) -> Record:
        """Put an entry behind the last one; return its record."""
        if self.last_index >= self.first_index and term < self.table.terms[-1]:
            raise self._violation(
                f"cannot append entry {index}, because its Raft term ({term}) is lower than the "
                f"previous entry's term ({self.table.terms[-1]})"
            )
        if term > _TERM_MAX or len(command) > PAYLOAD_BYTES_MAX:
            raise self._violation(
                f"log entry {index} is too large for the journal's format (size: {len(command)} "
                f"bytes, term: {term})"
            )
        record = new_record((Kind.ENTRY, self.number, index, term, command))
        if self.fetched:
            self.fetched.pop(index, None)
        self.table.append(index, term, UNWRITTEN, 0, len(command))
        self._unwritten[index] = self._latest = record
        self.last_index = index
        return record

    def _forget_from(self, index: int) -> None:
        if index <= self.early_index:
            self.is_taken_back |= self.early_index > self.commit_index
            self._takebacks += 1
            self.early_index = 0
        self._latest = None
        if self._unwritten:
            for at in [at for at in self._unwritten if at >= index and self.table.find(at) >= 0]:
                del self._unwritten[at]
        self.table.cut_from(index)
        if self.damaged:
            self.damaged = {at: term for at, term in self.damaged.items() if at in self}
        self._written_index = min(self._written_index, index - 1)
        self.durable_index = min(self.durable_index, index - 1)

    def _buffer(self, *records: Record) -> None:
        self._sink.buffer(records)

    def _violation(self, what: str) -> LogViolation:
        return LogViolation(f"the log of Raft group {self.number} would become invalid: {what}")

    def _missing(self, index: int) -> NoSuchEntry:
        log = f"{self.first_index}..{self.last_index}"
        return NoSuchEntry(
            f"the log of Raft group {self.number} does not contain entry {index}; it contains "
            f"only {log}"
        )
