"""An operator restarts the nodes one by one, and moves leaders, while nothing fails."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Final

import trio

from chaos.history import Fault
from chaos.simulation.process import HERE
from chaos.simulation.world import until

if TYPE_CHECKING:
    from chaos.history import History
    from chaos.simulation.world import World
    from leveret.transport import NodeId

KINDS: Final = ("rolling-restart", "rebalance")
ONE_IN: Final = 10
FIRST_SEED: Final = 100
"""From this seed on, one in `ONE_IN` has planned work instead of faults."""
RESTART_S: Final = 30.0


def draw(seed: int, kinds: tuple[str, ...], *, is_default: bool) -> tuple[str, ...]:
    """Return the steps of a seed; none if it has faults instead."""
    rng = Random(f"planned/{seed}")
    if is_default and seed >= FIRST_SEED and not rng.randrange(ONE_IN):
        kinds = KINDS
    wanted = [kind for kind in kinds if kind in KINDS]
    return (*wanted, rng.choice(wanted)) if wanted else ()


async def run(world: World, history: History, steps: tuple[str, ...]) -> list[str]:
    """Do the steps one after the other; return what went wrong."""
    rng = world.rng("planned work")
    for kind in steps:
        began = trio.current_time()
        for node in world.nodes:
            await trio.sleep(rng.uniform(0.2, 1.0))
            if kind == "rebalance":
                _move_leaders(world, node)
            elif not await _restart(world, node):
                return [f"node {node} does not serve clients after a restart"]
        history.add(Fault(began, trio.current_time(), kind, world.nodes, is_down=False))
    return []


async def _restart(world: World, node: NodeId) -> bool:
    host = world.hosts[node]
    lives = host.lives
    world.end_in_order(node)
    return await until(lambda: host.lives > lives and world.are_serving, within_s=RESTART_S)


def _move_leaders(world: World, target: NodeId) -> None:
    for number in range(world.groups):
        leader = world.leader(number)
        replicas = None if leader is None or leader == target else world.replicas(leader)
        if leader is not None and replicas is not None:
            process = world.hosts[leader].process
            assert process is not None, "it has replicas"
            token = HERE.set(process)
            try:
                replicas.groups[number].transfer(target)
            finally:
                HERE.reset(token)
