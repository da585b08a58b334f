"""Computes an even placement of replicas on nodes, with as few moves as possible."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

CATALOG_REPLICAS: Final = 5
"""The number of replicas of the catalog, if the cluster has enough nodes. It is high because all
queues depend on the catalog."""

ReplicaPlacement = dict[int, tuple[int, ...]]
"""Maps each Raft group to the nodes that hold its replicas. The first node is the preferred
leader."""


def target_replica_count(group: int, node_count: int, replicas: int) -> int:
    """Return how many replicas a group should have in a cluster of `node_count` nodes."""
    if group == 0 and node_count >= CATALOG_REPLICAS:
        replicas = max(replicas, CATALOG_REPLICAS)
    return min(replicas, node_count)


def place_replicas(
    current: Mapping[int, Sequence[int]],
    nodes: Collection[int],
    replicas: int,
    *,
    locations: Mapping[int, Sequence[str]] | None = None,
    full_nodes: Collection[int] = (),
    leaving_nodes: Collection[int] = (),
    down_nodes: Collection[int] = (),
) -> ReplicaPlacement:
    """Return the nodes that should hold each group's replicas.

    current: each group's nodes, leader first.
    nodes: the nodes that may hold replicas; at least one.
    locations: each node's host and zone. Spreading a group over hosts, and then over zones, has
        priority. A missing or empty location counts as unique.
    full_nodes: nodes that keep their replicas but get no new ones.
    leaving_nodes: nodes outside `nodes`, whose replicas move away if another node can take them.
    down_nodes: the `nodes` that aren't running. If there are any, only their replicas move to even
        out the load, because a new node is probably meant to replace them.

    Apart from these constraints, the nodes' replica counts (without the catalog) differ by at most
    one, and leaders are spread evenly. Replicas move only when necessary.
    """
    shards = {
        group: [node for node in current[group] if node in nodes] for group in sorted(current)
    }
    catalog = {group: shards.pop(group) for group in [0] if group in shards}
    replica_counts = {
        group: target_replica_count(group, len(nodes) + len(leaving_nodes), replicas)
        for group in current
    }
    for nodes_by_group in (catalog, shards):
        _optimize_plan(
            _PlacementPlan(nodes_by_group, nodes, locations or {}, full_nodes, down_nodes),
            replica_counts,
        )
    all_groups = catalog | shards
    for group, members in all_groups.items():
        others = [node for node in current[group] if node in leaving_nodes]
        members.extend(others[: replica_counts[group] - len(members)])
    return _balance_leaders(all_groups)


def _optimize_plan(plan: _PlacementPlan, replica_counts: Mapping[int, int]) -> None:
    nodes, full_nodes = plan.replicas_per_node.keys(), plan.full_nodes
    for group, members in plan.nodes_by_group.items():
        target_count = replica_counts[group]
        while len(members) > target_count:
            removed = min(
                members,
                key=lambda n: (
                    n not in plan.down_nodes,
                    plan.colocation_cost(members, without=n),
                    -plan.replicas_per_node[n],
                    -n,
                ),
            )
            plan.move_replica(group, removed, None)
        while len(members) < target_count:
            others = [node for node in nodes if node not in members and node not in full_nodes]
            if not others:
                break
            new = min(
                others,
                key=lambda n: (
                    plan.colocation_cost(members, adding=n),
                    plan.replicas_per_node[n],
                    n,
                ),
            )
            plan.move_replica(group, None, new)
    while (move := plan.next_move()) is not None:
        plan.move_replica(*move)


class _PlacementPlan:
    """An assignment of replicas to nodes, which is improved one move at a time."""

    def __init__(
        self,
        nodes_by_group: dict[int, list[int]],
        nodes: Collection[int],
        locations: Mapping[int, Sequence[str]],
        full_nodes: Collection[int],
        down_nodes: Collection[int],
    ) -> None:
        self.nodes_by_group = nodes_by_group
        self.replicas_per_node = Counter(dict.fromkeys(nodes, 0))
        self.locations = locations
        self.full_nodes = full_nodes
        self.down_nodes = down_nodes
        for members in nodes_by_group.values():
            self.replicas_per_node.update(members)

    def colocation_cost(
        self, members: Iterable[int], *, without: int | None = None, adding: int | None = None
    ) -> tuple[int, ...]:
        """Count the replicas that share a host, and those that share a zone, with another."""
        nodes = [node for node in (*members, adding) if node is not None and node != without]
        domain_count = max(map(len, self.locations.values()), default=0)
        shared = []
        for domain_index in range(domain_count):
            domains = [
                self.locations[node][domain_index] for node in nodes if self.locations.get(node)
            ]
            known_domains = [domain for domain in domains if domain]
            shared.append(len(known_domains) - len(set(known_domains)))
        return tuple(shared)

    def move_replica(self, group: int, source: int | None, target: int | None) -> None:
        """Move a replica from `source` to `target`. Pass None to only add or only remove."""
        members = self.nodes_by_group[group]
        if source is None:
            assert target is not None, "nothing changes"
            members.append(target)
        elif target is None:
            members.remove(source)
        else:
            members[members.index(source)] = target
        if source is not None:
            self.replicas_per_node[source] -= 1
        if target is not None:
            self.replicas_per_node[target] += 1

    def next_move(self) -> tuple[int, int, int] | None:
        """Return (group, source, target) for a move that improves the placement, if any."""
        by_load = sorted(
            self.replicas_per_node, key=lambda node: (self.replicas_per_node[node], node)
        )
        targets = [node for node in by_load if node not in self.full_nodes]
        sources = [node for node in by_load if node in self.down_nodes or not self.down_nodes]
        if self.locations:
            for group, members in self.nodes_by_group.items():
                cost = self.colocation_cost(members)
                for source in [node for node in members if any(cost) and node in sources]:
                    for target in targets:
                        if target not in members and (
                            self.colocation_cost(members, without=source, adding=target) < cost
                        ):
                            return group, source, target
        for source in reversed(sources):
            for target in targets:
                if self.replicas_per_node[source] - self.replicas_per_node[target] < 2:
                    break
                for group, members in self.nodes_by_group.items():
                    if source in members and target not in members:
                        cost = self.colocation_cost(members)
                        if self.colocation_cost(members, without=source, adding=target) <= cost:
                            return group, source, target
        return None


def _balance_leaders(nodes_by_group: Mapping[int, Sequence[int]]) -> ReplicaPlacement:
    """Put each group's preferred leader first, spreading the leaders evenly over nodes."""
    replicas = {group: tuple(members) for group, members in nodes_by_group.items() if members}
    leader_counts = Counter(members[0] for members in replicas.values())
    is_uneven = True
    while is_uneven:
        is_uneven = False
        for group, members in replicas.items():
            least = min(members, key=lambda node: (leader_counts[node], members.index(node)))
            if leader_counts[members[0]] - leader_counts[least] >= 2:
                leader_counts[members[0]] -= 1
                leader_counts[least] += 1
                replicas[group] = (least, *(node for node in members if node != least))
                is_uneven = True
    return replicas


def pick_shard(queue_counts: Sequence[int], preferred_shards: Sequence[int] = ()) -> int:
    """Return the number (from 1) of the shard with the fewest queues.

    queue_counts: the number of queues in each shard; not empty.
    preferred_shards: the shards that win a tie.
    """
    return min(
        range(1, len(queue_counts) + 1),
        key=lambda shard: (queue_counts[shard - 1], shard not in preferred_shards),
    )
