"""Reading the journal at boot.

A *checkpoint* lists the older segments with their sizes, and restates each group's vote, commit
index, and first and last index. Each segment begins with one, and more follow now and then. So a
file that is missing or too short is noticed, and a gap (see `reader`) before the last checkpoint
can cost only entries. These keep their places in the log, marked as damaged, until they are
repaired. A gap after the last checkpoint makes the journal *incomplete*: it may lack votes, and
entries that nobody knows of. A file says so until the node has caught up with the others.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterable
from contextlib import closing
from typing import Final

import trio

from leveret.storage.disk import Disk
from leveret.storage.end_marker import End, read_end
from leveret.storage.errors import CorruptJournal
from leveret.storage.log import Saved
from leveret.storage.reader import Damaged, Gap, SegmentReader
from leveret.storage.records import Kind, Parsed, read_head
from leveret.storage.reserve import write_in_need
from leveret.storage.segments import FOLDER, list_segments, segment_name
from leveret.storage.table import UNWRITTEN, EntryTable, Row

log = logging.getLogger(__name__)

_INCOMPLETE: Final = f"{FOLDER}/incomplete"


class RecoveredGroup:
    """One group's state while its records are replayed.

    damaged: as in `GroupLog`.
    """

    def __init__(self, number: int, *, is_after_gap: bool = False) -> None:
        self.number = number
        self.saved = Saved()
        self.table = EntryTable()
        self.fetched: dict[int, Row] = {}
        self.damaged: dict[int, int | None] = {}
        self._is_after_gap = is_after_gap
        """Nothing has said since where the log ends."""
        self._is_first_after_gap = False
        self._doubtful: dict[int, int] = {}
        """Terms of the entries that a new leader may have replaced within a gap, by index."""

    def replay(self, found: Parsed, segment: int) -> None:
        """Take in one record."""
        kind, _, index, term, offset, length = found
        saved = self.saved
        if self._is_first_after_gap:
            self._doubt_uncommitted()
        if kind == Kind.ENTRY:
            if index != saved.last + 1:
                self._go_on_at(found, segment)
            if self.fetched:
                self.fetched.pop(index, None)
            if self._doubtful:
                self._confirm(term)
            self.table.append(index, term, segment, offset, length)
            saved.last = index
            self._is_after_gap = False
            return
        if kind == Kind.KEEP:
            self.damaged.pop(index, None)
            self._doubtful.pop(index, None)
            position = self.table.find(index)
            if position >= 0:
                self.table.merge([Row(index, term, segment, offset, length)])
            else:
                self.fetched[index] = Row(index, term, segment, offset, length)
        elif kind == Kind.TRUNCATE:
            self._cut_from(index)
        elif kind == Kind.RESET:
            self._cut_from(min(index, term + 1))
            self.fetched = {at: row for at, row in self.fetched.items() if at < index}
        elif kind == Kind.VOTE:
            if term < saved.term:
                self._refuse(
                    found,
                    segment,
                    f"a vote in term {term} was saved after a vote in term {saved.term}, but "
                    "terms never decrease",
                )
            self._confirm(term)
        saved.apply(kind, index, term)

    def replay_damaged(self, found: Damaged, segment: int) -> bool:
        """Take in an entry that fails its checksum; False if its header can't be believed."""
        header, saved = found.header, self.saved
        if header.kind == Kind.KEEP:
            if not found.is_certain and header.number > saved.last:
                return False
            position = self.table.find(header.number)
            older = self.fetched.get(header.number) if position < 0 else self.table.row(position)
            if older is not None and older.term == header.term:
                return True  # the older copy is still there
            if not found.is_certain:
                # It has a place from which it may be corrected, but its term is only a claim.
                self.replay(header, segment)
                self.damaged[header.number] = None
                return True
        elif not found.is_certain:
            terms = saved.term, *self.table.terms[-1:]
            if header.number != saved.last + 1 or header.term not in terms:
                return False
        self.replay(header, segment)
        self.damaged[header.number] = header.term
        return True

    def note_gap(self) -> None:
        """Note that unknown records were lost here."""
        self._is_after_gap = self._is_first_after_gap = True

    def _doubt_uncommitted(self) -> None:
        """Doubt what a later record would build on. Without one, the log is just an older one."""
        self._is_first_after_gap = False
        table = self.table
        start = bisect_left(table.indexes, self.saved.commit + 1)
        self._doubtful.update(zip(table.indexes[start:], table.terms[start:], strict=True))

    def _confirm(self, term: int) -> None:
        """Trust the doubtful entries up to the last one of `term`, which was current after the gap.

        Only the leader of a later term could have replaced them.
        """
        last = max((index for index, of in self._doubtful.items() if of == term), default=0)
        if last:
            self._doubtful = {index: of for index, of in self._doubtful.items() if index > last}

    def _go_on_at(self, found: Parsed, segment: int) -> None:
        """Accept an entry that doesn't follow the last one, if a gap explains that."""
        index, saved = found.number, self.saved
        if not self._is_after_gap:
            self._refuse(
                found,
                segment,
                f"entry {index} follows entry {saved.last}, so entries are missing or repeated",
            )
        self._cut_from(index)
        saved.first, saved.commit = min(saved.first, index), min(saved.commit, index - 1)

    def _cut_from(self, index: int) -> None:
        self._is_after_gap = False
        self.table.cut_from(index)
        if self.fetched:  # it has the repaired entries whose first records were deleted
            cut = range(index, self.saved.last + 1)
            self.fetched = {at: row for at, row in self.fetched.items() if at not in cut}
        if self.damaged or self._doubtful:
            self.damaged = {at: term for at, term in self.damaged.items() if at < index}
            self._doubtful = {at: term for at, term in self._doubtful.items() if at < index}

    def finish(self, name: str, end: int, *, is_incomplete: bool = False) -> None:
        """Join what was moved, and mark what is missing as damaged.

        name, end: where the journal ends, for the error.
        """
        saved, table = self.saved, self.table
        if is_incomplete:
            # A gap may have held the last entries, or the vote of their term.
            saved.last = max(saved.last, saved.commit)
            if (term := max(table.terms[-1:], default=0)) > saved.term:
                saved.term, saved.voted_for = term, None
        if saved.commit > saved.last:
            reason = (
                f"the log of Raft group {self.number} ends at entry {saved.last}, although the "
                f"entries up to {saved.commit} are committed"
            )
            raise CorruptJournal(name, end, reason)
        table.merge(row for index, row in self.fetched.items() if index <= saved.last)
        self.fetched = {at: row for at, row in self.fetched.items() if at > saved.last}
        self.damaged = {at: term for at, term in self.damaged.items() if at <= saved.last}
        self.damaged.update(dict.fromkeys(self._doubtful))
        start = bisect_left(table.indexes, saved.first)
        if len(table) - start != saved.last + 1 - saved.first:
            missing = self._missing(start, current_term=None if is_incomplete else saved.term)
            table.merge(list(missing))

    def _missing(self, start: int, *, current_term: int | None) -> Iterable[Row]:
        """Yield rows for the log's missing entries. Between two of one term, they have it too."""
        table = self.table
        before, before_term = self.saved.first - 1, None
        present = zip(table.indexes[start:], table.terms[start:], strict=True)
        for index, found_term in (*present, (self.saved.last + 1, current_term)):
            term = self.damaged.get(index, found_term)
            for at in range(before + 1, index):
                self.damaged[at] = term if term == before_term else None
                yield Row(at, before_term or 0, UNWRITTEN, 0, 0)
            before, before_term = index, term

    def _refuse(self, found: Parsed, segment: int, reason: str) -> None:
        name = segment_name(segment)
        raise CorruptJournal(
            name, found.offset, f"the log of Raft group {self.number} is damaged: {reason}"
        )


