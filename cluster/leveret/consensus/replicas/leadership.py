"""Which groups a node leads: it takes its turn, gives work away, and hands all over at its end.

Every group has one member whose turn it is to lead, by its placement or its number. That one asks
for it, unless the work would be uneven by that (see `spreading`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence

import trio

from leveret.consensus.config import TRANSFER_LAG_MAX, ReplicasConfig
from leveret.consensus.group.group import Group
from leveret.consensus.replicas.spreading import Loads, is_much
from leveret.transport import NodeId, Peers

log = logging.getLogger(__name__)

LOADS = "loads"
"""What a node does as a leader, in steps a second, from it to all others; only if that is much."""

HAND_OVER_LOOK_S = 0.02
"""How often a node that hands over looks whether another one leads."""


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
        *,
        placed: Callable[[int], Sequence[int] | None],
        leaving: Callable[[], Collection[NodeId]],
        full: Callable[[], Collection[int]],
        config: ReplicasConfig,
    ) -> None:
        self._node = node
        self._groups = groups
        self._peers = peers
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
        turn = group.number  # so that not one of the others gets all groups
        while group.leader is None or group.leader == self._node:
            if group.leader == self._node:
                successor = self._successor(group, turn)
                if successor is None:
                    return
                # False while one is under way; the next goes to another member.
                turn += group.transfer(successor)
            await trio.sleep(HAND_OVER_LOOK_S)

    def _successor(self, group: Group, turn: int) -> NodeId | None:
        """Return who could lead a group that is led here: one that keeps up, if any does."""
        able = self._abreast(group) or self._abreast(group, lag_max=None)
        return able[turn % len(able)] if able else None

    def _abreast(self, group: Group, *, lag_max: int | None = TRANSFER_LAG_MAX) -> list[NodeId]:
        """Return the other voters of a group that is led here, as far as linked and not behind."""
        peers, voters = group.status().peers, group.configuration.voters
        linked = sorted(node for node in peers if node in self._peers.up and node in voters)
        return [node for node in linked if lag_max is None or peers[node].lag <= lag_max]

    # Until then.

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
        spared = {*self._leaving(), *self._full()}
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
