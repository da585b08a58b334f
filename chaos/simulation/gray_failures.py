"""Failures that aren't deaths, one at a time, with a check that confirms go on meanwhile."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Final

import trio

from chaos.history import Fault
from chaos.simulation.client import Gone, Refused
from chaos.simulation.workload import QUEUES, Publisher
from chaos.simulation.world import CALM_SYNC_S

if TYPE_CHECKING:
    from chaos.simulation.workload import Clients
    from leveret.transport import NodeId

KINDS: Final = ("hanging-disk", "crawling-disk", "all-disks-slow", "broken-link")
ONE_IN: Final = 10
FIRST_SEED: Final = 100
"""From this seed on, one in `ONE_IN` has such a failure instead of other faults."""
RESUME_S: Final = 3.0
"""After a failure has begun, each queue must confirm through each node within this time."""
HANG_S: Final = 7.0
CRAWL_SYNC_S: Final = (0.5, 0.8)
SETTLE_S: Final = 4.0
"""How long a new cluster takes to spread its leaders."""


def draw(seed: int, kinds: tuple[str, ...], *, is_default: bool) -> str:
    """Return the failure of a seed; "" if it has other faults instead."""
    rng = Random(f"gray/{seed}")
    if is_default and seed >= FIRST_SEED and not rng.randrange(ONE_IN):
        kinds = KINDS
    wanted = [kind for kind in kinds if kind in KINDS]
    return rng.choice(wanted) if wanted else ""


async def run(clients: Clients, kind: str) -> list[str]:
    """Cause a failure of this kind, if any; return what went wrong."""
    failure = _GrayFailure(clients)
    if kind:
        await failure.run(kind)
    return failure.problems


class _GrayFailure:
    """Causes one failure while the clients work, and notes what goes wrong in `problems`."""

    def __init__(self, clients: Clients) -> None:
        self.problems: list[str] = []
        self._clients = clients
        self._world = clients.world
        self._rng = clients.world.rng("gray failure")
        self._probes = 0

    async def run(self, kind: str) -> None:
        """Cause the failure, and return when it is over."""
        world = self._world
        await trio.sleep(SETTLE_S + self._rng.random())
        began = trio.current_time()
        node = world.leader(self._rng.randrange(1, world.groups)) or world.nodes[0]
        world.trace(f"fault {kind} {node}")
        if kind == "broken-link":
            await self._break_link(node)
        elif kind == "all-disks-slow":
            await self._slow_all_disks()
        else:
            await self._slow_disk(node, hangs=kind == "hanging-disk")
        world.trace(f"fault {kind} is over")
        self._clients.history.add(Fault(began, trio.current_time(), kind, (node,), is_down=False))

    async def _slow_disk(self, node: NodeId, *, hangs: bool) -> None:
        world = self._world
        faults, until_s = world.hosts[node].disk.faults, trio.current_time() + HANG_S
        if hangs:
            faults.hangs_until_s = until_s
        else:
            faults.sync_s = CRAWL_SYNC_S
        await self._check_confirms()
        await trio.sleep_until(until_s - 3)
        terms = self._terms()
        await trio.sleep_until(until_s)
        if node in map(world.leader, range(world.groups)) or terms != self._terms():
            self.problems.append(f"node {node} keeps or takes back leaders while its disk is slow")
        faults.sync_s = CALM_SYNC_S

    async def _slow_all_disks(self) -> None:
        terms = self._terms()
        self._set_all_syncs(self._rng.choice(((0.3, 0.4), CRAWL_SYNC_S, (1.0, 1.5))))
        await trio.sleep(HANG_S)
        if terms != self._terms():
            self.problems.append("leaders change although all disks are equally slow")
        self._set_all_syncs(CALM_SYNC_S)

    def _set_all_syncs(self, sync_s: tuple[float, float]) -> None:
        for host in self._world.hosts.values():
            host.disk.faults.sync_s = sync_s

    def _terms(self) -> list[int]:
        world = self._world
        running = [replicas for node in world.nodes if (replicas := world.replicas(node))]
        return [max(one.groups[n].term for one in running) for n in range(world.groups)]

    async def _break_link(self, node: NodeId) -> None:
        world, network = self._world, self._world.network
        other = self._rng.choice([one for one in world.nodes if one != node])
        ends = world.hosts[node].address, world.hosts[other].address
        paths = self._rng.choice(([ends], [ends[::-1]], [ends, ends[::-1]]))
        for path in paths:
            network.block(*path)
        if self._rng.random() < 0.3:
            network.reset(*ends)
        await self._check_confirms()
        await trio.sleep(RESUME_S)  # by now a link that isn't relayed would be down
        await self._check_confirms()
        for path in paths:
            network.unblock(*path)
        network.let_flow()
        await trio.sleep(RESUME_S)  # the link moves back while the clients work

    async def _check_confirms(self) -> None:
        async with trio.open_nursery() as nursery:
            for node in self._world.nodes:
                for queue in QUEUES:
                    nursery.start_soon(self._check_confirm, node, queue)

    async def _check_confirm(self, node: NodeId, queue: str) -> None:
        self._probes += 1
        name, began = f"gray-{self._probes}", trio.current_time()
        publisher = Publisher(self._clients, name, self._world.rng(name), epoch=1)
        with suppress(Gone, Refused):
            async with self._clients.connected(node) as client:
                await publisher.begin(client)
                await publisher.publish("", queue, (queue,))
                await publisher.settle_all(within_s=began + RESUME_S - trio.current_time())
        if not publisher.confirmed:
            self.problems.append(
                f"silence: {queue} confirmed nothing through node {node} for {RESUME_S:g} s from"
                f" {began:.3f}"
            )
