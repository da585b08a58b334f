"""Nodes of an older program in a simulated world, which are upgraded while clients work."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

import trio

from leveret.catalog import CatalogMachine
from leveret.consensus import NEWEST_FORMAT
from leveret.transport import NodeId

if TYPE_CHECKING:
    from collections.abc import Iterable

    from chaos.simulation.world import World

OLD_FORMATS: Final = range(2, NEWEST_FORMAT)
"""The newest format of each older program. The simulator has no program with format 1."""
LOOK_S: Final = 0.05


@dataclass(frozen=True)
class Install:
    """A node gets another program at `at_s` from the begin of the load; 0: it begins with that.

    newest_format: what that program knows.
    """

    at_s: float
    node: int
    newest_format: int


def draw_installs(seed: int, *, nodes: int, horizon_s: float) -> tuple[Install, ...]:
    """Return what is installed when; nothing for three of four seeds.

    Some nodes begin with the old program, and all have the new one at last. The first that gets it
    may go back, as long as another one is old.
    """
    rng = Random(f"upgrade/{seed}")
    if rng.random() >= 1 / 4:
        return ()
    old_format = OLD_FORMATS[seed % len(OLD_FORMATS)]
    old = rng.sample(range(1, nodes + 1), rng.randint(1, nodes))
    times = sorted(round(rng.uniform(0.2, horizon_s), 3) for _ in range(len(old) + 2))
    steps = [(node, NEWEST_FORMAT) for node in old]
    if len(old) > 1 and rng.random() < 1 / 2:
        steps[1:1] = [(old[0], old_format), (old[0], NEWEST_FORMAT)]
    return (
        *(Install(0.0, node, old_format) for node in old),
        *(Install(at_s, node, known) for at_s, (node, known) in zip(times, steps, strict=False)),
    )


async def install(world: World, installs: Iterable[Install]) -> list[str]:
    """Install all that is to come, each in its time; return what went wrong meanwhile."""
    problems: dict[str, None] = {}
    began_s = trio.current_time()
    for step in installs:
        while trio.current_time() < began_s + step.at_s:
            problems |= dict.fromkeys(too_early(world))
            await trio.sleep(LOOK_S)
        world.install(NodeId(step.node), step.newest_format)
    return list(problems)


def too_early(world: World) -> list[str]:
    """Say of which nodes the program does not know what the others have agreed to use."""
    agreed = max(formats(world).values(), default=1)
    return [
        f"the nodes use format {agreed}, which {world.hosts[node].name} does not know"
        for node in world.nodes
        if world.hosts[node].newest_format < agreed
    ]


def formats(world: World) -> dict[NodeId, int]:
    """Return what is agreed on as each living node knows."""
    return {
        node: machine.model.format
        for node in world.nodes
        if (replicas := world.replicas(node)) is not None
        and isinstance(machine := replicas.machines[0], CatalogMachine)
    }
