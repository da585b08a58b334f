"""Guesses when a release without leases has changed the catalog without this node.

Such a release revokes nothing, and just skips a node that is slow or has no link. Each guess counts
as a lapse of the lease for routing, so `CatalogGuard` catches up as after any other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.transport import Format, NodeId, Peers, PeerState

if TYPE_CHECKING:
    from leveret.catalog import Catalog


def guess_lapses(catalog: Catalog, links: Peers, own: NodeId) -> None:
    """Count a lapse whenever this node may have been skipped, until the format has leases."""
    formats = {node: links.newest_format(node) for node in (own, *links.up_nodes)}

    def suspect() -> None:
        known = (formats.get(NodeId(node), 0) for node in (own, *links.known_nodes))
        oldest_known = min(known)
        if catalog.model.format < Format.LEASES and oldest_known < Format.LEASES:
            links.routing_leases.lapses.add()

    def on_tick() -> None:
        if catalog.model.format < Format.LEASES:
            answering = links.verdicts.nodes_in(PeerState.HEALTHY, PeerState.SLOW)
            if not links.up_nodes <= answering or catalog.is_behind:
                suspect()

    links.on_up(lambda node: formats.update({node: links.newest_format(node)}))
    links.on_tick(on_tick)
    links.on_down(lambda _: suspect())
