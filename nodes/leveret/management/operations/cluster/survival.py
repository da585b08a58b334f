"""`cluster survive`: this node is to go on without the others, which are lost for good."""

from __future__ import annotations

from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import Survivor
from leveret.node.members.survival import say_survivor

from .naming import find_group


@operation(name="cluster survive")
async def cluster_survive(
    parts: NodeParts, *, is_agreed: bool, groups: tuple[int, ...] = ()
) -> Survivor:
    """Recover from the permanent loss of half or more of the nodes: this node continues alone.

    Don't use this command if more than half of the nodes still work. Remove the lost nodes
    instead. In a cluster of two nodes, no confirmed message is lost.
    In a larger one, the newest messages may be lost, because only the lost nodes had them.
    Afterwards, restart the node, remove the lost nodes, and let new ones join.

    Examples:
      leveret ctl cluster survive --node node-1
      leveret ctl cluster survive --data-dir /var/lib/leveret
      leveret ctl cluster survive --node node-4 --group 5    its other replicas are lost
    """
    me = parts.identity
    if groups:
        return await _survive_in(parts, groups, is_agreed=is_agreed)
    others = {node.id: node.name for node in parts.catalog.model.nodes() if node.id != me.node}
    voters = {node for group in parts.replicas.groups for node in group.configuration.voters}
    if voters <= {me.node}:
        raise ControlError(
            "refused",
            f"{me.name} is already running as a cluster of one, so you do not need this command",
            remedy="to remove a lost node from the cluster, run `leveret ctl cluster remove`",
        )
    up = [others.get(node, f"node {node}") for node in parts.admin.others]
    if up:
        reachable = " and ".join(up)
        raise ControlError(
            "refused",
            "this command works only when all other nodes are down, but these nodes are still "
            f"running: {reachable}",
            remedy=(
                "if you really want to continue with only this node, stop all other nodes "
                "first. They can rejoin later with empty data folders"
            ),
        )
    if not parts.replicas.are_voters([me.node]):
        raise ControlError(
            "refused",
            f"{me.name} cannot take over the cluster, because it has not received all of the "
            "cluster's data yet",
            remedy="run this command on another node, or restore the cluster from a back-up",
        )
    if is_agreed:
        await say_survivor(parts.disk)
    model = parts.catalog.model
    missing = [group.number for group in parts.groups if group.is_visited]
    return Survivor(
        name=me.name,
        lost=sorted(others.values()),
        may_lose=len(voters) > 2,
        lost_queues=sum(len(model.queues_in_shard(group)) for group in missing),
    )


async def _survive_in(parts: NodeParts, groups: tuple[int, ...], *, is_agreed: bool) -> Survivor:
    """Have this node go on alone in some groups, which have lost the majority of their copies."""
    me, model = parts.identity, parts.catalog.model
    lost: set[str] = set()
    for number in groups:
        group = find_group(parts, number)
        others = group.configuration.voters.keys() - {me.node}
        named = {node: known.name if (known := model.node(node)) else str(node) for node in others}
        up = sorted(named[node] for node in others & set(parts.admin.others))
        if group.leader in {me.node, *parts.admin.others}:
            why, remedy = (
                f"group {number} has a leader",
                "the group works, so you do not have to do anything",
            )
        elif group.is_visited or not number:
            why, remedy = (
                f"{me.name} has no complete replica of group {number}",
                "run the command on another node",
            )
        elif up:
            why = f"{' and '.join(up)} can be reached and may have newer data of group {number}"
            remedy = (
                "start the group's missing nodes again. If they are lost for good, keep only one "
                "node running, and run the command there"
            )
        else:
            lost.update(named.values())
            continue
        raise ControlError("refused", why, remedy=remedy)
    if is_agreed:
        await say_survivor(parts.disk, groups)
    return Survivor(name=me.name, lost=sorted(lost), may_lose=True)
