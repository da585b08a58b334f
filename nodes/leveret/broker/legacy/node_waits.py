"""Peers before format 11 exchange only the longest waits of all their clients."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from leveret.actors.fair_queue import ANY_VHOST, WAITS_PER_ANSWER, Lane, RecentWaits
from leveret.transport import Format, typed_handler

if TYPE_CHECKING:
    from leveret.actors.fair_queue import FairQueue
    from leveret.transport import NodeId, Peers

PEER_CHANNEL: Final = "client waits"


class LaneWaits(NamedTuple):
    """The sender's longest recent wait in each `Lane`."""

    waits_s: list[float]


class NodeWaits:
    """Sends and receives these reports."""

    def __init__(self, peers: Peers, queue: FairQueue) -> None:
        self._peers = peers
        self._queue = queue
        self._waits: defaultdict[int, RecentWaits[Lane]] = defaultdict(RecentWaits)
        peers.on_message(PEER_CHANNEL, typed_handler(PEER_CHANNEL, LaneWaits, self._receive))

    def report(self, node: NodeId) -> None:
        """Send this node's waits, if the peer knows such reports."""
        if self._peers.newest_format(node) >= Format.CLIENT_WAITS:
            message = LaneWaits([self._queue.longest_wait_s(lane) for lane in Lane])
            self._peers.send(node, PEER_CHANNEL, message)

    def allowance_s(self, node: NodeId) -> float:
        """Return how long any client of a peer may have waited."""
        return WAITS_PER_ANSWER * self._waits[node].longest_s(*Lane)

    def _receive(self, node: int, message: LaneWaits) -> None:
        for lane, wait_s in zip(Lane, message.waits_s, strict=False):
            self._waits[node].record(lane, wait_s, trio.current_time())
            if lane is not Lane.BULK:
                self._queue.remote_newcomer_waits.record(ANY_VHOST, wait_s, trio.current_time())
