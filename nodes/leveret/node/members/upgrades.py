"""Moves the cluster to a newer data format once every member supports it.

Nodes announce their newest format when they connect. The catalog's leader checks all current and
expected members. A node that is down could return with any version, so the upgrade waits until that
node is back or has been removed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

import trio

from leveret.catalog import Catalog
from leveret.catalog.commands import UpgradeFormat
from leveret.catalog.model import NodeVersion
from leveret.transport import Identity, NodeId, Peers

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.5
"""How often to check whether all members support a newer format."""


class FormatUpgrader:
    """Proposes the newest data format that all members support."""

    def __init__(
        self,
        me: Identity,
        *,
        links: Peers,
        catalog: Catalog,
        is_leader: Callable[[], bool],
        members: Callable[[], Collection[NodeId]],
    ) -> None:
        """Create the upgrader for the node `me`.

        is_leader: returns whether this node leads the catalog.
        members: returns all current and expected members.
        """
        self._identity = me
        self._links = links
        self._catalog = catalog
        self._is_leader = is_leader
        self._members = members
        self._is_proposed = False

    async def run(self) -> None:
        """Check for possible upgrades periodically, until cancelled."""
        while True:
            self.propose_if_supported()
            await trio.sleep(POLL_INTERVAL_S)

    def propose_if_supported(self) -> None:
        """Propose a newer format, if this node leads the catalog and all members support it."""
        if self._is_proposed or not (self._is_leader() and self._catalog.model.cluster):
            return
        versions = []
        for node in sorted({self._identity.node, *self._members()}):
            identity = self._identity if node == self._identity.node else self._links.identity(node)
            if identity is None:
                return
            versions.append(node_version_of(identity))
        newest = min(program.newest_format for program in versions)
        if newest > self._catalog.model.format:
            log.info(
                "all nodes support a newer data format, so the cluster starts to use it",
                extra={"format": newest},
            )
            self._is_proposed = True
            self._catalog.submit(UpgradeFormat(newest, tuple(versions)), self._on_committed)

    def _on_committed(self, _: object) -> None:
        self._is_proposed = False
        log.info(
            "the cluster now uses a newer data format",
            extra={"format": self._catalog.model.format},
        )


def node_version_of(node: Identity) -> NodeVersion:
    """Return the software version and newest format that a node announced."""
    return NodeVersion(int(node.node), node.software, node.newest_format)
