"""The last resort for data that no node has whole: compute the best state that is left.

A group's state is replayed from its snapshot, and saved as a new snapshot after the log's end.
Other replicas then adopt this snapshot. In doubt, a message is kept, and delivered again:

* A damaged entry whose structure is intact keeps its place, so that later messages keep their
  numbers. Its own waiting messages are lost.
* After an entry that can't be decoded (a *gap*), the numbers may be wrong. So acknowledgements of
  later messages are ignored.
* The catalog ends at its first gap, because later queues would get the ids of other queues.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import msgpack
import trio

from leveret.broker.queues.replicated import machine as shard
from leveret.broker.queues.replicated.stream_commands import APPEND
from leveret.catalog import CatalogMachine
from leveret.consensus import NEWEST_FORMAT, BadEntry, Configuration
from leveret.consensus.entries import (
    NO_OP,
    decode_entry,
    holds_configuration,
    is_entry,
    split_commands,
    unseal,
)
from leveret.consensus.repair.recovery import GroupRecovery
from leveret.consensus.repair.repairer import correct
from leveret.consensus.state.manifest import Manifest
from leveret.consensus.state.sessions import SessionTable
from leveret.node.members.membership import Membership
from leveret.storage import DamagedEntry, Journal, Snapshots

from .losses import Losses, lost_messages

_ENQUEUES: Final = {
    shard.ENQUEUE,
    shard.ENQUEUE_NUMBERED,
    shard.ENQUEUE_LIVES,
    shard.ENQUEUE_STREAM,
}
_OPTIONAL: Final = {shard.SETTLE, shard.MARK, shard.RETURNED, shard.SPARE}
"""Without these commands, messages are only delivered again."""
_BY_NUMBER: Final = {shard.RETURNED, shard.CANCEL, shard.MOVE, shard.MEASURE, shard.ANNOTATE}
_UIDS_SKIPPED: Final = 1 << 20
"""After a gap in the catalog, so that no new queue gets the messages of a forgotten one."""
_TERMS_PER_NODE: Final = 1024


class _Gap(Exception):
    """An entry can't be used."""


class _Replay:
    """One group's state, computed from whatever can be read."""

    machine: CatalogMachine | shard.ShardMachine

    def __init__(self, group: GroupRecovery, journal: Journal) -> None:
        self.group, self.log = group, group.log
        self._journal = journal
        self.sessions, self.stamp_ms = SessionTable(), 0
        self.gap_after_ms: int | None = None
        """The time of the last entry before the first gap."""
        self.unchecked: set[int] = set()
        """The damaged entries that were applied."""

    async def run(self) -> None:
        snapshot = self.group.snapshot
        if snapshot is not None:
            manifest = Manifest.decode(snapshot.state)
            self.sessions, self.stamp_ms = manifest.sessions, manifest.stamp_ms
            self.machine.restore(manifest.machine)
        last = self.group.snapshot_index
        for index in [index for index in self.log.table.indexes if index > last]:
            if index != last + 1:
                self.note_gap()
            last = index
            try:
                self._apply_entry(index)
            except (_Gap, BadEntry):
                self.note_gap()
            await trio.lowlevel.checkpoint()

    def read(self, index: int) -> bytes:
        """Return what is left of an entry."""
        try:
            return self.log.command_at(index, is_passing=True)
        except DamagedEntry:
            return self._journal.files.read_unchecked(self.log.row(index))

    def _apply_entry(self, index: int) -> None:
        command = self.read(index)
        is_damaged = index in self.log.damaged
        if not is_entry(command) or (is_damaged and holds_configuration(command)):
            raise _Gap
        if command == NO_OP or holds_configuration(command):
            return
        stamp_ms, batches = decode_entry(
            unseal(command), newest=1 << 8 if is_damaged else NEWEST_FORMAT
        )
        if is_damaged:
            self.unchecked.add(index)
        else:
            self.stamp_ms = max(self.stamp_ms, stamp_ms)
        for batch, at in batches:
            if self.gap_after_ms is not None and not is_damaged:
                self.sessions.skip_to(batch)
            if not self.sessions.admit(batch):
                if is_damaged:
                    raise _Gap
                continue
            for one, offset in split_commands(batch):
                try:
                    if one:
                        self.apply(index, bytes(one), at + offset, is_damaged=is_damaged)
                except Exception as error:
                    if is_damaged:  # otherwise, the running node has skipped it, too
                        raise _Gap from error

    def apply(self, index: int, command: bytes, offset: int, *, is_damaged: bool) -> None:
        raise NotImplementedError

    def note_gap(self) -> None:
        if self.gap_after_ms is None:
            self.gap_after_ms = self.stamp_ms


class _CatalogReplay(_Replay):
    def __init__(self, group: GroupRecovery, journal: Journal) -> None:
        super().__init__(group, journal)
        self.machine: CatalogMachine = CatalogMachine()

    def apply(self, index: int, command: bytes, offset: int, *, is_damaged: bool) -> None:
        if is_damaged:
            raise _Gap
        if self.gap_after_ms is None:
            self.machine.apply(index, self.stamp_ms, command, offset)


