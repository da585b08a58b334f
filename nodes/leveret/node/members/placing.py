"""Gives each Raft group its copies: on a few nodes, evenly, and elsewhere when one is gone.

The node that leads the catalog says who is to have what; each group's leader works towards it by
itself (`consensus.steering`), so that a move goes on whoever dies meanwhile. A few groups move at
a time: each copy is all of a group's data over one link and disk.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgspec
import trio

from leveret.catalog import Catalog
from leveret.catalog.commands import GrowShards, PlaceGroup, Refusal, TellLocation
from leveret.catalog.copies import Copies, place, wanted_copies
from leveret.catalog.model import Location
from leveret.consensus import Replicas
from leveret.consensus.group.visitors import FORMAT
from leveret.transport import NodeId

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5
MOVES_MAX: Final = 2
"""Groups that get another member at a time."""


class Placing:
    """See the module."""

    def __init__(
        self,
        node: NodeId,
        *,
        catalog: Catalog,
        replicas: Replicas,
        up: Callable[[], Collection[NodeId]],
        full: Callable[[], Collection[int]] = lambda: (),
        copies: int,
        replace_after_s: float,
        host: str = "",
        zone: str = "",
    ) -> None:
        """Look after the copies, as long as `node` leads the catalog.

        up: the other nodes that are linked.
        full: nodes whose disk has no room for more.
        copies: of each group, if there are so many nodes.
        replace_after_s: how long a node may be away until others get its copies.
        host, zone: of `node`; copies are on different ones.
        """
        self._node = node
        self._catalog = catalog
        self._replicas = replicas
        self._up = up
        self._full = full
        self._copies = copies
        self._replace_after_s = replace_after_s
        self._location = Location(node, host, zone, len(replicas.groups) - 1)
        self._looked_s = 0.0
        self._seen_s: dict[NodeId, float] = {}
        self._submitted: set[int] = set()

    async def run(self) -> None:
        """Place what is to be placed, until cancelled."""
        while True:
            self._look()
            self._replicas.full = [NodeId(node) for node in self._full()]
            self._tell_location()
            self._found()
            if self._replicas.groups[0].is_leader:
                self._grow()
                for group, nodes in self.next_moves():
                    self._submit(group, nodes)
            await trio.sleep(LOOK_S)

    def _look(self) -> None:
        """See who is there. Time passes for those who are away only while this node is not."""
        now_s = trio.current_time()
        here = {self._node, *self._up()}
        voters = self._replicas.groups[0].configuration.voters.keys()
        since_s = now_s - self._looked_s if 2 * len(here & voters) <= len(voters) else 0.0
        self._looked_s = now_s
        self._seen_s = {
            node: now_s if node in here else self._seen_s.get(node, now_s) + since_s
            for node in (NodeId(node.id) for node in self._catalog.model.nodes())
        }

    def _tell_location(self) -> None:
        """Say where this node is, unless the cluster knows."""
        model, mine = self._catalog.model, self._location
        known = model.location(self._node)
        if model.format >= FORMAT and model.node(self._node) is not None and known != mine:
            self._catalog.submit(TellLocation(*msgspec.structs.astuple(mine)), lambda _: None)

    def _found(self) -> None:
        """Begin the groups that are this node's to begin."""
        model, mine = self._catalog.model, (self._node,)
        for group in self._replicas.groups[(model.cluster.shards if model.cluster else 0) + 1 :]:
            if model.placed(group.number) == mine:
                self._replicas.found_group(group.number)

    def _grow(self) -> None:
        """Take one more shard into use if all nodes have more: one node begins it, others follow.

        Queues come to it when it has its copies, so that an emptied disk takes nothing with it.
        """
        model = self._catalog.model
        if model.cluster is None or model.format < FORMAT or model.is_placing_paused:
            return
        there = [model.location(int(node)) for node in self._seen_s]
        new = model.cluster.shards + 1
        if new in self._submitted or not all(at is not None and at.shards >= new for at in there):
            return
        placed = model.placed(new)
        if not self._seen_s.keys() & set(placed):
            here = sorted(self._here())
            self._submit(new, (here[new % len(here)],))
        elif self._is_begun(new) and self._is_settled(new) and not self.plan().get(new):
            log.info(
                "added a Raft group, so that the cluster has room for more queues",
                extra={"group": new},
            )
            self._submitted.add(new)
            self._catalog.submit(GrowShards(new), lambda _: self._submitted.discard(new))

    def _is_begun(self, group: int) -> bool:
        return bool(self._replicas.groups[group].configuration.voters)

    def plan(self) -> Copies:
        """Return who is to have each group, as far as that differs from who was told to."""
        model = self._catalog.model
        if model.cluster is None or model.format < FORMAT or model.is_placing_paused:
            return {}
        now = {group: self._placed(group) for group in range(model.cluster.shards + 1)}
        new = model.cluster.shards + 1
        if model.placed(new) and self._is_begun(new):
            now[new] = self._placed(new)
        if len(self._seen_s) <= self._copies and not any(map(model.placed, now)):
            return {}  # all have all
        able = self._able()
        there = {node: at for node in able if (at := model.location(node)) is not None}
        planned = place(
            now,
            able,
            self._copies,
            places={node: (at.host, at.zone) for node, at in there.items()},
            full={*self._full(), *able} - (self._here() - set(self._full())),
            away=self._seen_s.keys() - set(able),
            down=set(able) - self._here(),
        )
        return {group: nodes for group, nodes in planned.items() if nodes != model.placed(group)}

    async def until_done(self) -> None:
        """Wait until each group of a cluster that has just begun has all its copies."""
        while not self._is_done():  # noqa: ASYNC110 - nothing tells of it
            await trio.sleep(LOOK_S / 10)

    def _is_done(self) -> bool:
        model = self._catalog.model
        # Not those who were seen: whoever has just been admitted was not looked for yet.
        if model.format < FORMAT or len(model.nodes()) <= self._copies:
            return True
        return all(model.placed(g.number) for g in self._replicas.groups) and not self.missing()

    def missing(self) -> Copies:
        """Return who is to have each group that is not where it is to be."""
        unsettled = (g.number for g in self._replicas.groups if not self._is_settled(g.number))
        wanted = {group: self._catalog.model.placed(group) for group in unsettled}
        planned = self.plan().items()
        return wanted | {g: nodes for g, nodes in planned if set(nodes) != set(self._placed(g))}

    def without_room(self) -> Copies:
        """Return groups that are to get a copy more, and who would, if their disks were not low."""
        model = self._catalog.model
        if model.cluster is None or model.format < FORMAT or model.is_placing_paused:
            return {}
        able, low = set(self._able()), set(self._full())
        found: Copies = {}
        for group in range(model.cluster.shards + 1):
            members = set(self._placed(group))
            others = able & self._here() - members
            number = wanted_copies(group, len(self._seen_s), self._copies)
            if len(able & members) < number and others and others <= low:
                found[group] = tuple(sorted(others))
        return found

    def awaited(self) -> dict[int, dict[NodeId, float]]:
        """Return the nodes that are away by the groups that lack their copies meanwhile.

        With the seconds until others get these, which are there.
        """
        model, here = self._catalog.model, self._here()
        if model.cluster is None or model.format < FORMAT or model.is_placing_paused:
            return {}
        now_s, away = trio.current_time(), set(self._able()) - here
        found: dict[int, dict[NodeId, float]] = {}
        for group in range(model.cluster.shards + 1):
            members = set(self._placed(group))
            if members & away and here - members:
                found[group] = {
                    node: self._replace_after_s - (now_s - seen_s)
                    for node, seen_s in self._seen_s.items()
                    if node in members & away
                }
        return found

    def next_moves(self) -> Iterable[tuple[int, Sequence[int]]]:
        """Return what can be begun now."""
        moving = {
            group.number
            for group in self._replicas.groups
            # One that has lost its majority must not hold up the others.
            if group.leader is not None and not self._is_settled(group.number)
        }
        moving |= self._submitted
        for group, nodes in self.plan().items():
            is_new = not set(nodes) <= set(self._placed(group))
            if group in moving or (is_new and len(moving) >= MOVES_MAX):
                continue
            if is_new:
                moving.add(group)
            yield group, nodes

    def _able(self) -> list[int]:
        """Return the nodes that may have copies: not those that leave, or are away for long."""
        now_s, leaving = trio.current_time(), self._replicas.leaving
        return [
            int(node)
            for node, seen_s in self._seen_s.items()
            if node not in leaving and now_s - seen_s < self._replace_after_s
        ]

    def _here(self) -> set[int]:
        return {int(node) for node in {self._node, *self._up()} & self._seen_s.keys()}

    def _placed(self, group: int) -> Sequence[int]:
        placed = self._catalog.model.placed(group)
        if placed:
            return placed
        voters = sorted(map(int, self._replicas.groups[group].configuration.voters))
        turn = group % max(len(voters), 1)  # whose turn it is to lead comes first
        return (*voters[turn:], *voters[:turn])

    def _is_settled(self, group: int) -> bool:
        """Whether a group consists of whom it is to, as far as this node knows."""
        placed = self._catalog.model.placed(group)
        configuration = self._replicas.groups[group].configuration
        wanted = set(placed) & self._seen_s.keys()
        # Where all of them were removed, nobody is wanted until the group is placed anew.
        return not wanted or configuration.voters.keys() == wanted

    def _submit(self, group: int, nodes: Sequence[int]) -> None:
        self._submitted.add(group)
        log.info(
            "moving the replicas of a Raft group to other nodes",
            extra={"group": group, "nodes": list(nodes)},
        )

        def answered(reply: object) -> None:
            self._submitted.discard(group)
            if isinstance(reply, Refusal):
                log.warning(
                    "could not move the replicas of a Raft group",
                    extra={"group": group, "reason": reply.kind},
                )

        self._catalog.submit(PlaceGroup(group, tuple(nodes)), answered)
