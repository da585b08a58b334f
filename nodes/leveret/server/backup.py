"""A back-up of a cluster that runs: the data folder of a node that has everything.

All groups are copied from where they are led, and cut at one moment: what was confirmed before it
is in the copy.  Whoever starts a node on the folder has the cluster again, with that node alone
(`survival`); others join it as they join any.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Protocol, TypeVar

import msgpack
import trio

from leveret.consensus import GroupCopy, Lent
from leveret.consensus.messages import EntriesPart, FetchEntries, FetchState, StatePart, parse
from leveret.management.operations.cluster.copying import Fetched
from leveret.management.operations.replies import ClusterStatus
from leveret.node.members.membership import write_restored
from leveret.node.members.survival import say_survivor
from leveret.storage import Disk, Journal, JournalConfig, Snapshots, SyncFailed

R = TypeVar("R")

HOLD_S: Final = 10.0
"""How often the log behind a finished copy is asked for, so that it is kept until all are."""

STAMP_S: Final = 0.002
"""More than the millisecond to which entries are stamped."""


class Asked(Protocol):
    """A node, asked as an operator asks it."""

    async def ask(self, do: str, kind: type[R], **arguments: object) -> R:
        """Have it do something; return its answer."""


class BackedUp(NamedTuple):
    """What a back-up has."""

    cluster: str
    size_bytes: int


async def back_up(
    disk: Disk, node: Asked, *, now_ms: int, told: Callable[[int, int, int], None]
) -> BackedUp:
    """Copy the cluster of `node` to an empty disk.

    told: called as it goes on, with the groups that are done, of how many, and the bytes so far.

    Raises:
        NoCopy: a group had no leader for long.
        OSError: the disk is full.
        SyncFailed: it failed.
        Exception: what `node` raises.
    """
    journal = await Journal.open(disk, JournalConfig())
    snapshots = Snapshots(disk)
    copying = _Copying(journal, snapshots, node, told)
    try:
        status = await _beside(journal, copying.run)
    finally:
        snapshots.close()
        journal.close()
    asked = next(one for one in status.nodes if one.node == status.asked)
    await say_survivor(disk, is_restored=True)
    # Last: without it the folder is nobody's.
    await write_restored(
        disk,
        cluster=status.cluster,
        node=asked.node,
        name=asked.name,
        boot=asked.boot,
        now_ms=now_ms,
    )
    return BackedUp(status.cluster, copying.size_bytes)


async def _beside(journal: Journal, work: Callable[[], Awaitable[R]]) -> R:
    """Return what `work` returns, while the journal writes; raises what either does, as it is."""
    done: list[R] = []
    failures: list[Exception] = []
    async with trio.open_nursery() as nursery:

        def fail(error: Exception) -> None:
            failures.append(error)
            nursery.cancel_scope.cancel()

        async def write() -> None:
            try:
                await journal.run()
            except SyncFailed as error:
                fail(error)

        # A node would wait for room.
        journal.on_blocked(lambda _: fail(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))))
        nursery.start_soon(write)
        try:
            done.append(await work())
        except Exception as error:  # noqa: BLE001 - raised below
            fail(error)
        nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]
    return done[0]


class _Copying:
    def __init__(
        self,
        journal: Journal,
        snapshots: Snapshots,
        node: Asked,
        told: Callable[[int, int, int], None],
    ) -> None:
        self._journal = journal
        self._snapshots = snapshots
        self._node = node
        self._told = told
        self._count = 0
        self._done: list[GroupCopy] = []
        """Those whose log is not here yet."""
        self._held_s = 0.0
        self.size_bytes = 0

    async def run(self) -> ClusterStatus:
        """Copy all groups; return what the cluster was at the end."""
        status = await self._node.ask("cluster status", ClusterStatus)
        self._count = len(status.groups)
        for group in status.groups:
            copy = GroupCopy(group.group, self._journal, self._snapshots, self._fetch)
            await copy.fetch_snapshot()
            self._done.append(copy)
        while not await self._fetch_logs():
            pass
        for copy in self._done:
            copy.end()
        await self._journal.wait_durable(self._journal.appended)
        return status

    async def _fetch_logs(self) -> bool:
        """Have all groups as they were at one moment; False if another one is to be chosen."""
        for copy in self._done:
            await copy.mark_least()
        await trio.sleep(STAMP_S)
        # The metadata ends last: should the nodes' clocks differ, a queue without its last messages
        # is one, messages without a queue are none.
        until_ms = min([await copy.mark_most() for copy in reversed(self._done)])
        for copy in self._done:
            if not await copy.fetch_log(until_ms):
                return False
        return True

    async def _fetch(self, group: int, request: FetchState | FetchEntries) -> Lent | None:
        if trio.current_time() - self._held_s > HOLD_S:
            self._held_s = trio.current_time()
            for copy in self._done:
                await copy.hold()
        octets, checksum = bytearray(), 0
        while True:
            fetched = await self._node.ask(
                "fetch",
                Fetched | None,  # type: ignore[arg-type] # what msgspec takes for a type
                group=group,
                at=len(octets),
                **request._asdict(),
            )
            if fetched is None:
                return None
            if octets and fetched.checksum != checksum:
                octets.clear()  # the parts of another answer
                continue
            octets, checksum = octets + fetched.part, fetched.checksum
            if len(octets) == fetched.size:
                break
        _, answer = parse(msgpack.unpackb(bytes(octets), use_list=False))
        assert isinstance(answer, StatePart | EntriesPart)
        self.size_bytes += len(octets)
        self._told(len(self._done), self._count, self.size_bytes)
        return Lent(answer, fetched.applied_index, fetched.now_ms)
