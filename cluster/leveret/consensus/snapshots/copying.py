"""A copy of a group that counts for nobody, in a journal of its own: a part of a back-up.

It is fetched as a member fetches a snapshot, by the same requests, and then the log behind it, up
to an entry that is chosen last.  So whatever was settled while the copy was made, and is gone where
it came from, is settled in the copy, too.

The copies of all groups end at one moment.  A consumer takes a message of one group, publishes what
it made of it to another, and only then acknowledges: were the first group copied up to a later
moment than the second, neither copy would have it.  So each ends with the last entry whose stamp is
of a time before any of their ends was asked for.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from leveret.consensus.entries import stamp_in
from leveret.consensus.messages import (
    FETCH_MAX,
    EntriesPart,
    FetchEntries,
    FetchState,
    StatePart,
)
from leveret.consensus.snapshots.installs import Install, begin_log_anew
from leveret.storage import Journal, Snapshots
from leveret.transport import NodeId


class Lent(NamedTuple):
    """An answer of a group's leader, which entry it had applied last, and the group's time."""

    part: StatePart | EntriesPart
    applied_index: int
    now_ms: int


Ask = Callable[[int, FetchState | FetchEntries], Awaitable[Lent | None]]
"""Has the leader of a group answer a request; None if there is none, or it has nothing now."""

AGAIN_S: Final = 0.2
"""Rest before a request is made again that had no answer."""
TRIES: Final = 100


class NoCopy(Exception):
    """A group lent nothing for so long that its copy was given up; the text says which."""


class GroupCopy:
    """See the module; the journal must run."""

    def __init__(self, group: int, journal: Journal, snapshots: Snapshots, ask: Ask) -> None:
        self.group = group
        self._journal = journal
        self._snapshots = snapshots
        self._ask = ask
        self._log = journal.log(group)
        self._covered = 0
        """Up to which entry the snapshot goes."""
        self._applied = self._now_ms = 0
        """As in the last answer; what was missing in one is settled by that entry."""
        self._least = self._most = 0
        """Between which entries the copy ends."""

    async def fetch_snapshot(self) -> None:
        """Have the newest snapshot, and the entries that it refers to.

        Raises:
            NoCopy, BadSnapshot: it cannot be had.
        """
        install = Install(self._log, self._journal, NodeId(0), cut=self._log.truncate_from)
        while not install.is_complete:
            request = install.request(trio.current_time())
            if request is None:
                await self._journal.wait_durable(self._journal.appended)
                continue
            assert isinstance(request, FetchState | FetchEntries)
            install.take(await self._fetch(request))
        mark, _ = install.fetched()
        await self._snapshots.save(
            self.group, mark.index, mark.term, mark.previous_term, install.state
        )
        begin_log_anew(self._log, mark)
        self._covered = mark.index

    async def hold(self) -> None:
        """Have the log behind the snapshot kept for some time, where it comes from."""
        await self._fetch(FetchEntries(self._covered, ()))

    async def mark_least(self) -> None:
        """Have all in the copy that is applied now; raises as `fetch_snapshot`."""
        await self.hold()
        self._least = self._applied

    async def mark_most(self) -> int:
        """Have nothing in it that is not applied now; return the group's time in ms."""
        await self.hold()
        self._most = self._applied
        return self._now_ms

    async def fetch_log(self, until_ms: int) -> bool:
        """Have the entries behind the snapshot that are stamped before `until_ms`.

        False if they are gone where they come from: there is a later snapshot in their place, and
        all groups are to be marked again.  Raises as `fetch_snapshot`.
        """
        log = self._log
        while log.last_index < self._most:
            wanted = range(log.last_index + 1, min(self._most, log.last_index + FETCH_MAX) + 1)
            part = await self._fetch(FetchEntries(self._covered, tuple(wanted)))
            assert isinstance(part, EntriesPart)
            if part.gone:
                await self.fetch_snapshot()
                return False
            for index, term, command in part.entries:
                if index > self._least and stamp_in(command) >= until_ms:
                    return True
                log.append(command, index, term)
            await self._journal.wait_durable(self._journal.appended)
        return True

    def end(self) -> None:
        """Have all that was fetched count as committed."""
        log = self._log
        log.save_vote(log.term_at(log.last_index), None)
        log.save_commit(log.last_index)

    async def _fetch(self, request: FetchState | FetchEntries) -> StatePart | EntriesPart:
        for _ in range(TRIES):
            lent = await self._ask(self.group, request)
            if lent is not None:
                self._applied = max(self._applied, lent.applied_index)
                self._now_ms = lent.now_ms
                return lent.part
            await trio.sleep(AGAIN_S)
        raise NoCopy(f"Raft group {self.group} has no leader, or has damaged data")
