"""Faults of processes: they are killed, stopped, starved, restarted, and lose their disks."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

import trio

from chaos.members import Node
from chaos.nemesis.fault import NotNow, Target
from leveret.cli.ask import ask_node
from leveret.cli.exits import Failure
from leveret.management.operations.replies import Rebalanced, Transferred

STOPPED_S: Final = (0.05, 0.4)
RUNS_S: Final = (0.01, 0.08)
"""How long a process that starves is stopped, and how long it runs, by turns."""
GROUPS: Final = 9
"""Of which some are led by another node."""


@asynccontextmanager
async def kill(target: Target) -> AsyncIterator[None]:
    """SIGKILL; then they are started again on their data."""
    nodes = target.nodes
    for node in nodes:
        node.kill()
    yield
    target.cluster.launch(nodes)


@asynccontextmanager
async def wipe(target: Target) -> AsyncIterator[None]:
    """SIGKILL of one node, which comes back with an empty disk.

    Only when all others are full members: more than a minority of disks may not be lost.
    """
    [node] = target.nodes
    if not node.is_founder:
        raise NotNow(f"{node} has joined: without its data it is another node")
    amiss = await target.cluster.why_not_well()
    if amiss is not None:
        raise NotNow(f"a second disk is not to be lost: {amiss}")
    async with kill(target):
        node.empty()
        yield


@asynccontextmanager
async def stop(target: Target) -> AsyncIterator[None]:
    """SIGSTOP: gone for all others, though their connections stay; then SIGCONT."""
    nodes = target.nodes
    signal_nodes(nodes, signal.SIGSTOP)
    yield
    signal_nodes(nodes, signal.SIGCONT)


@asynccontextmanager
async def starve(target: Target) -> AsyncIterator[None]:
    """Bursts of SIGSTOP: a process that gets a fraction of the processor, in bits."""
    nodes, rng = target.nodes, target.rng

    async def run() -> None:
        while True:
            signal_nodes(nodes, signal.SIGSTOP)
            await trio.sleep(rng.uniform(*STOPPED_S))
            signal_nodes(nodes, signal.SIGCONT)
            await trio.sleep(rng.uniform(*RUNS_S))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        yield
        nursery.cancel_scope.cancel()
    signal_nodes(nodes, signal.SIGCONT)


@asynccontextmanager
async def restart(target: Target) -> AsyncIterator[None]:
    """SIGTERM, an end in order, and a start."""
    nodes = target.nodes
    for node in nodes:
        await target.cluster.stop(node)
    yield
    target.cluster.launch(nodes)


@asynccontextmanager
async def transfer(target: Target) -> AsyncIterator[None]:
    """An operator has groups led by another node, and then spread evenly again."""
    [chosen] = target.nodes
    about = {"node": str(chosen.number)}
    for group in target.rng.sample(range(GROUPS), 3):
        try:
            await ask_node(chosen.folder, "cluster transfer", Transferred, group=group, **about)
        except Failure as failure:
            raise NotNow(str(failure)) from None
    yield
    for node in target.cluster.nodes:
        try:
            await ask_node(node.folder, "cluster rebalance", Rebalanced)
        except Failure:
            continue
        return


def signal_nodes(nodes: Iterable[Node], number: signal.Signals) -> None:
    """Send nodes a signal, as far as they run: another fault may have ended one."""
    for node in nodes:
        if node.is_running:
            node.signal(number)
