"""What goes wrong in a simulated world: drawn from a seed as data, then done by the nemesis."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Final

import trio

from chaos.history import Fault, History
from chaos.simulation import damage
from chaos.simulation.network import Weather
from chaos.simulation.removals import remove_node
from chaos.simulation.world import CALM_SYNC_S, World, until
from leveret.transport import NodeId

SLOW_SYNC_S: Final = (0.05, 0.6)
HANGS_FROM_S: Final = 1.5
"""A disk that is slow for longer than this hangs."""
OF_ALL_DISKS: Final = frozenset({"garble", "ruin"})
"""Each leaves just one whole copy of some data, so no other disk may be lost in the same run."""
DISK_LOSSES: Final = frozenset({"wipe", "rot", "replace"})
COPIES: Final = 3
"""Of a group, as the nodes are configured."""
JOIN_S: Final = 20.0
"""How long a newcomer may take until it votes in all groups; while others fail, it may not come."""
STORM: Final = Weather(delay_s=(0.001, 0.05), late=0.05, late_s=0.3)


@dataclass(frozen=True)
class Planned:
    """A fault to come: `long_s` from `at_s` after the begin of the load.

    node: the one concerned, or from which others are counted; the kind says how.
    """

    at_s: float
    kind: str
    node: int
    long_s: float


def draw(rng: Random, *, nodes: int, horizon_s: float, kinds: tuple[str, ...]) -> list[Planned]:
    """Return faults in the order of their times."""
    count = rng.choice((0, 1, 2, 3, 3, 4, 5, 6)) if kinds else 0
    drawn = [
        Planned(
            round(rng.uniform(0.2, horizon_s), 3),
            rng.choice(kinds),
            rng.randint(1, nodes),
            round(min(rng.expovariate(0.8) + 0.05, 5.0), 3),
        )
        for _ in range(count)
    ]
    return _with_a_majority_of_disks(sorted(drawn, key=lambda fault: fault.at_s), nodes=nodes)


def _with_a_majority_of_disks(faults: list[Planned], *, nodes: int) -> list[Planned]:
    """Let so many disks be lost only that a majority of them stays: more is not promised."""
    kept: list[Planned] = []
    lost: set[int] = set()
    for fault in faults:
        if fault.kind in OF_ALL_DISKS:
            if lost:
                continue
            lost.update(range(1, nodes + 1))
        elif fault.kind in DISK_LOSSES:
            if len(lost | {fault.node}) * 2 >= nodes:
                continue
            lost.add(fault.node)
        kept.append(fault)
    return kept


class Nemesis:
    """Does what was planned."""

    def __init__(self, world: World, history: History) -> None:
        self._world = world
        self._history = history

    async def run(self, faults: list[Planned]) -> None:
        """Do all of them, each in its time; return when the last is over."""
        async with trio.open_nursery() as nursery:
            for fault in faults:
                nursery.start_soon(self._do, fault)

    async def _do(self, fault: Planned) -> None:
        await trio.sleep(fault.at_s)
        began = trio.current_time()
        self._world.trace(f"fault {fault.kind} {fault.node} {fault.long_s}")
        members = self._world.nodes
        node = NodeId(fault.node)
        if node not in members:
            if fault.kind in DISK_LOSSES:
                return  # its disk is gone already, and the plan allows for no other
            node = members[fault.node % len(members)]
        nodes = await _FAULTS[fault.kind](self, node, fault.long_s)
        self._world.trace(f"fault {fault.kind} is over")
        self._history.add(Fault(began, trio.current_time(), fault.kind, nodes))

    def _others(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the other nodes, those after it first."""
        nodes = self._world.nodes
        at = nodes.index(node)
        return nodes[at + 1 :] + nodes[:at]

    def _leader(self, node: NodeId) -> NodeId:
        """Return a leader of one group or another; `node` if there is none."""
        return self._world.leader(node % 3) or node

    # Processes.

    async def _down(
        self, nodes: tuple[NodeId, ...], long_s: float, end: Callable[[NodeId], None]
    ) -> tuple[NodeId, ...]:
        """End nodes, and do not let them start again before their time."""
        for node in nodes:
            self._world.hold_down(node)
            end(node)
        await trio.sleep(long_s)
        for node in nodes:
            self._world.let_up(node)
        return nodes

    async def _dark(self, nodes: tuple[NodeId, ...], long_s: float) -> tuple[NodeId, ...]:
        for node in nodes:
            self._world.cut_power(node)
        await trio.sleep(long_s)
        for node in nodes:
            self._world.power_on(node)
        return nodes

    async def kill(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self._down((node,), long_s, self._world.kill)

    async def kill_leader(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self.kill(self._leader(node), long_s)

    async def kill_two(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self._down((node, self._others(node)[0]), long_s, self._world.kill)

    async def power(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self._dark((node,), long_s)

    async def outage(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self._dark(self._world.nodes, min(long_s, 0.5))

    async def stop(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self._down((node,), long_s, self._world.end_in_order)

    async def pause(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        process = self._world.freeze(node)
        await trio.sleep(long_s)
        if process is not None:
            process.resume()
        return (node,)

    async def pause_leader(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self.pause(self._leader(node), long_s)

    # The network.

    async def _cut(
        self, nodes: tuple[NodeId, ...], ways: list[tuple[NodeId, NodeId]], long_s: float
    ) -> tuple[NodeId, ...]:
        world = self._world
        pairs = [(world.hosts[a].address, world.hosts[b].address) for a, b in ways]
        for pair in pairs:
            world.network.block(*pair)
        await trio.sleep(long_s)
        for pair in pairs:
            world.network.unblock(*pair)
        world.network.let_flow()
        return nodes

    async def isolate(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        others = self._others(node)
        ways = [(node, other) for other in others] + [(other, node) for other in others]
        return await self._cut((node,), ways, long_s)

    async def one_way(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        return await self._cut((node,), [(node, other) for other in self._others(node)], long_s)

    async def bridge(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        one, other = self._others(node)[:2]
        return await self._cut((one, other), [(one, other), (other, one)], long_s)

    async def no_clients(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        network = self._world.network
        network.forget(network.of_clients(self._world.hosts[node].address))
        await trio.lowlevel.checkpoint()
        return (node,)

    async def reset(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        other = self._others(node)[0]
        hosts = self._world.hosts
        for _ in range(max(1, int(long_s))):
            self._world.network.reset(hosts[node].address, hosts[other].address)
            await trio.sleep(0.4)
        return (node, other)

    async def forget(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        other = self._others(node)[0]
        hosts = self._world.hosts
        network = self._world.network
        network.forget(network.between(hosts[node].address, hosts[other].address))
        await trio.lowlevel.checkpoint()
        return (node, other)

    async def storm(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        network = self._world.network
        calm = network.weather
        if calm is STORM:
            return ()
        network.weather = STORM
        await trio.sleep(long_s)
        network.weather = calm
        return self._world.nodes

    # Disks and clocks.

    async def slow_disk(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        faults = self._world.hosts[node].disk.faults
        faults.sync_s = SLOW_SYNC_S
        if long_s > HANGS_FROM_S:
            faults.hangs_until_s = trio.current_time() + long_s
        await trio.sleep(long_s)
        faults.sync_s = CALM_SYNC_S
        return (node,)

    async def disk_error(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        host = self._world.hosts[node]
        host.has_bad_disk = True
        host.disk.faults.failing_syncs = 1
        await trio.lowlevel.checkpoint()
        return (node,)

    async def full_disk(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        host = self._world.hosts[node]
        host.has_bad_disk = True
        host.disk.faults.capacity_bytes = host.disk.used_bytes() + int(long_s * 20_000)
        await trio.sleep(long_s)
        host.disk.faults.capacity_bytes = None
        return (node,)

    async def wipe(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        if self._world.hosts[node].join is not None:
            return ()  # it would come back as somebody else
        return await self._down((node,), long_s, self._world.replace_disk)

    async def replace(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        """Add a node, and remove `node` once the new one votes."""
        world = self._world
        others = self._others(node)
        new = world.add_host(others[0])
        if not await until(lambda: self._is_taken_in(new), within_s=JOIN_S):
            return (new,)
        await self._remove_by(node, others)
        return (new, node)

    async def join(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        """Add a node, which gets copies of what others have; what else was planned goes on."""
        new = self._world.add_host(node)
        await until(lambda: self._is_taken_in(new), within_s=JOIN_S)
        return (new,)

    async def remove(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        """Remove a node, as an operator does; what else was planned goes on meanwhile."""
        if not await self._remove_by(node, self._others(node)):
            self._world.failures.append(f"node {node} could not be removed")
        return (node,)

    async def _remove_by(self, node: NodeId, by: tuple[NodeId, ...]) -> bool:
        """Have `by` remove a node, and switch its machine off as soon as they say it is done."""
        is_removed = await remove_node(self._world, node, by)
        if is_removed:
            self._world.retire(node)
        return is_removed

    def _is_taken_in(self, node: NodeId) -> bool:
        """Whether a node votes wherever it is needed; of the catalog it has a copy at least."""
        for group in range(self._world.groups):
            leader = self._world.leader(group)
            replicas = None if leader is None else self._world.replicas(leader)
            if replicas is None:
                return False
            known = replicas.groups[group].configuration
            is_spare = len(known.voters) >= COPIES and (group > 0 or node in known.learners)
            if node not in known.voters and not is_spare:
                return False
        return True

    async def rot(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        """Damage a node's files while it runs; then it may crash."""
        damage.harm_files(self._world, node, self._world.rng(f"rot {node} {long_s}"))
        if long_s > 1:
            return await self.kill(node, long_s)
        await trio.lowlevel.checkpoint()
        return (node,)

    async def garble(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        """Damage some entries on every node; then all of them may crash."""
        world = self._world
        for one in world.nodes:
            damage.garble_entries(world, one, world.rng(f"garble {one} {long_s}"))
        if long_s > 0.7:
            return await self._down(world.nodes, 0.1, world.kill)
        await trio.lowlevel.checkpoint()
        return (node,)

    async def ruin(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        """Kill all other nodes and damage their files, at a moment when `node` has everything."""
        world, others = self._world, self._others(node)
        if not await until(lambda: damage.has_everything(world, node), within_s=2.0):
            return ()

        def end(other: NodeId) -> None:
            world.kill(other)
            damage.harm_files(world, other, world.rng(f"ruin {other} {long_s}"))

        return await self._down(others, min(long_s, 0.5), end)

    async def clock(self, node: NodeId, long_s: float) -> tuple[NodeId, ...]:
        self._world.shift_clock(node, int((long_s - 1.0) * 100_000))
        await trio.lowlevel.checkpoint()
        return (node,)


_FAULTS: Final[dict[str, Callable[[Nemesis, NodeId, float], Awaitable[tuple[NodeId, ...]]]]] = {
    "kill": Nemesis.kill,
    "kill-leader": Nemesis.kill_leader,
    "kill-two": Nemesis.kill_two,
    "power": Nemesis.power,
    "outage": Nemesis.outage,
    "stop": Nemesis.stop,
    "isolate": Nemesis.isolate,
    "one-way": Nemesis.one_way,
    "bridge": Nemesis.bridge,
    "no-clients": Nemesis.no_clients,
    "reset": Nemesis.reset,
    "forget": Nemesis.forget,
    "pause": Nemesis.pause,
    "pause-leader": Nemesis.pause_leader,
    "storm": Nemesis.storm,
    "slow-disk": Nemesis.slow_disk,
    "disk-error": Nemesis.disk_error,
    "full-disk": Nemesis.full_disk,
    "clock": Nemesis.clock,
    "wipe": Nemesis.wipe,
    "rot": Nemesis.rot,
    "garble": Nemesis.garble,
    "ruin": Nemesis.ruin,
    "replace": Nemesis.replace,
    "remove": Nemesis.remove,
    "join": Nemesis.join,
    "away": Nemesis.kill,  # for so long that others get its copies
}
KINDS: Final = tuple(_FAULTS)
"""All kinds of faults, by the words for `--faults`."""
