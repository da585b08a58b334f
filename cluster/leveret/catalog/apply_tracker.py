"""Waits until the other nodes have applied the catalog as far as this node.

A change commits with a majority, so other nodes may apply it a few milliseconds after the client
got its reply. A client that declares on one node and publishes on another could then be routed by
stale bindings. So, as in RabbitMQ, the reply waits for every connected node, for at most
`APPLY_TIMEOUT_S`. A node that has timed out is skipped until it responds again, so that it doesn't
slow down the cluster. Such a node knows that it may have missed a change, and catches up before it
routes a message.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from leveret.actors import Latch
from leveret.transport import NodeId, Peers

CHANNEL: Final = "catalog-reached"
"""The peer channel on which nodes exchange their applied indexes."""

APPLY_TIMEOUT_S: Final = 2.0
"""The timeout for other nodes to apply a change before the client gets its reply.

It must exceed the 1.5 s within which a node notices a pause or a stalled link."""


class ApplyProgress(Protocol):
    """The part of the catalog's Raft group that `ApplyTracker` needs."""

    @property
    def applied_index(self) -> int:
        """The index of the last log entry that this node has applied."""

    def on_applied(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each batch of applied entries."""


class _Waiter:
    """A task that waits until `lagging_nodes` have applied the log up to `index`."""

    def __init__(self, index: int, lagging_nodes: set[int]) -> None:
        self.index = index
        self.lagging_nodes = lagging_nodes
        self.finished = Latch()


class ApplyTracker:
    """Tracks how far other nodes have applied the catalog, and reports this node's progress."""

    def __init__(self, group: ApplyProgress, links: Peers) -> None:
        self._group = group
        self._links = links
        self._applied_by_node: dict[int, int] = {}
        """The highest applied index that each node has reported."""
        self._unresponsive_nodes: set[int] = set()
        """Nodes that timed out and haven't responded since."""
        self._waiters: dict[_Waiter, None] = {}
        self._indexes_awaited_by_peer: dict[NodeId, list[int]] = {}
        """For each peer, the log indexes that it has asked about and that this node hasn't applied
        yet."""
        group.on_applied(self._on_applied)
        links.on_message(CHANNEL, self._on_peer_message)
        links.on_down(self._on_link_down)

    @property
    def is_behind(self) -> bool:
        """Whether another node has asked for an entry that this node hasn't applied yet."""
        return bool(self._indexes_awaited_by_peer)

    async def wait(self) -> None:
        """Wait until all connected nodes have reached this node's current applied index.

        This is a trio checkpoint only if it waits.
        """
        index = self._group.applied_index
        lagging_nodes = {
            int(n) for n in self._links.up_nodes if self._applied_by_node.get(n, 0) < index
        }
        for node in lagging_nodes:
            self._links.send(NodeId(node), CHANNEL, ("tell", index))
        lagging_nodes -= self._unresponsive_nodes | self._links.overdue_nodes
        if not lagging_nodes:
            return
        waiter = _Waiter(index, lagging_nodes)
        self._waiters[waiter] = None
        try:
            if not await waiter.finished.wait(APPLY_TIMEOUT_S):
                self._unresponsive_nodes |= waiter.lagging_nodes
        finally:
            del self._waiters[waiter]

    def _on_peer_message(self, node: NodeId, payload: object) -> None:
        match payload:
            case ("tell", int(index)):
                self._indexes_awaited_by_peer.setdefault(node, []).append(index)
                self._report_progress(node)
            case ("reached", int(index)):
                self._applied_by_node[node] = max(index, self._applied_by_node.get(node, 0))
                self._unresponsive_nodes.discard(node)
                self._release_waiters(node, lambda waiter: waiter.index <= index)
            case _:
                pass

    def _on_applied(self) -> None:
        for node in list(self._indexes_awaited_by_peer):
            self._report_progress(node)

    def _report_progress(self, node: NodeId) -> None:
        applied = self._group.applied_index
        unapplied_indexes = [
            index for index in self._indexes_awaited_by_peer[node] if index > applied
        ]
        if len(unapplied_indexes) < len(self._indexes_awaited_by_peer[node]):
            self._links.send(node, CHANNEL, ("reached", applied))
        if unapplied_indexes:
            self._indexes_awaited_by_peer[node] = unapplied_indexes
        else:
            del self._indexes_awaited_by_peer[node]

    def _on_link_down(self, node: NodeId) -> None:
        """Forget a node's progress, because it may have to replay its log after a restart."""
        self._applied_by_node.pop(node, None)
        self._indexes_awaited_by_peer.pop(node, None)
        self._unresponsive_nodes.discard(node)
        self._release_waiters(node, lambda _: True)

    def _release_waiters(self, node: int, is_satisfied: Callable[[_Waiter], bool]) -> None:
        for waiter in self._waiters:
            if is_satisfied(waiter):
                waiter.lagging_nodes.discard(node)
                if not waiter.lagging_nodes:
                    waiter.finished.open()
