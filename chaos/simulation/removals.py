"""An operator removes a node of a cluster of two or three while other things go wrong.

After it fewer nodes are left than the other faults are made for. So a seed with a removal has its
own source of chance and its own faults, and a seed without one is the run that it would be if there
were no removals.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

import trio

from chaos.simulation.process import HERE
from leveret.management.operations.cluster.membership import cluster_remove
from leveret.management.operations.controls import ControlError
from leveret.transport import NodeId

if TYPE_CHECKING:
    from chaos.simulation.world import World

KIND: Final = "remove"
ONE_IN: Final = 8
"""Of so many seeds one has a removal, unless only some kinds of faults are asked for."""
AMID: Final = (
    "kill",
    "kill-leader",
    "power",
    "outage",
    "stop",
    "isolate",
    "no-clients",
    "pause",
    "pause-leader",
    "storm",
    "slow-disk",
    "clock",
)
"""What may happen beside: faults that any number of nodes survives, one alone included."""
GIVE_UP_S: Final = 60.0
AGAIN_S: Final = 0.5


@dataclass(frozen=True)
class Removal:
    """A removal to come, `at_s` after the begin of the load, from a cluster of so many `nodes`.

    killed: a node that dies `killed_at_s`, in the middle of it; None: nobody does.
    """

    nodes: int
    node: int
    at_s: float
    killed: int | None
    killed_at_s: float


def draw(seed: int, *, horizon_s: float, is_certain: bool) -> Removal | None:
    """Return what a seed removes, if it removes anything. is_certain: it does."""
    rng = Random(f"removal/{seed}")
    if rng.randrange(ONE_IN) and not is_certain:
        return None
    nodes = rng.choice((2, 2, 3))
    at_s = round(rng.uniform(0.5, horizon_s), 3)
    return Removal(
        nodes=nodes,
        node=rng.randint(1, nodes),
        at_s=at_s,
        killed=rng.choice((None, *range(1, nodes + 1))),
        killed_at_s=round(at_s + rng.expovariate(4), 3),
    )


async def remove_node(world: World, node: NodeId, by: tuple[NodeId, ...]) -> bool:
    """Ask the nodes `by` in turn to remove `node`, until one has; False if none does in time."""
    give_up_at_s = trio.current_time() + GIVE_UP_S
    turn = 0
    while trio.current_time() < give_up_at_s:
        asked = by[turn % len(by)]
        turn += 1
        if await _is_removed(world, node, asked):
            world.trace(f"node {node} is removed")
            return True
        await trio.sleep(AGAIN_S)
    return False


async def _is_removed(world: World, node: NodeId, asked: NodeId) -> bool:
    process = world.hosts[asked].process
    if process is None or process.is_dead or not process.is_serving or process.admin is None:
        return False
    token = HERE.set(process)
    try:
        await process.admin.ask(asked, cluster_remove, within_s=15, node=str(node))
    except ControlError as error:
        # It may have been done without an answer.
        return error.kind == "not_found"
    finally:
        HERE.reset(token)
    return True
