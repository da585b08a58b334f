"""Which groups a node leads: it takes its turn, gives work away, and hands all over at its end.

Every group has one member whose turn it is to lead, by its placement or its number. That one asks
for it, unless the work would be uneven by that (see `spreading`). A node whose disk is slow
gives its groups to nodes with faster disks, and asks for none until its disk has recovered.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Sequence

import trio

from leveret.consensus.config import TRANSFER_LAG_MAX, ReplicasConfig
from leveret.consensus.group.group import Group
from leveret.consensus.replicas.disk_health import HANG_S, DiskHealth
from leveret.consensus.replicas.spreading import Loads, is_much
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

LOADS = "loads"
"""What a node does as a leader, in steps a second, from it to all others; only if that is much."""

HAND_OVER_LOOK_S = 0.02
"""How often a node that hands over looks whether another one leads."""

SLOW_GRACE_S = 0.15
"""How long a node with a slow disk keeps its groups, to hear whether other disks are slow too."""

RELAPSE_S = (30.0, 600.0)
"""If a disk turns slow again, its node waits before it asks for groups. The time doubles with each
relapse, up to the second value, and is forgotten after that long without one."""


class Leadership:
    """Of one node.

    placed: as for `Replicas`.
    leaving: gives the nodes that are let go now.
    full: gives those that are to lead no more than they do.
    """

    def __init__(
        self,
        node: NodeId,
        groups: Sequence[Group],
        peers: Peers,
        disk: DiskHealth,
        *,
        placed: Callable[[int], Sequence[int] | None],
        leaving: Callable[[], Collection[NodeId]],
        full: Callable[[], Collection[int]],
        config: ReplicasConfig,
    ) -> None:
        self._node = node
        self._groups = groups
        self._peers = peers
        self._disk = disk
        self._slow_since_s: float | None = None
        self._slow_until_s = -math.inf
        self._probation_s = 0.0
        self._turns: dict[int, int] = {}
        self._placed = placed
        self._leaving = leaving
        self._full = full
        self._config = config
        self._preferred: dict[int, NodeId] = {}
        self._asked_s: dict[int, float] = {}
        self._loads = Loads(node, lambda group: groups[group].leader, fresh_s=3 * config.spread_s)
        self._relieved_s = 0.0
        self._is_at_end = False
        peers.on_message(LOADS, self._receive_load)

    def prefer(self, group: int, node: NodeId | None) -> None:
        """Have `node` seek to lead a group, instead of the member whose turn it is by number.

        None ends that. All nodes must be told the same; one that starts again has forgotten it.
        """
        if node is None:
            self._preferred.pop(group, None)
        else:
            self._preferred[group] = node

    # At the node's end.

    async def hand_over(self, within_s: float) -> None:
        """Have other members lead what this node leads; the first step of its stop.

        Returns when they do, when there is nobody who could, or after `within_s`. From the call
        on this node does not seek to lead, but does if it is elected.
        """
        self._is_at_end = True
        with trio.move_on_after(within_s):
            async with trio.open_nursery() as nursery:
                for group in self._groups:
                    if group.is_leader:
                        nursery.start_soon(self._hand_over, group)

    async def _hand_over(self, group: Group) -> None:
        while group.leader is None or group.leader == self._node:
            if group.leader == self._node:
                linked = self._abreast(group, lag_max=None)
                if not linked:
                    return
                self._transfer(group, [n for n in linked if not self._disk.is_slow_on(n)] or linked)
            await trio.sleep(HAND_OVER_LOOK_S)

    def _transfer(self, group: Group, candidates: Sequence[NodeId]) -> None:
        """Begin to hand a group over to one of `candidates`: one that keeps up, if any does."""
        able = [node for node in self._abreast(group) if node in candidates] or candidates
        turn = self._turns.get(group.number, group.number)  # so that not one node gets all groups
        # False while one is under way; the next goes to another member.
        self._turns[group.number] = turn + group.transfer(able[turn % len(able)])

    def _abreast(self, group: Group, *, lag_max: int | None = TRANSFER_LAG_MAX) -> list[NodeId]:
        """Return the other voters of a group that is led here, as far as linked and not behind."""
        peers, voters = group.status().peers, group.configuration.voters
        linked = sorted(node for node in peers if node in self._peers.up and node in voters)
        return [node for node in linked if lag_max is None or peers[node].lag <= lag_max]

    # Until then.

    def tick(self, now_s: float) -> None:
        """Watch the disk, and give up this node's groups while it is slow."""
        self._disk.tick(now_s)
        if not self._disk.is_slow:
            self._slow_since_s = None
            return
        if self._slow_since_s is None:
            least_s, most_s = RELAPSE_S
            is_relapse = now_s < self._slow_until_s + self._probation_s + most_s
            self._probation_s = min(max(2 * self._probation_s, least_s), most_s) * is_relapse
            self._slow_since_s = now_s
        self._slow_until_s = now_s
        if now_s - self._slow_since_s >= SLOW_GRACE_S:
            for group in self._groups:
                if group.leader == self._node:
                    self._give_up(group)

    def _give_up(self, group: Group) -> None:
        """Let another node lead a group, if a majority of faster disks can do without this one."""
        members = group.configuration
        faster = sorted(filter(self._disk.is_faster_on, self._peers.up & members.voters.keys()))
        if not members.is_majority(len(faster)):
            return
        if group.is_leader:
            self._transfer(group, faster)
        elif self._disk.sync_s >= HANG_S:
            group.step_down()  # it can't hand over before its first entry is on its disk

    async def spread(self) -> None:
        """Seek to lead what is this node's turn, and give away what is too much for it."""
        while True:
            await trio.sleep(self._config.spread_s)
            if self._is_at_end:
                return
            now_s = trio.current_time()
            self._loads.look({group.number: group.applied_steps for group in self._groups}, now_s)
            if self._node in self._leaving():
                continue
            self._relieve(now_s)
            if self._disk.sync_s or now_s < self._slow_until_s + self._probation_s:
                continue
            for group in self._groups:
                if self._is_to_ask(group, now_s) and group.member.seek_leadership():
                    self._asked_s[group.number] = now_s
                    self._loads.takes(group.number)

    def _is_to_ask(self, group: Group, now_s: float) -> bool:
        """Whether it is this node's turn to lead a group that another one leads."""
        number, voters = group.number, sorted(group.configuration.voters)
        if len(voters) < 2 or group.leader == self._node:
            return False
        # Also as long as it has no copy: clients notice each change of leader.
        first = next(iter(self._placed(number) or ()), None)
        turn = voters[number % len(voters)] if first is None else NodeId(first)
        if self._preferred.get(number, turn) != self._node:
            return False
        if now_s - self._asked_s.get(number, -1e9) < self._config.spread_retry_s:
            return False
        return number in self._preferred or self._loads.may_take(number)

    def _relieve(self, now_s: float) -> None:
        """Tell the others if this node does much, and have one of them lead a busy group."""
        load = self._loads.of(self._node)
        if not is_much(load):
            return
        for node in sorted(self._peers.up):
            self._peers.send(node, LOADS, int(load))
        if now_s - self._relieved_s < self._config.spread_retry_s:
            return
        spared = {*self._leaving(), *self._full(), *filter(self._disk.is_slow_on, self._peers.up)}
        able = {
            group.number: [node for node in self._abreast(group) if node not in spared]
            for group in self._groups
            if group.is_leader and group.number not in self._preferred
        }
        relief = self._loads.relief(able)
        if relief is not None and self._groups[relief[0]].transfer(relief[1]):
            self._relieved_s = now_s
            log.info(
                "this node is busy, so it is handing over the leadership of a Raft group to "
                "another node",
                extra={"group": relief[0], "to": relief[1], "load": int(load)},
            )

    def _receive_load(self, sender: NodeId, payload: object) -> None:
        if isinstance(payload, int):
            self._loads.tell(sender, payload, trio.current_time())
