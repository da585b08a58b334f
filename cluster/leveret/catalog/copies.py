"""Which nodes keep a copy of which group: as many as are wanted, evenly, with few moves. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

CATALOG_COPIES: Final = 5
"""Of the catalog, whose loss would be that of everything, from so many nodes on."""

Copies = dict[int, tuple[int, ...]]
"""Nodes by group; the first of them is to lead it."""


def wanted_copies(group: int, nodes: int, copies: int) -> int:
    """Return how many copies a group is to have in a cluster of so many nodes."""
    if group == 0 and nodes >= CATALOG_COPIES:
        copies = max(copies, CATALOG_COPIES)
    return min(copies, nodes)


def place(
    now: Mapping[int, Sequence[int]],
    nodes: Collection[int],
    copies: int,
    *,
    places: Mapping[int, Sequence[str]] | None = None,
    full: Collection[int] = (),
    away: Collection[int] = (),
    down: Collection[int] = (),
) -> Copies:
    """Return who is to have each group.

    now: who has it; the first one leads it. nodes: those that may have any; at least one.
    places: of nodes, from the smallest on: a host, its zone. Copies are in different ones first of
        all, the hosts before the zones. "", as of nodes that are left out: a place of its own.
    full: nodes that keep what they have and get nothing more.
    away: further nodes, whose copies others are to have; where nobody can, they stay.
    down: those of `nodes` that aren't running. While there are any, only their replicas move to
        even things out, because a new node is most likely meant to replace them.

    Otherwise no node has more than one copy more than another, the catalog's left aside, and none
    leads many more groups. What need not move stays.
    """
    here = {group: [node for node in now[group] if node in nodes] for group in sorted(now)}
    catalog = {group: here.pop(group) for group in [0] if group in here}
    numbers = {group: wanted_copies(group, len(nodes) + len(away), copies) for group in now}
    for placed in (catalog, here):
        _improve(_Plan(placed, nodes, places or {}, full, down), numbers)
    everywhere = catalog | here
    for group, members in everywhere.items():
        others = [node for node in now[group] if node in away]
        members.extend(others[: numbers[group] - len(members)])
    return _with_leaders(everywhere)


def _improve(plan: _Plan, numbers: Mapping[int, int]) -> None:
    nodes, full = plan.load.keys(), plan.full
    for group, members in plan.placed.items():
        number = numbers[group]
        while len(members) > number:
            gone = min(
                members,
                key=lambda n: (n not in plan.down, plan.cost(members, less=n), -plan.load[n], -n),
            )
            plan.change(group, gone, None)
        while len(members) < number:
            others = [node for node in nodes if node not in members and node not in full]
            if not others:
                break
            new = min(others, key=lambda n: (plan.cost(members, more=n), plan.load[n], n))
            plan.change(group, None, new)
    while (move := plan.next_move()) is not None:
        plan.change(*move)


class _Plan:
    """Who has which group, while it is improved; the others as in `place`.

    load: copies by node.
    """

    def __init__(
        self,
        placed: dict[int, list[int]],
        nodes: Collection[int],
        places: Mapping[int, Sequence[str]],
        full: Collection[int],
        down: Collection[int],
    ) -> None:
        self.placed = placed
        self.load = Counter(dict.fromkeys(nodes, 0))
        self.places = places
        self.full = full
        self.down = down
        for members in placed.values():
            self.load.update(members)

    def cost(
        self, members: Iterable[int], *, less: int | None = None, more: int | None = None
    ) -> tuple[int, ...]:
        """Return how many copies share a host with another one, and how many a zone."""
        nodes = [node for node in (*members, more) if node is not None and node != less]
        kinds = max(map(len, self.places.values()), default=0)
        shared = []
        for kind in range(kinds):
            there = [self.places[node][kind] for node in nodes if self.places.get(node)]
            named = [place for place in there if place]
            shared.append(len(named) - len(set(named)))
        return tuple(shared)

    def change(self, group: int, source: int | None, target: int | None) -> None:
        """Give the copy of `source` to `target`; None is nobody."""
        members = self.placed[group]
        if source is None:
            assert target is not None, "nothing changes"
            members.append(target)
        elif target is None:
            members.remove(source)
        else:
            members[members.index(source)] = target
        if source is not None:
            self.load[source] -= 1
        if target is not None:
            self.load[target] += 1

    def next_move(self) -> tuple[int, int, int] | None:
        """Return group, source and target of a move that is worth it, if there is one."""
        by_load = sorted(self.load, key=lambda node: (self.load[node], node))
        targets = [node for node in by_load if node not in self.full]
        sources = [node for node in by_load if node in self.down or not self.down]
        if self.places:
            for group, members in self.placed.items():
                cost = self.cost(members)
                for source in [node for node in members if any(cost) and node in sources]:
                    for target in targets:
                        if target not in members and (
                            self.cost(members, less=source, more=target) < cost
                        ):
                            return group, source, target
        for source in reversed(sources):
            for target in targets:
                if self.load[source] - self.load[target] < 2:
                    break
                for group, members in self.placed.items():
                    if source in members and target not in members:
                        cost = self.cost(members)
                        if self.cost(members, less=source, more=target) <= cost:
                            return group, source, target
        return None


def _with_leaders(placed: Mapping[int, Sequence[int]]) -> Copies:
    """Put the one first that is to lead, so that no node leads many more than another."""
    copies = {group: tuple(members) for group, members in placed.items() if members}
    leads = Counter(members[0] for members in copies.values())
    is_uneven = True
    while is_uneven:
        is_uneven = False
        for group, members in copies.items():
            least = min(members, key=lambda node: (leads[node], members.index(node)))
            if leads[members[0]] - leads[least] >= 2:
                leads[members[0]] -= 1
                leads[least] += 1
                copies[group] = (least, *(node for node in members if node != least))
                is_uneven = True
    return copies


def pick_shard(loads: Sequence[int], near: Sequence[int] = ()) -> int:
    """Return the shard (1..n) with the fewest queues; among equals, the first one that is near.

    loads: the number of queues of shard 1, 2, ... n; not empty.
    """
    return min(range(1, len(loads) + 1), key=lambda shard: (loads[shard - 1], shard not in near))
