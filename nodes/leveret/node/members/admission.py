"""Decides on nodes that ask to join, by asking the catalog, and tells the links of its nodes.

The links hear only the catalog: who is in it may link, at the address that it has, and nobody else.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

import trio

from leveret.catalog import Catalog, CatalogTimeout, ChangeRefused
from leveret.catalog.commands import AdmitNode
from leveret.catalog.model import Model, Node
from leveret.node.configuration.units import parse_address
from leveret.transport import Address, Admission, JoinRequest, NodeId, Peers, Refused
from leveret.transport.opening import check_format

log = logging.getLogger(__name__)

CATALOG_S: Final = 10.0
"""For each question to the catalog; the first without an answer ends a join, which has 30 s."""
FOUNDING_S: Final = 5.0
"""How long the first nodes are waited for, which may just be starting."""
LOOK_S: Final = 0.05
"""How often it is looked whether they are in the catalog."""
NEVER_CAME: Final = 1
"""The incarnation of one that did not come: whatever folder it comes with later is newer."""
ATTEMPTS: Final = 3
"""A name made from the next number may be taken by another newcomer meanwhile."""


def members_of(model: Model) -> dict[NodeId, Address]:
    """Return all nodes of the catalog whose address for other nodes is known."""
    addresses = ((NodeId(node.id), _peer_address(node)) for node in model.nodes())
    return {node: address for node, address in addresses if address is not None}


def follow_catalog(links: Peers, model: Model) -> None:
    """Let the links be those of the catalog's nodes; to be called whenever those have changed.

    A node is removed when it has left, not when it is unknown: fixed members are in the catalog
    only after their first registration, and must link to get there.
    """
    for node in model.nodes():
        if (address := _peer_address(node)) is not None:
            links.add_peer(NodeId(node.id), address, incarnation=node.incarnation)
    for number in model.removed_nodes:
        links.remove_peer(NodeId(number))


def _peer_address(node: Node) -> Address | None:
    try:
        return parse_address(node.peer) if node.peer else None
    except ValueError:  # of a version that writes it otherwise
        return None


class Admissions:
    """The handler for `Peers.on_join`."""

    def __init__(self, catalog: Catalog, first: Mapping[NodeId, Address]) -> None:
        """Begin to admit.

        first: nodes that have their numbers already, though a new catalog does not know them yet.
        """
        self._catalog = catalog
        self._first = first

    async def admit(self, request: JoinRequest) -> Admission:
        """Make the newcomer a node of the catalog; the same request gets the same answer again.

        Raises:
            Refused: with the reason, for the newcomer's operator.
        """
        try:
            node = await self._admit(request)
        except ChangeRefused as error:
            raise Refused(_reason(error)) from error
        except CatalogTimeout as error:
            reason = (
                "no majority of the cluster's nodes can be reached; start the nodes that are down"
            )
            if self._catalog.model.cluster is None:
                first = ", ".join(f"{node} at {at}" for node, at in sorted(self._first.items()))
                reason = (
                    "the cluster can accept new nodes only after all nodes in node.cluster have "
                    f"started: {first}; start the missing ones, then try again"
                )
            raise Refused(reason) from error
        members = members_of(self._catalog.model)
        members[NodeId(node.id)] = request.address
        return Admission(node=NodeId(node.id), name=node.name, members=members)

    async def _admit(self, request: JoinRequest) -> Node:
        await self._know_first()
        for attempt in range(1, ATTEMPTS + 1):
            await self._catalog.barrier(CATALOG_S)
            check_format(request.software, request.newest_format, self._catalog.model.format)
            command = AdmitNode(
                0, request.name or self._name(request), str(request.address), request.incarnation
            )
            try:
                done = await self._catalog.change(command, CATALOG_S)
            except ChangeRefused as error:
                if request.name or error.refusal.kind != "in_use" or attempt == ATTEMPTS:
                    raise
            else:
                assert done.entity is not None
                return done.entity
        raise AssertionError(
            "could not admit the new node because of a bug in Leveret; please report this"
        )

    async def _know_first(self) -> None:
        """See that the catalog gives a newcomer no number of the first nodes.

        Those that have not come are members from then on, which everybody sees to be missing, and
        whom an operator can remove. They vote nowhere before they are there.
        """
        give_up_at = trio.current_time() + FOUNDING_S
        while self._missing():
            if trio.current_time() > give_up_at:
                break
            await trio.sleep(LOOK_S)
        for node in self._missing():
            command = AdmitNode(node, f"node-{node}", str(self._first[node]), NEVER_CAME)
            try:
                await self._catalog.change(command, CATALOG_S)
            except ChangeRefused:
                if node in self._missing():
                    raise Refused(
                        f"the cluster cannot admit new nodes yet, because node {node} is one of "
                        f"its initial members and has never started. Start node {node}, then try "
                        "again"
                    ) from None

    def _missing(self) -> list[NodeId]:
        model = self._catalog.model
        return [n for n in self._first if n not in model.removed_nodes and model.node(n) is None]

    def _name(self, request: JoinRequest) -> str:
        """Return the name of a newcomer that gave none: that which it was given before, or anew."""
        model, peer = self._catalog.model, str(request.address)
        for node in model.nodes():
            # Two folders may have been made in the same millisecond, but not be at one address.
            if (node.incarnation, node.peer) == (request.incarnation, peer):
                return node.name
        return f"node-{model.node_next}"


def _reason(error: ChangeRefused) -> str:
    match error.refusal.kind:
        case "in_use":
            return (
                f"another node is already called {error.refusal.name!r}; choose another name "
                "with --name, or remove that node first if it is lost for good"
            )
        case "not_allowed":
            return "the cluster has no free node number left, because each number is used only once"
        case _:
            return f"the cluster refused the new node: {error}"
