"""Keeps a node from routing by a catalog that lacks a change which a client has seen confirmed.

Another node confirms a change only when this one has applied it, or has lost its lease for routing.
After such a lapse, this node routes no message until a barrier has brought its catalog up to date.

Spec: docs/decisions/0010-a-node-that-is-cut-off-waits-and-says-so.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.actors import Latch
from leveret.transport import Format

from .queues.leases import LapseBarrier

if TYPE_CHECKING:
    from leveret.catalog import Catalog
    from leveret.transport import Peers


class CatalogLease(LapseBarrier):
    """A node's right to route messages by its own copy of the catalog, without a barrier."""

    def __init__(self, catalog: Catalog, links: Peers) -> None:
        super().__init__(links.routing_leases.lapses, catalog.call_when_current)

        def suspect(*, is_skipped: bool) -> None:
            # A node of an older release goes on without revoking the lease.
            if is_skipped and catalog.model.format < Format.LEASES:
                self._lapses.add()

        links.on_tick(lambda: suspect(is_skipped=links.has_stalled_link or catalog.is_behind))
        links.on_down(lambda _: suspect(is_skipped=True))

    def renew(self) -> Latch:
        """Return a latch that opens once the catalog has all changes that are confirmed now."""
        is_current = Latch()
        self.catch_up(is_current.open)
        return is_current
