"""The last message of replicated queues: what MQTT retains, what a processor has planned.

A node reads it in its own copy of the queue, or asks the queue's leader where it has none.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Final

import trio

from leveret.broker.queues.seams import read_record
from leveret.storage import DamagedEntry
from leveret.transport import NodeId, Peers

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from leveret.catalog.model import Queue

    from .shard import Shard

CHANNEL: Final = "last messages"
AT_ONCE: Final = 100
"""Queues that are looked at, or asked for, in one stretch."""
ANSWER_BYTES: Final = 1 << 20
"""An answer ends behind the message that makes it larger."""
AGAIN_S: Final = 0.5
"""The leader is asked again, or its successor."""


class LastMessages:
    """Both sides of one node; see the module."""

    def __init__(self, links: Peers, shards: Mapping[int, Shard]) -> None:
        self._links = links
        self._shards = shards
        self._asked: dict[int, tuple[trio.Event, list[bytes | None]]] = {}
        self._number = 0
        links.on_message(CHANNEL, self._peer_says)

    async def of(self, queues: Iterable[Queue], *, within_s: float = math.inf) -> dict[int, bytes]:
        """Return the last message of each of these queues by uid, for those that have any.

        All that was confirmed before the call counts, at whichever node. That takes a majority:
        without one for `within_s` it is what this node knows.
        """
        with trio.move_on_after(within_s) as patience:
            return await self._of(queues, is_sure=True)
        assert patience.cancelled_caught, "only patience ends it"
        return await self._of(queues, is_sure=False)

    async def _of(self, queues: Iterable[Queue], *, is_sure: bool) -> dict[int, bytes]:
        by_shard: dict[int, list[int]] = defaultdict(list)
        for queue in queues:
            by_shard[queue.shard].append(queue.uid)
        found: dict[int, bytes] = {}
        for number, uids in by_shard.items():
            shard = self._shards[number]
            if is_sure:
                passed = trio.Event()
                shard.barrier(passed.set)
                await passed.wait()
            elif shard.is_visited:
                continue
            at = 0
            while at < len(uids):
                part = uids[at : at + AT_ONCE]
                if shard.is_visited:
                    records = await self._ask(shard, number, part)
                else:
                    await trio.lowlevel.checkpoint()
                    try:
                        records = [_newest(shard, uid) for uid in part]
                    except DamagedEntry:
                        await trio.sleep(AGAIN_S)
                        continue
                at += len(records)
                pairs = zip(part, records, strict=False)
                found |= {uid: record for uid, record in pairs if record is not None}
        return found

    async def _ask(self, shard: Shard, number: int, uids: Sequence[int]) -> list[bytes | None]:
        """Return what the leader says of the first of these queues; of one at least."""
        while True:
            self._number = request = self._number + 1
            told, records = self._asked[request] = trio.Event(), []
            try:
                if shard.leader is not None:
                    self._links.send(NodeId(shard.leader), CHANNEL, ("ask", request, number, uids))
                with trio.move_on_after(AGAIN_S):
                    await told.wait()
                if records:
                    return records
            finally:
                del self._asked[request]

    def _peer_says(self, node: NodeId, payload: object) -> None:
        match payload:
            case ("ask", int(request), int(number), (list() | tuple()) as uids):
                shard = self._shards.get(number)
                if shard is None or not shard.is_leader:
                    return  # the other node asks again
                answer: list[bytes | None] = []
                size = 0
                for uid in uids:
                    try:
                        record = _newest(shard, uid)
                    except DamagedEntry:
                        return  # the other node asks again
                    answer.append(record)
                    size += len(record or b"")
                    if size > ANSWER_BYTES:
                        break
                self._links.send(node, CHANNEL, ("told", request, answer))
            case ("told", int(request), (list() | tuple()) as records) if request in self._asked:
                told, waiting = self._asked[request]
                waiting.extend(records)
                told.set()
            case _:
                pass


def _newest(shard: Shard, uid: int) -> bytes | None:
    state = shard.state(uid)
    if state is None or not state.live:
        return None
    location = state.locate(state.nth_live(state.live - 1))
    assert location is not None, "it lives"
    try:
        return bytes(read_record(shard, location))
    except DamagedEntry as error:
        if error.is_lost:
            return None
        raise
