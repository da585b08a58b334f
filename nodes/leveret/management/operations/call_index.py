"""Finds the messages of calls by task ID or stamp, in the queues that a node leads.

A queue is indexed on demand, so calls cost nothing until somebody revokes one. The index reads only
headers, each of them once, and takes 8 bytes for a key.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import paced
from leveret.amqp.delivery import Record
from leveret.amqp.editing import HeaderEditor
from leveret.amqp.errors import AmqpError
from leveret.amqp.properties import raw_correlation_id
from leveret.broker.queues.leader.header_reader import read_heads
from leveret.broker.queues.replicated.key_index import KeyIndex, hash_key
from leveret.task_protocol.revocations import STAMPS_HEADER, stamp_keys

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.broker.clients.services import BrokerServices
    from leveret.broker.queues.messages import LocalConsumer
    from leveret.broker.queues.replicated.state import QueueState
    from leveret.catalog.model import Queue

STEP_MESSAGES: Final = 64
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


class CallIndex:
    """A key index for each task queue that has been searched."""

    def __init__(self, services: BrokerServices) -> None:
        self._services = services
        self._indexes: dict[int, KeyIndex] = {}
        self._indexed_counts: dict[int, int] = {}
        self.change_lock = trio.Lock()
        """Held while messages are moved, because a leader refuses a second action."""
        self.unconfirmed: dict[str, set[str]] = {}
        """By virtual host, the revoked calls that a worker might still start."""
        self.has_unconfirmed = trio.Event()
        self.missed_announcements: dict[str, dict[LocalConsumer, int]] = {}
        """By virtual host, the position that each slow worker was last awaited at."""

    def drop_outdated(self) -> None:
        """Drop each index whose messages have mostly left their queue."""
        for uid, count in list(self._indexed_counts.items()):
            state = self._services.queue_state(uid)
            if state is None or count > 2 * state.live_count:
                del self._indexes[uid], self._indexed_counts[uid]

    async def find(self, queue: Queue, keys: Iterable[str]) -> list[int]:
        """Return the messages that may have one of these keys. A cancellation loses no progress."""
        if (state := self._services.queue_state(queue.uid)) is None:
            return []
        index = self._indexes.setdefault(queue.uid, KeyIndex())
        self._indexed_counts.setdefault(queue.uid, 0)
        async for _ in paced(range(0, state.live_count_from(index.next_sequence), STEP_MESSAGES)):
            if (state := self._services.queue_state(queue.uid)) is None:
                return []
            self._extend(index, queue, state)
        found = set()
        async for key in paced(keys):
            key_hash, sequence = hash_key(key.encode()), 0
            while sequence := index.next_candidate(key_hash, sequence + 1) or 0:
                found.add(sequence)
        return sorted(found)

    def _extend(self, index: KeyIndex, queue: Queue, state: QueueState) -> None:
        log = self._services.logs.log_for(queue)
        messages = list(islice(state.live_from(index.next_sequence), STEP_MESSAGES))
        entries = {}
        for sequence, (entry, offset, size) in messages:
            if entry not in entries:
                entries[entry] = read_heads(log, entry, size)
            keys = keys_of(Record(entries[entry][offset : offset + size]).header)
            index.extend(sequence + 1, [(hash_key(key.encode()), [sequence]) for key in keys])
        if queue.uid in self._indexed_counts:
            self._indexed_counts[queue.uid] += len(messages)
