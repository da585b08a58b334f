"""`cluster status`: all nodes and groups, put together from what each reachable node tells."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import trio

from leveret.catalog.model import Node, Program
from leveret.management.operations.admin import Admin
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import (
    ClusterStatus,
    GroupHere,
    GroupSeen,
    MemberSeen,
    NodeSeen,
    NodeStatus,
)
from leveret.management.operations.rights import MANAGEMENT
from leveret.transport import NodeId

from .node import status

TELL_WITHIN_S: Final = 1.5
"""A node that did not tell its status by then counts as silent."""


@operation(name="cluster status", right=MANAGEMENT)
async def cluster_status(parts: NodeParts) -> ClusterStatus:
    """Show the nodes and Raft groups, with each group's leader and lag.

    Group 0 contains users, exchanges and queues, and the other groups contain messages. A group
    without a leader does not work. It elects one within seconds when a majority of its members
    is running.

    Examples:
      leveret ctl cluster status
      leveret ctl cluster status --node node-2
      leveret ctl cluster status --json | jq '.nodes[] | select(.is_up | not)'
    """
    told = await ask_all(parts.admin)
    groups = seen_groups(told, parts)
    leads: dict[int, list[int]] = {}
    for group in groups:
        if group.leader is not None:
            leads.setdefault(group.leader, []).append(group.group)
    model = parts.catalog.model
    nodes = [
        _node_seen(
            node,
            told.get(node.id),
            model.program(node.id),
            is_up=node.id == parts.admin.node or node.id in parts.admin.others,
            leads=leads.get(node.id, []),
        )
        for node in sorted(model.nodes(), key=lambda node: node.id)
    ]
    return ClusterStatus(
        cluster=parts.identity.cluster,
        asked=parts.admin.node,
        nodes=nodes,
        groups=groups,
        format=model.format,
    )


def _node_seen(
    node: Node,
    told: NodeStatus | None,
    remembered: Program | None,
    *,
    is_up: bool,
    leads: list[int],
) -> NodeSeen:
    version, newest_format = None, None
    if told is not None:
        version, newest_format = told.version, told.newest_format
    elif remembered is not None:
        version = remembered.software.removeprefix("leveret ")
        newest_format = remembered.newest_format
    return NodeSeen(
        node=node.id,
        name=node.name,
        is_up=is_up,
        addresses=list(node.addresses),
        incarnation=node.incarnation,
        boot=node.boot,
        phase=told.phase if told else None,
        version=version,
        leads=leads,
        newest_format=newest_format,
        put_aside=len(told.put_aside) if told else 0,
        is_disk_slow=told is not None and told.is_disk_slow,
        relayed=told.relayed if told else {},
    )


async def ask_all(admin: Admin) -> dict[int, NodeStatus]:
    """Return the status of each node that tells it in time."""
    told = {int(admin.node): await admin.ask(admin.node, status, within_s=1)}

    async def ask(node: NodeId) -> None:
        try:
            told[node] = await admin.ask(node, status, within_s=TELL_WITHIN_S)
        except ControlError:
            return  # it is shown as one that is silent

    async with trio.open_nursery() as nursery:
        for node in admin.others:
            nursery.start_soon(ask, node)
    return told


def seen_groups(told: Mapping[int, NodeStatus], parts: NodeParts) -> list[GroupSeen]:
    """Return all groups in use as the nodes that told their status see them together."""
    cluster = parts.catalog.model.cluster
    # One that starts with fewer groups is about to be told that it may not.
    return [
        group_seen(
            number,
            {node: by.groups[number] for node, by in told.items() if number < len(by.groups)},
        )
        for number in range(1 + (cluster.shards if cluster else 0))
    ]


def group_seen(number: int, here: Mapping[int, GroupHere]) -> GroupSeen:
    """Put together what nodes tell of one group."""
    leaders = [node for node, view in here.items() if view.role == "leader"]
    # One of an older term does not know yet that it leads no more.
    leader = max(leaders, key=lambda node: here[node].term, default=None)
    best = here[leader] if leader else max(here.values(), key=lambda view: view.applied_index)
    return GroupSeen(
        group=number,
        leader=leader,
        term=max(view.term for view in here.values()),
        commit_index=best.commit_index,
        applied_index=best.applied_index,
        last_index=best.last_index,
        members=[
            _member(node, here.get(node), best if leader else None, is_voter=node in best.voters)
            for node in sorted({*best.voters, *best.learners})
        ],
    )


def _member(
    node: int, view: GroupHere | None, leader: GroupHere | None, *, is_voter: bool
) -> MemberSeen:
    peer = leader.peers.get(node) if leader else None
    if view is None and peer is not None and peer.match_index == 0:
        peer = None  # it was gone when this one began to lead, who does not know what it has
    is_leader = view is not None and view is leader
    return MemberSeen(
        node=node,
        is_voter=is_voter,
        role=view.role if view else None,
        applied_index=view.applied_index if view else None,
        lag=0 if is_leader else peer.lag if peer else None,
    )
