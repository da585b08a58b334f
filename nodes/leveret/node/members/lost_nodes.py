"""Deletes the non-replicated queues of a node that is down.

Every node watches its links, and the catalog's leader records a node as lost if its port refuses
connections (so its process has exited) or it has been unreachable for too long. Consumers of its
queues then get `basic.cancel`, and messages for them become unroutable, instead of waiting for a
node that may never return.

The lost node remains a member. If it was only partitioned, it learns of the deletion from the log.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from leveret.catalog import Catalog
from leveret.catalog.commands import MarkNodeLost
from leveret.catalog.model import Queue
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.5
"""How often to check the links. A loss is noticed at most this much later."""
PROBE_TIMEOUT_S: Final = POLL_INTERVAL_S / 4
"""The timeout for a connection attempt that tests whether a peer's process has exited. A
partitioned machine never replies."""


class LostNodeDetector:
    """Watches the peer links, and records unreachable nodes as lost in the catalog."""

    def __init__(
        self,
        *,
        node: int,
        links: Peers,
        catalog: Catalog,
        is_leader: Callable[[], bool],
        lost_after_s: float,
        on_queue_lost: Callable[[Queue], None] = lambda _: None,
    ) -> None:
        """Create a detector that runs on `node` and watches the other cluster members.

        is_leader: whether this node leads the catalog's group now.
        lost_after_s: how long a node may be unreachable before it counts as lost.
        """
        self._node = node
        self._links = links
        self._catalog = catalog
        self._is_leader = is_leader
        self._lost_after_s = lost_after_s
        self._on_queue_lost = on_queue_lost
        self._down_since_s: dict[int, float] = {}
        self._pending_losses: set[int] = set()
        """Nodes whose loss has been proposed, but not yet committed."""

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            now_s = trio.current_time()
            members = {node.id: node for node in self._catalog.model.nodes()}
            self._down_since_s = {
                node_id: self._down_since_s.get(node_id, now_s)
                for node_id in members.keys() - {self._node, *self._links.up_nodes}
            }
            for node_id, since_s in sorted(self._down_since_s.items()):
                if (
                    self._is_leader()
                    and self._catalog.model.local_queues(node_id)
                    and (now_s - since_s >= self._lost_after_s or await self._has_exited(node_id))
                ):
                    self._propose_loss(node_id, members[node_id].boot)
            await trio.sleep_until(now_s + POLL_INTERVAL_S)

    async def _has_exited(self, node_id: int) -> bool:
        with trio.move_on_after(PROBE_TIMEOUT_S):
            return await self._links.is_process_down(NodeId(node_id))
        return False

    def _propose_loss(self, node_id: int, boot: int) -> None:
        if node_id in self._pending_losses:
            return
        self._pending_losses.add(node_id)
        queues = list(self._catalog.model.local_queues(node_id))
        log.warning(
            "deleted the transient queues of another node, because that node has exited, or has "
            "been unreachable for too long",
            extra={"node": node_id, "queues": len(queues)},
        )

        def on_applied(_: object) -> None:
            self._pending_losses.discard(node_id)
            for queue in queues:
                self._on_queue_lost(queue)

        self._catalog.submit(MarkNodeLost(node_id, boot), on_applied)
