"""Faults of disks that forget what was not synced, fail a sync, or take long."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import trio

from chaos.machine.lossy_mount import LossyMount
from chaos.members import Node
from chaos.nemesis.fault import NotNow, Target

SLOW_MS = (20, 300)


def on_disks(target: Target, nodes: Sequence[Node]) -> list[LossyMount]:
    """Return the disks of some nodes.

    Raises:
        NotNow: one has none of its own.
    """
    disks = target.cluster.disks
    missing = [node for node in nodes if node.number not in disks]
    if missing:
        raise NotNow(f"{missing[0]} has no disk of its own")
    return [disks[node.number] for node in nodes]


@asynccontextmanager
async def cut_power(target: Target) -> AsyncIterator[None]:
    """The power of nodes is cut: processes are gone, and what their disks had not synced, too."""
    nodes = target.nodes
    disks = on_disks(target, nodes)
    # All at once, as far as that goes.
    for node in nodes:
        node.kill()
    for disk in disks:
        await trio.to_thread.run_sync(disk.cut_power, target.rng.randrange(1 << 32))
    yield
    for disk in disks:
        await trio.to_thread.run_sync(disk.mount)
    target.cluster.launch(nodes)


@asynccontextmanager
async def fail_syncs(target: Target) -> AsyncIterator[None]:
    """A sync fails: its node must trust nothing that it wrote, and may end for it."""
    nodes = target.nodes
    disks = on_disks(target, nodes)
    for node, disk in zip(nodes, disks, strict=True):
        node.is_expected_up = False
        await trio.to_thread.run_sync(disk.tell, "fail 1")
    yield
    for disk in disks:
        await trio.to_thread.run_sync(disk.tell, "fail 0")
    target.cluster.launch(nodes)
    for node in nodes:
        node.is_expected_up = True


@asynccontextmanager
async def slow_disk(target: Target) -> AsyncIterator[None]:
    """Each sync takes long."""
    disks = on_disks(target, target.nodes)
    for disk in disks:
        await trio.to_thread.run_sync(disk.tell, f"slow {target.rng.randint(*SLOW_MS)}")
    yield
    for disk in disks:
        await trio.to_thread.run_sync(disk.tell, "slow 0")


@asynccontextmanager
async def hang_disk(target: Target) -> AsyncIterator[None]:
    """No sync ends."""
    (disk,) = on_disks(target, target.nodes)
    await trio.to_thread.run_sync(disk.tell, "hang")
    try:
        yield
    finally:
        disk.tell("slow 0")  # also if the run is interrupted: nothing can kill a process in a sync
