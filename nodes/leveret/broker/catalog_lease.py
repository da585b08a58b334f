"""Keeps a node from routing by a catalog that lacks a change which a client has seen confirmed.

Another node confirms a change without this one only if their link is down, or after
`APPLY_TIMEOUT_S`. By then, this node has noticed that it was paused, or that a link has stalled. So
it routes no message until a barrier has brought its catalog up to date.

Spec: docs/decisions/0010-a-node-that-is-cut-off-waits-and-says-so.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.actors import Latch

from .queues.leases import LapseCounter

if TYPE_CHECKING:
    from leveret.catalog import Catalog
    from leveret.transport import Peers


class CatalogLease:
    """A node's right to route messages by its own copy of the catalog, without a barrier."""

    def __init__(self, catalog: Catalog, links: Peers) -> None:
        self._catalog = catalog
        self._lapses = lapses = LapseCounter()
        self._renewed_count = 0

        def on_tick() -> None:
            if links.has_stalled_link or catalog.is_behind:
                lapses.add()

        lapses.watch(links)
        links.on_tick(on_tick)
        links.on_down(lambda _: lapses.add())

    def is_expired(self) -> bool:
        """Return whether another node may have confirmed a change that this one lacks."""
        return self._lapses.is_watching and self._lapses.count() != self._renewed_count

    def renew(self) -> Latch:
        """Return a latch that opens once the catalog has all changes that are confirmed now."""
        count, is_current = self._lapses.count(), Latch()

        def on_current() -> None:
            self._renewed_count = max(self._renewed_count, count)
            is_current.open()

        self._catalog.call_when_current(on_current)
        return is_current
