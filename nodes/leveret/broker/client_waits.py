"""Tells the other nodes how long this node's clients wait for their turn.

A queue's leader keeps deadlines for consumers on all nodes, and must extend them by these waits.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from leveret.actors.fair_queue import Lane, current_fair_queue
from leveret.transport import Format, typed_handler

if TYPE_CHECKING:
    from leveret.transport import Peers

PEER_CHANNEL: Final = "client waits"
REPORT_INTERVAL_S: Final = 0.5


class ClientWaits(NamedTuple):
    """The sender's longest recent wait in each `Lane`."""

    waits_s: list[float]


def share_client_waits(peers: Peers) -> None:
    """Exchange reports from now on. A node with spare time sends none."""
    queue = current_fair_queue()
    next_report_s = -math.inf

    def report() -> None:
        nonlocal next_report_s
        if trio.current_time() >= next_report_s:
            next_report_s = trio.current_time() + REPORT_INTERVAL_S
            message = ClientWaits([queue.waits.longest_s(lane) for lane in Lane])
            for node in peers.up_nodes:
                if peers.newest_format(node) >= Format.CLIENT_WAITS:
                    peers.send(node, PEER_CHANNEL, message)

    def receive(_: int, message: ClientWaits) -> None:
        for lane, wait_s in zip(Lane, message.waits_s, strict=False):
            queue.remote_waits.record(lane, wait_s, trio.current_time())

    queue.on_long_wait = report
    peers.on_message(PEER_CHANNEL, typed_handler(PEER_CHANNEL, ClientWaits, receive))