class _ShardReplay(_Replay):
    def __init__(self, group: GroupRecovery, journal: Journal) -> None:
        super().__init__(group, journal)
        self.machine: shard.ShardMachine = shard.ShardMachine()
        self._certain_below: dict[int, int] = {}
        """For each queue, the number that the first message after the first gap got."""

    def note_gap(self) -> None:
        if self.gap_after_ms is None:
            self._certain_below = {uid: state.next for uid, state in self.machine.queues.items()}
        super().note_gap()

    def apply(self, index: int, command: bytes, offset: int, *, is_damaged: bool) -> None:
        (length,) = struct.unpack_from("<I", command)
        operation, uid, *fields = msgpack.unpackb(command[4 : 4 + length])
        if is_damaged and operation in _OPTIONAL:
            return
        if is_damaged and operation != APPEND:
            size = len(command) - 4 - length
            if operation not in _ENQUEUES or sum(array("I", fields[0])) != size:
                raise _Gap
        if self.gap_after_ms is not None and operation in _BY_NUMBER:
            return
        if self.gap_after_ms is not None and operation == shard.SETTLE:
            last = self._certain_below.get(uid, 1) - 1
            ranges = zip(fields[0][::2], fields[0][1::2], strict=True)
            command = shard.settle(uid, [(low, min(high, last)) for low, high in ranges])
        self.machine.apply(index, self.stamp_ms, command, offset)
        self.machine.take_effects()


class Salvage:
    """Of a data folder whose node doesn't run. `plan` gives nothing up; `commit` does.

    groups: all of them, after `GroupRecovery.attempt`.
    """

    def __init__(
        self,
        groups: Sequence[GroupRecovery],
        journal: Journal,
        snapshots: Snapshots,
        member: Membership,
    ) -> None:
        self._groups = groups
        self._journal = journal
        self._snapshots = snapshots
        self._member = member
        self._is_alone = len(member.members) < 2
        self._rewritten: list[_Replay] = []

    async def plan(self) -> Losses:
        """Return what would be lost."""
        losses = Losses()
        catalog = _CatalogReplay(self._groups[0], self._journal)
        await catalog.run()
        self._plan_group(catalog, is_changed=False)
        newest_ms = catalog.stamp_ms
        for group in self._groups[1:]:
            replay = _ShardReplay(group, self._journal)
            await replay.run()
            newest_ms = max(newest_ms, replay.stamp_ms)
            await self._plan_shard(replay, catalog, losses)
        if catalog.gap_after_ms is not None:
            catalog.machine.model.uid_next += _UIDS_SKIPPED
            losses.notes.append(
                f"All changes to users, queues and other definitions {_after(catalog.gap_after_ms)}"
                " are lost. Afterwards, check the users and their permissions."
            )
        if any(group.needs_quorum for group in self._groups):
            losses.notes.append(
                "The end of the journal is damaged or missing. It may have held the newest messages"
                f" or definitions. The last change that can be read is from {_time(newest_ms)}."
            )
        return losses

    async def _plan_shard(
        self, replay: _ShardReplay, catalog: _CatalogReplay, losses: Losses
    ) -> None:
        machine, model = replay.machine, catalog.machine.model
        lost = await self._unreadable(replay)
        losses.entries.extend((replay.log.number, index) for index in sorted(lost))
        for one in list(lost_messages(machine, model, lost, replay.read)):
            losses.messages.append(one)
            machine.queues[one.uid].settle(one.ranges)
        orphans = [uid for uid in machine.queues if uid >= model.uid_next]
        if count := sum(machine.queues[uid].live for uid in orphans):
            losses.notes.append(f"{count} messages are lost, because their queues are unknown.")
        if replay.gap_after_ms is not None:
            for state in machine.queues.values():
                state.mark = max(state.mark, state.next)
            queues = model.queues_in_shard(replay.log.number)
            names = ", ".join(sorted(f"{one.name!r} in {one.vhost!r}" for one in queues))
            if names:
                losses.notes.append(
                    f"Some records written {_after(replay.gap_after_ms)} can't be read at all."
                    " Any messages in them are lost, and later messages may be delivered again."
                    f" This concerns these queues: {names}."
                )
        self._plan_group(replay, is_changed=bool(lost))

    def _plan_group(self, replay: _Replay, *, is_changed: bool) -> None:
        group = replay.group
        has_lost_members = self._is_alone and group.needs_quorum and not group.members.voters
        if is_changed or has_lost_members or not group.is_consistent:
            self._rewritten.append(replay)

    async def _unreadable(self, replay: _ShardReplay) -> set[int]:
        """Return the live entries that are damaged, and that no other node may have."""
        live, group_log = set(replay.machine.live_entries()), replay.log
        if not self._is_alone:
            return live & replay.unchecked
        for index in sorted(live.intersection(group_log.damaged)):
            await correct(self._journal, group_log, index)
        return live.intersection(group_log.damaged) | live.difference(group_log.table.indexes)

    async def commit(self) -> None:
        """Give up what `plan` has returned."""
        me = self._member
        for replay in self._rewritten:
            group_log = replay.log
            members = replay.group.members
            if self._is_alone or not members.voters:
                members = Configuration({me.node: me.incarnation})
            # A term that no other node would choose, should it be salvaged as well.
            term = (group_log.term // _TERMS_PER_NODE + 1) * _TERMS_PER_NODE + me.node
            group_log.save_vote(term, me.node)
            for _ in range(2):
                group_log.append(NO_OP, group_log.last_index + 1, term)
            await self._journal.wait_durable(self._journal.appended)
            live, state = array("Q", replay.machine.live_entries()), replay.machine.snapshot()
            manifest = Manifest(replay.stamp_ms, members, replay.sessions, live, state)
            index = group_log.last_index
            await self._snapshots.save(group_log.number, index, term, term, manifest.encode())
            group_log.realign(index, term, term)
            self._snapshots.remove(group_log.number, after=index)
        for group in self._groups:
            if group.needs_quorum:
                group.give_up_quorum()
        await self._journal.mark_complete()


def _time(stamp_ms: int) -> str:
    return f"{datetime.fromtimestamp(stamp_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _after(stamp_ms: int) -> str:
    return f"after {_time(stamp_ms)}" if stamp_ms else "since the cluster was created"
