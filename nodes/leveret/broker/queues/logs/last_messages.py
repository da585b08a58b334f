"""Reads the last message of replicated queues, such as an MQTT retained message.

A node reads the message from its own replica, or asks the queue's leader if it has none. Message
processors also read their stored plans this way.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Final

import trio

from leveret.broker.queues.interfaces import read_record
from leveret.storage import DamagedEntry
from leveret.transport import NodeId, Peers

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from leveret.catalog.model import Queue

    from .shard import Shard

PEER_CHANNEL: Final = "last messages"
QUEUES_PER_STEP: Final = 100
"""The maximum number of queues that are read, or requested from a leader, in one step."""
REPLY_BYTES_MAX: Final = 1 << 20
"""The size at which a reply is cut off. The message that crosses this size is still included."""
RETRY_DELAY_S: Final = 0.5
"""The delay before a request is repeated, possibly to a new leader."""


class LastMessageReader:
    """Reads queues' last messages, and answers such requests from other nodes."""

    def __init__(self, links: Peers, shards: Mapping[int, Shard]) -> None:
        self._links = links
        self._shards = shards
        self._pending_requests: dict[int, tuple[trio.Event, list[bytes | None]]] = {}
        self._last_request_number = 0
        links.on_message(PEER_CHANNEL, self._on_peer_message)

    async def read(
        self, queues: Iterable[Queue], *, within_s: float = math.inf
    ) -> dict[int, bytes]:
        """Return the last message of each non-empty queue, by uid.

        The result reflects everything that any node confirmed before the call, which needs a
        majority. If none is reachable for `within_s`, this node's own state is used.
        """
        with trio.move_on_after(within_s) as timeout_scope:
            return await self._read(queues, is_linearizable=True)
        assert timeout_scope.cancelled_caught, "only the timeout ends the wait"
        return await self._read(queues, is_linearizable=False)

    async def _read(self, queues: Iterable[Queue], *, is_linearizable: bool) -> dict[int, bytes]:
        by_shard: dict[int, list[int]] = defaultdict(list)
        for queue in queues:
            by_shard[queue.shard].append(queue.uid)
        found: dict[int, bytes] = {}
        for shard_number, uids in by_shard.items():
            shard = self._shards[shard_number]
            if is_linearizable:
                passed = trio.Event()
                shard.barrier(passed.set)
                await passed.wait()
            elif shard.is_remote:
                continue
            at = 0
            while at < len(uids):
                part = uids[at : at + QUEUES_PER_STEP]
                if shard.is_remote:
                    records = await self._request_from_leader(shard, shard_number, part)
                else:
                    await trio.lowlevel.checkpoint()
                    try:
                        records = [_last_message(shard, uid) for uid in part]
                    except DamagedEntry:
                        await trio.sleep(RETRY_DELAY_S)
                        continue
                at += len(records)
                pairs = zip(part, records, strict=False)
                found |= {uid: record for uid, record in pairs if record is not None}
        return found

    async def _request_from_leader(
        self, shard: Shard, shard_number: int, uids: Sequence[int]
    ) -> list[bytes | None]:
        """Ask the shard's leader for these queues' last messages.

        The result may cover only the first few queues, but at least one.
        """
        while True:
            self._last_request_number = request = self._last_request_number + 1
            replied, records = self._pending_requests[request] = trio.Event(), []
            try:
                if shard.leader is not None:
                    self._links.send(
                        NodeId(shard.leader), PEER_CHANNEL, ("ask", request, shard_number, uids)
                    )
                with trio.move_on_after(RETRY_DELAY_S):
                    await replied.wait()
                if records:
                    return records
            finally:
                del self._pending_requests[request]

    def _on_peer_message(self, node: NodeId, payload: object) -> None:
        match payload:
            case ("ask", int(request), int(shard_number), (list() | tuple()) as uids):
                shard = self._shards.get(shard_number)
                if shard is None or not shard.is_leader:
                    return  # the other node asks again
                answer: list[bytes | None] = []
                size = 0
                for uid in uids:
                    try:
                        record = _last_message(shard, uid)
                    except DamagedEntry:
                        return  # the other node asks again
                    answer.append(record)
                    size += len(record or b"")
                    if size > REPLY_BYTES_MAX:
                        break
                self._links.send(node, PEER_CHANNEL, ("told", request, answer))
            case ("told", int(request), (list() | tuple()) as records) if (
                request in self._pending_requests
            ):
                replied, waiting = self._pending_requests[request]
                waiting.extend(records)
                replied.set()
            case _:
                pass


def _last_message(shard: Shard, uid: int) -> bytes | None:
    state = shard.queue_state(uid)
    if state is None or not state.live_count:
        return None
    location = state.locate(state.nth_live(state.live_count - 1))
    assert location is not None, "the message is in the queue"
    try:
        return bytes(read_record(shard, location))
    except DamagedEntry as error:
        if error.is_lost:
            return None
        raise
