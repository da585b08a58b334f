"""Finds the messages of calls by task ID or stamp, in the queues that a node leads.

A queue is indexed on demand, so calls cost nothing until somebody revokes one. The index reads only
headers, each of them once, and takes 8 bytes for a key. The keys of short queues are also listed in
one table, so that a search visits only those that have a key, or have changed.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from leveret.actors import paced
from leveret.amqp.content_header import raw_correlation_id
from leveret.amqp.delivery import Record
from leveret.amqp.editing import HeaderEditor
from leveret.amqp.errors import AmqpError
from leveret.broker.queues.leader.header_reader import read_heads
from leveret.broker.queues.replicated.key_index import KeyIndex, hash_key
from leveret.task_protocol.revocations import STAMPS_HEADER, stamp_keys

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.broker.clients.services import BrokerServices
    from leveret.broker.queues.interfaces import QueueLog
    from leveret.broker.queues.messages import LocalConsumer
    from leveret.broker.queues.replicated.state import QueueState
    from leveret.catalog.model import Queue

    from .task_queues import TaskQueues

STEP_MESSAGES: Final = 64
LISTED_PER_QUEUE_MAX: Final = 1_000
LISTED_MAX: Final = 50_000
"""A listed key takes about 350 bytes. Each search asks the queues whose keys don't fit."""
_STAMPS: Final = b"\x06stampsF"
_NO_STAMPS: Final = _STAMPS + bytes(4)


def keys_of(header: bytes) -> list[str]:
    """Return the ID of the call with this content header, and the keys of its stamps."""
    keys = [raw_correlation_id(header).decode(errors="replace")]
    if _STAMPS in header and _NO_STAMPS not in header:
        with suppress(AmqpError):
            if isinstance(stamps := HeaderEditor(header).get(STAMPS_HEADER), dict):
                keys += stamp_keys(stamps)
    return keys


class DeletedCall(msgspec.Struct, array_like=True):
    """A call whose message is deleted.

    is_pending: whether it is known not to have ended, even if it has no stored state.
    successors: the tasks' names, by the IDs of the calls that wait for it in a chain or chord.
    chords: the group IDs of the chords that wait for it or for its successors.
    number: tells it apart from other calls with its ID.
    """

    id: str
    name: str
    is_pending: bool
    ignores_result: bool
    successors: dict[str, str] = {}
    chords: list[str] = []
    number: int = 0


@dataclass(slots=True)
class _QueueIndex:
    vhost: str
    log: QueueLog
    leader_epoch: int
    """A new leader may reuse the sequence numbers of uncommitted messages."""
    keys: KeyIndex = field(default_factory=KeyIndex)
    message_count: int = 0
    listed: set[int] | None = field(default_factory=set)
    """The hashes of all its keys, or None if they aren't in the node's table."""


class CallIndex:
    """A key index for each task queue that has been searched."""

    def __init__(self, services: BrokerServices, task_queues: TaskQueues) -> None:
        self._services = services
        self._task_queues = task_queues
        self._indexes: dict[int, _QueueIndex] = {}
        self._uids_by_key: dict[int, set[int]] = {}
        self.change_lock = trio.Lock()
        """Held while messages are moved, because a leader refuses a second action."""
        self.unconfirmed: dict[str, dict[str, int]] = {}
        """By virtual host, the revoked calls without an end, and their announcements' start."""
        self.has_unconfirmed = trio.Event()
        self.missed_announcements: dict[str, dict[LocalConsumer, range]] = {}
        """By virtual host, the announcements for which each slow worker was last awaited."""

    def drop_outdated(self) -> None:
        """Drop each index whose messages have mostly left their queue, or may have changed."""
        for uid in list(self._indexes):
            self._drop_if_outdated(uid)

    def _drop_if_outdated(self, uid: int) -> None:
        index = self._indexes.get(uid)
        state = self._services.queue_state(uid)
        if index is not None and (
            state is None
            or index.message_count > 2 * state.live_count
            or index.leader_epoch != index.log.leader_epoch
        ):
            del self._indexes[uid]
            self._unlist(uid, index)
            queues = self._task_queues.vhosts[index.vhost]
            if uid in queues.with_tasks:
                queues.unindexed.add(uid)

    async def find_queues(self, vhost: str, keys: Iterable[str]) -> list[Queue]:
        """Return the task queues that may have a call with one of these keys."""
        queues = await self._task_queues.update(vhost)
        uids = set(queues.unindexed)
        for key in keys:
            uids.update(self._uids_by_key.get(hash_key(key.encode()), ()))
        queues.unindexed -= uids.difference(self._services.queues_without_histories)  # deleted
        return self._task_queues.look_up(uids & queues.with_tasks)

    async def find(self, queue: Queue, keys: Iterable[str]) -> list[int]:
        """Return the messages that may have one of these keys. A cancellation loses no progress."""
        self._drop_if_outdated(queue.uid)
        if (state := self._services.queue_state(queue.uid)) is None:
            return []
        log = self._services.logs.log_for(queue)
        index = self._indexes.setdefault(queue.uid, _QueueIndex(queue.vhost, log, log.leader_epoch))
        new_count = state.live_count_from(index.keys.next_sequence)
        async for _ in paced(range(0, new_count, STEP_MESSAGES)):
            if (state := self._services.queue_state(queue.uid)) is None:
                return []
            self._extend(index, queue, state)
        if index.listed is not None and not state.live_count_from(index.keys.next_sequence):
            self._task_queues.vhosts[queue.vhost].unindexed.discard(queue.uid)
        found = set()
        async for key in paced(keys):
            key_hash = hash_key(key.encode())
            sequence = index.keys.next_candidate(key_hash, 1)
            while sequence:
                found.add(sequence)
                sequence = index.keys.next_candidate(key_hash, sequence + 1)
        return sorted(found)

    def _extend(self, index: _QueueIndex, queue: Queue, state: QueueState) -> None:
        entries = {}
        messages = list(islice(state.live_from(index.keys.next_sequence), STEP_MESSAGES))
        for sequence, (entry, offset, size) in messages:
            if entry not in entries:
                entries[entry] = read_heads(index.log, entry, size)
            keys = keys_of(Record(entries[entry][offset : offset + size]).header)
            hashes = [hash_key(key.encode()) for key in keys]
            index.keys.extend(sequence + 1, [(key_hash, [sequence]) for key_hash in hashes])
            index.message_count += 1
            self._list(queue.uid, index, hashes)

    def _list(self, uid: int, index: _QueueIndex, hashes: list[int]) -> None:
        if index.listed is None:
            return
        for key_hash in hashes:
            index.listed.add(key_hash)
            self._uids_by_key.setdefault(key_hash, set()).add(uid)
        if len(index.listed) > LISTED_PER_QUEUE_MAX or len(self._uids_by_key) > LISTED_MAX:
            self._unlist(uid, index)
            self._task_queues.vhosts[index.vhost].unindexed.add(uid)

    def _unlist(self, uid: int, index: _QueueIndex) -> None:
        for key_hash in index.listed or ():
            self._uids_by_key[key_hash].remove(uid)
            if not self._uids_by_key[key_hash]:
                del self._uids_by_key[key_hash]
        index.listed = None
