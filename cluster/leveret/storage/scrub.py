"""The scrub reads all stored data, so that damage is found while other copies are whole."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from leveret.storage.errors import DamagedEntry
from leveret.storage.journal import Journal
from leveret.storage.log import GroupLog
from leveret.storage.records import HEADER_BYTES, parse, parse_header
from leveret.storage.snapshots import Snapshots

log = logging.getLogger(__name__)

_STEP_BYTES: Final = 256 << 10
_RECORD_COST_BYTES: Final = 256
"""Checking a record takes about as much CPU time as reading so many bytes."""


class Scrubber:
    """Makes a pass now and then. A start counts as one, because it reads everything.

    bytes_per_s: how fast a pass reads, at most.
    on_bad_snapshot: told the group whose snapshot has to be saved again.
    done_bytes, total_bytes: of the pass that is running, or else of the last one.
    repaired: the damaged entries that were written again from memory.
    """

    def __init__(
        self,
        journal: Journal,
        snapshots: Snapshots,
        *,
        bytes_per_s: int,
        on_bad_snapshot: Callable[[int], None],
    ) -> None:
        self._journal = journal
        self._files = journal.files.anew()
        self._snapshots = snapshots
        self._bytes_per_s = bytes_per_s
        self._on_bad_snapshot = on_bad_snapshot
        self._wanted = trio.Event()
        self.is_running = False
        self.passes = self.done_bytes = self.total_bytes = self.repaired = 0

    def start(self) -> None:
        """Begin a pass now, unless one is running."""
        if not self.is_running:
            self.is_running, self.done_bytes = True, 0
            self._wanted.set()

    async def run(self, interval_s: float) -> None:
        """Begin a pass every `interval_s`, and whenever `start` is called."""
        while True:
            due_s = trio.current_time() + interval_s
            if self.is_running:
                await self._scrub()
                self.is_running = False
            self._wanted = trio.Event()
            with trio.move_on_at(due_s):
                await self._wanted.wait()
            self.start()

    async def _scrub(self) -> None:
        journal, began_s = self._journal, trio.current_time()
        sizes = journal.durable_sizes()
        self.total_bytes = sum(sizes.values())
        for group in [one.number for one in journal.logs]:
            is_whole, size = self._snapshots.verify(group)
            if not is_whole:
                self._on_bad_snapshot(group)
            await trio.sleep(size / self._bytes_per_s)
        for number, size in sorted(sizes.items()):
            done_bytes = self.done_bytes
            try:
                offset = await self._first_damage(number, size)
                if offset is not None:
                    journal.condemn(number, offset)
                    await self._check_entries(number)
            finally:
                self._files.close_all()
            self.done_bytes = done_bytes + size
        self.passes += 1
        log.info(
            "the scrub has checked all stored data",
            extra={"bytes": self.total_bytes, "took_s": round(trio.current_time() - began_s)},
        )

    async def _first_damage(self, number: int, size: int) -> int | None:
        """Return where a segment is damaged; None if it is whole, or was deleted meanwhile."""
        offset, step = 0, _STEP_BYTES
        while offset < size and number in self._journal.durable_sizes():
            try:
                file = self._files.open(number)
            except FileNotFoundError:
                return 0
            step = min(step, size - offset)
            file.evict(offset, step)
            view = memoryview(file.read(offset, step))
            at = cost = 0
            while (record := parse(view, at, number)) is not None:
                at += HEADER_BYTES + record.length
                cost += _RECORD_COST_BYTES
            if at:
                step = _STEP_BYTES
            else:  # a large record, or a damaged one
                header = parse_header(view, 0)
                if header is None or not step < HEADER_BYTES + header.length <= size - offset:
                    return offset
                step = HEADER_BYTES + header.length
            offset += at
            self.done_bytes += at
            await trio.sleep((len(view) + cost) / self._bytes_per_s)
        return None

    async def _check_entries(self, number: int) -> None:
        """Read each entry of a damaged segment, and see to those that are damaged."""
        for group_log in self._journal.logs:
            for index in group_log.table.entries_in(number):
                row = group_log.row(index)
                if row is None or row.segment != number:
                    continue
                if self._files.read_entry(group_log.number, row) is None:
                    self._rescue(group_log, index)
                await trio.sleep((row.length + _RECORD_COST_BYTES) / self._bytes_per_s)
        await self._journal.wait_durable(self._journal.appended)

    def _rescue(self, group_log: GroupLog, index: int) -> None:
        """Write an entry again if this process still has it; else its log notes the damage."""
        with suppress(DamagedEntry):
            size = len(group_log.command_at(index, is_passing=True))
            # As in `reclaim`, which moves the others later.
            if index <= group_log.commit_index and size < self._journal.room_bytes // 2:
                group_log.move(index)
                self.repaired += 1
