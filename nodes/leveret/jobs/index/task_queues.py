"""Knows which of the queues that a node leads hold tasks.

It examines a queue on demand, and again only after the queue has changed. So a search costs nothing
for the queues that are as they were, and reads a queue's first message only once.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import paced
from leveret.broker.queues.interfaces import read_record
from leveret.broker.stream_arguments import is_stream

if TYPE_CHECKING:
    from collections.abc import Iterable

    from leveret.broker.clients.services import BrokerServices
    from leveret.catalog.model import Queue

READ_BYTES_MAX: Final = 1 << 20
_TASK: Final = re.compile(rb'\x04taskS|"task"')


@dataclass(slots=True)
class VhostQueues:
    """The uids of a virtual host's queues, by what is known of them."""

    unexamined: set[int] = field(default_factory=set)
    with_tasks: set[int] = field(default_factory=set)
    """This node leads them, and their first message is a task."""
    unindexed: set[int] = field(default_factory=set)
    """Those with tasks whose keys may be missing from the table of `CallIndex`."""


class TaskQueues:
    """The queues that this node leads, and whose first message is a task."""

    def __init__(self, services: BrokerServices) -> None:
        self._services = services
        self.vhosts: defaultdict[str, VhostQueues] = defaultdict(VhostQueues)
        self._first_messages: dict[int, tuple[int, bool]] = {}
        """By uid, the sequence number of the message that was read last, and if it is a task."""
        self._roles: object = None
        self._next_uid = 0
        self._added_count = 0
        self._lock = trio.Lock()

    async def list_all(self) -> list[Queue]:
        """Return the task queues of all virtual hosts."""
        await self._add_new_queues()
        uids: list[int] = []
        async for queues in paced(list(self.vhosts.values())):
            await self._examine(queues)
            uids += queues.with_tasks
        return self.look_up(uids)

    async def update(self, vhost: str) -> VhostQueues:
        """Examine a virtual host's new and changed queues. A cancellation loses no progress."""
        await self._add_new_queues()
        await self._examine(self.vhosts[vhost])
        return self.vhosts[vhost]

    def look_up(self, uids: Iterable[int]) -> list[Queue]:
        """Return the queues with these uids, except deleted ones and system queues."""
        services = self._services
        ordinary = sorted(uid for uid in uids if uid not in services.system_queues)
        return list(filter(None, map(services.queues_without_histories.get, ordinary)))

    async def _add_new_queues(self) -> None:
        services = self._services
        queues = services.queues_without_histories
        async with self._lock:
            # Only a leader hears of changes, so any queue may be different after an election.
            roles = (
                services.policies.system_queues.version,
                [(shard.leader_epoch, shard.is_leader) for shard in services.logs.shards.values()],
            )
            first_uid = self._next_uid
            if roles != self._roles:
                first_uid = 0
                self._first_messages.clear()
            next_uid = services.catalog.model.next_queue_uid
            new_uids = range(first_uid, next_uid)
            candidates = new_uids if len(new_uids) < len(queues) else list(queues)
            async for uid in paced(candidates):
                if uid >= first_uid and (queue := queues.get(uid)) is not None:
                    self.vhosts[queue.vhost].unexamined.add(uid)
                    self._added_count += 1
            self._roles = roles
            self._next_uid = next_uid
            if self._added_count > 2 * len(queues):
                await self._forget_deleted()

    async def _forget_deleted(self) -> None:
        existing = self._services.queues_without_histories
        async for uid in paced(list(self._first_messages)):
            if uid not in existing:
                self._first_messages.pop(uid, None)
        async for queues in paced(list(self.vhosts.values())):
            for uids in queues.unexamined, queues.with_tasks, queues.unindexed:
                uids.intersection_update(list(filter(existing.__contains__, uids)))
        self._added_count = 0

    async def _examine(self, queues: VhostQueues) -> None:
        async for uid in paced(list(queues.unexamined)):
            if uid not in queues.unexamined:
                continue  # Another search was quicker.
            if self._has_tasks(uid):
                queues.with_tasks.add(uid)
                queues.unindexed.add(uid)
            else:
                queues.with_tasks.discard(uid)
                queues.unindexed.discard(uid)
            queues.unexamined.remove(uid)
            if uid in self._services.queues_without_histories:  # nothing would end its watch
                self._services.directory.change_watches[uid] = queues.unexamined

    def _has_tasks(self, uid: int) -> bool:
        logs = self._services.logs
        queue = self._services.queues_without_histories.get(uid)
        if queue is None or uid in self._services.system_queues or not logs.is_leader_of(queue):
            return False
        return self.begins_with_task(queue)

    def begins_with_task(self, queue: Queue) -> bool:
        """Return whether the first message in this node's replica of a queue is a task."""
        logs = self._services.logs
        uid = queue.uid
        state = logs.state(queue)
        if state is None or not state.live_count or is_stream(queue):
            return False
        sequence, location = next(state.live_from(1))
        read_sequence, is_task = self._first_messages.get(uid, (0, False))
        if sequence != read_sequence:
            record = read_record(logs.log_for(queue), location)
            is_task = bool(_TASK.search(record, 0, READ_BYTES_MAX))
            self._first_messages[uid] = sequence, is_task
        return is_task