class Recovered:
    """What the disk holds.

    sealed: the segments that belong to the journal, and their sizes.
    damaged: those of them that are damaged or missing, and the offset of their first damage.
    last_number: the highest segment number ever used, 0 if none.
    """

    def __init__(self) -> None:
        self.groups: dict[int, RecoveredGroup] = {}
        self.sealed: dict[int, int] = {}
        self.damaged: dict[int, int] = {}
        self.last_number = 0
        self.is_incomplete = False

    def replay(self, reader: SegmentReader, parts: Iterable[list[Parsed] | Damaged | Gap]) -> None:
        """Take in what was read from one segment."""
        groups, number = self.groups, reader.number
        for part in parts:
            if isinstance(part, list):
                for record in part:
                    if record.kind == Kind.HEAD:
                        self.is_incomplete = False
                    elif record.kind != Kind.DROP:
                        group = groups.get(record.group) or self._new_group(record.group)
                        group.replay(record, number)
            elif isinstance(part, Gap) or not self._replay_damaged(part, number):
                self.is_incomplete = True
                for group in groups.values():
                    group.note_gap()
        if reader.damaged_at is not None and reader.damaged_at < reader.end:
            self.damaged[number] = reader.damaged_at

    def _replay_damaged(self, found: Damaged, segment: int) -> bool:
        number = found.header.group
        if number not in self.groups and (found.is_certain or found.header.number == 1):
            self._new_group(number)
        return number in self.groups and self.groups[number].replay_damaged(found, segment)

    def _new_group(self, number: int) -> RecoveredGroup:
        self.groups[number] = RecoveredGroup(number, is_after_gap=self.is_incomplete)
        return self.groups[number]


