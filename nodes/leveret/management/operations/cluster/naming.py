"""What an operator calls nodes and groups, and why copies have to wait."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING

from leveret.management.operations.controls import ControlError
from leveret.management.operations.numbers import is_whole_number

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from leveret.catalog.model import Node
    from leveret.consensus.group.group import Group
    from leveret.management.operations.parts import NodeParts
    from leveret.transport import NodeId


def find_member(parts: NodeParts, text: str) -> Node:
    """Return the node of this name or number.

    Raises:
        ControlError: the cluster has none.
    """
    model = parts.catalog.model
    node = model.node_named(text)
    if node is None and is_whole_number(text):
        node = model.node(int(text))
    if node is None:
        known = ", ".join(known.name for known in sorted(model.nodes(), key=lambda n: n.id))
        raise ControlError(
            "not_found", f"there is no node {text!r}", remedy=f"the nodes are: {known}"
        )
    return node


def find_group(parts: NodeParts, number: int) -> Group:
    """Return this node's member of a group.

    Raises:
        ControlError: there is no such group.
    """
    groups = parts.replicas.groups
    if not 0 <= number < len(groups):
        remedy = f"the groups are numbered from 0 to {len(groups) - 1}"
        raise ControlError("not_found", f"there is no Raft group {number}", remedy=remedy)
    return groups[number]


def no_room(parts: NodeParts) -> str:
    """Return why copies of groups cannot move, and what to do; nothing if they can."""
    low = {node for nodes in parts.placing.without_room().values() for node in nodes}
    return low_disks(parts, low) if low else ""


def low_disks(parts: NodeParts, nodes: Collection[int]) -> str:
    """Say that these nodes take no copies, and what to do."""
    names = [node.name for node in parts.catalog.model.nodes() if node.id in nodes]
    return (
        f"no disk has room for the replicas: free some space on {' or '.join(sorted(names))}, "
        "or add a node"
    )


def missing_nodes(parts: NodeParts, away: Mapping[NodeId, float]) -> str:
    """Say that copies are on nodes that are down, when others get them, and how to have it now.

    away: the seconds until then.
    """
    names = [node.name for node in parts.catalog.model.nodes() if node.id in away]
    within_s = max(away.values())
    within = f"{ceil(within_s / 60)} min" if within_s > 90 else f"{ceil(within_s)} s"
    are_down = f"{' and '.join(names)} {'is' if len(names) == 1 else 'are'} down"
    return (
        f"{are_down}; the replicas will move to other nodes in {within}. To move them now, run: "
        f"leveret ctl cluster remove {names[0]}"
    )
