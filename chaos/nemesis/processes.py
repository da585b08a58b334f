"""Process faults: nodes are killed, paused, starved, restarted or wiped."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

import trio

from chaos.nemesis.fault import FaultNotApplicable, FaultTarget
from chaos.process_cluster import NodeProcess
from leveret.cli.control_client import call_node
from leveret.cli.exits import CommandError
from leveret.management.operations.replies import RebalanceResult, TransferResult

PAUSED_RANGE_S: Final = (0.05, 0.4)
RUNNING_RANGE_S: Final = (0.01, 0.08)
"""The range of time for which a starved process runs between two pauses."""
GROUP_COUNT: Final = 9
"""The number of Raft groups from which `transfer_leadership` chooses."""


@asynccontextmanager
async def kill(target: FaultTarget) -> AsyncIterator[None]:
    """Kill the nodes with SIGKILL, and restart them with their data."""
    nodes = target.nodes
    for node in nodes:
        node.kill()
    yield
    target.cluster.launch(nodes)


@asynccontextmanager
async def wipe(target: FaultTarget) -> AsyncIterator[None]:
    """Kill one node and restart it with an empty disk.

    The cluster must be healthy first, so that only a minority of the disks is ever lost.
    """
    [node] = target.nodes
    if not node.is_initial_member:
        raise FaultNotApplicable(f"{node} has joined: without its data it is another node")
    problem = await target.cluster.find_health_problem()
    if problem is not None:
        raise FaultNotApplicable(f"a second disk is not to be lost: {problem}")
    async with kill(target):
        node.wipe_data()
        yield


@asynccontextmanager
async def pause(target: FaultTarget) -> AsyncIterator[None]:
    """Pause the nodes with SIGSTOP, which leaves their connections open, then resume them."""
    nodes = target.nodes
    signal_nodes(nodes, signal.SIGSTOP)
    yield
    signal_nodes(nodes, signal.SIGCONT)


@asynccontextmanager
async def starve_cpu(target: FaultTarget) -> AsyncIterator[None]:
    """Starve the nodes of CPU time, by pausing them repeatedly with SIGSTOP."""
    nodes, rng = target.nodes, target.rng

    async def pause_repeatedly() -> None:
        while True:
            signal_nodes(nodes, signal.SIGSTOP)
            await trio.sleep(rng.uniform(*PAUSED_RANGE_S))
            signal_nodes(nodes, signal.SIGCONT)
            await trio.sleep(rng.uniform(*RUNNING_RANGE_S))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pause_repeatedly)
        yield
        nursery.cancel_scope.cancel()
    signal_nodes(nodes, signal.SIGCONT)


@asynccontextmanager
async def restart(target: FaultTarget) -> AsyncIterator[None]:
    """Stop the nodes gracefully with SIGTERM, and start them again."""
    nodes = target.nodes
    for node in nodes:
        await target.cluster.stop(node)
    yield
    target.cluster.launch(nodes)


@asynccontextmanager
async def transfer_leadership(target: FaultTarget) -> AsyncIterator[None]:
    """Move the leadership of some groups to one node, and then rebalance the leaders."""
    [chosen] = target.nodes
    arguments = {"node": str(chosen.number)}
    for group in target.rng.sample(range(GROUP_COUNT), 3):
        try:
            await call_node(
                chosen.folder, "cluster transfer", TransferResult, group=group, **arguments
            )
        except CommandError as failure:
            raise FaultNotApplicable(str(failure)) from None
    yield
    for node in target.cluster.nodes:
        try:
            await call_node(node.folder, "cluster rebalance", RebalanceResult)
        except CommandError:
            continue
        return


def signal_nodes(nodes: Iterable[NodeProcess], signal_number: signal.Signals) -> None:
    """Send a signal to the given nodes, skipping any that another fault has killed."""
    for node in nodes:
        if node.is_running:
            node.signal(signal_number)
