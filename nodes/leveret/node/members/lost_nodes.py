"""Gives up what lived on a node that is gone: its queues that are not replicated.

Every node watches the links to the others; the one that leads the catalog says in its log which
node is lost: its machine says that nothing listens on its port, so that its process has ended, or
it had no link for some time.  Consumers of those queues on other nodes hear `basic.cancel`, and
what is published to them is unroutable, instead of waiting for a node that may never come back.
The node itself stays a member; if it lives and was only cut off, it hears of it like the others.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from leveret.catalog import Catalog
from leveret.catalog.commands import LoseNode
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5
"""How often the links are looked at; a loss is noticed at most so much later."""
ANSWER_WITHIN_S: Final = LOOK_S / 4
"""How long a machine may take to say that a process has ended; one that is cut off says nothing."""


class LostNodes:
    """See the module."""

    def __init__(
        self,
        *,
        node: int,
        links: Peers,
        catalog: Catalog,
        is_leader: Callable[[], bool],
        lost_after_s: float,
    ) -> None:
        """Watch the other members of the cluster of `node`.

        is_leader: whether this node leads the catalog's group now.
        lost_after_s: how long a node may be without a link until it is lost.
        """
        self._node = node
        self._links = links
        self._catalog = catalog
        self._is_leader = is_leader
        self._lost_after_s = lost_after_s
        self._away_since_s: dict[int, float] = {}
        self._losing: set[int] = set()
        """Nodes whose loss is on its way through the log."""

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            now_s = trio.current_time()
            members = {node.id: node for node in self._catalog.model.nodes()}
            self._away_since_s = {
                number: self._away_since_s.get(number, now_s)
                for number in members.keys() - {self._node, *self._links.up}
            }
            for number, since_s in sorted(self._away_since_s.items()):
                if (
                    self._is_leader()
                    and self._catalog.model.queues_at(number)
                    and (now_s - since_s >= self._lost_after_s or await self._has_ended(number))
                ):
                    self._lose(number, members[number].boot)
            await trio.sleep_until(now_s + LOOK_S)

    async def _has_ended(self, number: int) -> bool:
        with trio.move_on_after(ANSWER_WITHIN_S):
            return await self._links.has_ended(NodeId(number))
        return False

    def _lose(self, number: int, boot: int) -> None:
        if number in self._losing:
            return
        self._losing.add(number)
        log.warning(
            "deleted the transient queues of another node, because that node has been unreachable "
            "for too long",
            extra={"node": number, "queues": len(self._catalog.model.queues_at(number))},
        )
        self._catalog.submit(LoseNode(number, boot), lambda _: self._losing.discard(number))