async def recover(disk: Disk) -> Recovered:
    """Read all segments, cut a torn tail, and leave everything that is returned durable.

    Raises:
        CorruptJournal: records that are whole contradict each other.
        SyncFailed: the disk failed.
    """
    recovered = Recovered()
    numbers = list_segments(disk)
    newest = _find_newest(disk, numbers)
    if newest is None:
        return recovered
    reader, parts = newest
    recovered.last_number = reader.number
    expected = _older_segments(reader, parts)
    for number in numbers:
        if number < reader.number and expected is not None and number not in expected:
            disk.remove(segment_name(number))
    for number in sorted(numbers if expected is None else expected):
        if number < reader.number:
            older = SegmentReader(disk, number)
            read = older.read_newest(End()) if expected is None else older.read(expected[number])
            recovered.replay(older, read)
            recovered.sealed[number] = older.end
            await trio.lowlevel.checkpoint()
    recovered.replay(reader, parts)
    recovered.sealed[reader.number] = reader.end
    if recovered.is_incomplete:
        await mark_incomplete(disk)
    recovered.is_incomplete = _is_marked(disk)
    for group in recovered.groups.values():
        group.finish(reader.name, reader.end, is_incomplete=recovered.is_incomplete)
    await _cut_tail(disk, reader)
    return recovered


async def mark_incomplete(disk: Disk) -> None:
    """Note durably that the journal may lack votes or entries that this node has promised."""
    if not _is_marked(disk):
        await write_in_need(disk, _INCOMPLETE, [b"\n"])


async def mark_complete(disk: Disk) -> None:
    """Undo `mark_incomplete` durably."""
    await disk.write_aside(_INCOMPLETE, [])  # a removed file may come back
    disk.remove(_INCOMPLETE)


def _is_marked(disk: Disk) -> bool:
    try:
        with closing(disk.read_file(_INCOMPLETE)) as file:
            return bool(file.read(0, 1))
    except FileNotFoundError:
        return False


def _find_newest(
    disk: Disk, numbers: list[int]
) -> tuple[SegmentReader, list[list[Parsed] | Damaged | Gap]] | None:
    """Read the newest segment that was ever durable; remove one that died while it was begun."""
    known = read_end(disk)
    last = max([known.segment, *numbers])
    for number in sorted({known.segment, *numbers} - {0}, reverse=True):
        reader = SegmentReader(disk, number)
        end = known if number == known.segment else End()
        # A segment is begun only when the one before has been written and synced.
        parts = list(reader.read_newest(end._replace(durable=max(end.durable, number != last))))
        if parts:
            return reader, parts
        disk.remove(reader.name)
    return None


def _older_segments(
    newest: SegmentReader, parts: list[list[Parsed] | Damaged | Gap]
) -> dict[int, int] | None:
    """Return the segments before the newest one and their sizes; None if no checkpoint is whole."""
    expected: dict[int, int] | None = None
    for part in parts:
        for record in part if isinstance(part, list) else ():
            if record.kind == Kind.HEAD:
                expected = read_head(newest.view, record)
            elif record.kind == Kind.DROP and expected is not None:
                expected.pop(record.number, None)
    return expected


async def _cut_tail(disk: Disk, reader: SegmentReader) -> None:
    """Cut off what is torn, and sync: what an ended process had written may not be durable yet.

    Without the sync a power loss now could take back what this process is about to promise. And
    if a failed sync was what ended that process, the system may show data that is not on the disk
    and count it as clean: so what no mark vouches for is written again, over itself.
    """
    size = len(reader.data)
    if not size:
        return
    file = disk.append_file(reader.name)
    try:
        file.truncate(min(reader.end, size))
        file.write_again(reader.durable, bytes(reader.data[reader.durable : reader.end]))
        await file.sync()
    finally:
        file.close()
    if reader.data[reader.end :].strip(b"\0"):
        log.warning(
            "removed an incomplete record from the end of the journal. The node was writing this "
            "record when it last stopped; no confirmed message is lost",
            extra={"file": reader.name, "offset": reader.end, "cut_bytes": size - reader.end},
        )
