"""Changes of who belongs to the cluster: nodes join, others are removed or lost for ever."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import trio

from chaos.checkers.silence import COPIES
from chaos.cluster import Cluster
from chaos.members import Node
from chaos.nemesis.fault import NotNow, Target
from leveret.cli.ask import ask_node
from leveret.cli.exits import Failure, NotDone
from leveret.management.operations.replies import Removed

MEMBER_S = 90.0
"""How long a newcomer may take until it votes in all groups, with all data of the run."""
GONE_S = 60.0
AGAIN_S = 1.0
LOOK_S = 0.2


@asynccontextmanager
async def replace(target: Target) -> AsyncIterator[None]:
    """A node joins under load; when it is a full member, another one is removed."""
    cluster = _of_leveret(target)
    [leaving] = target.nodes
    newcomer = cluster.newcomer(target.rng.choice(cluster.nodes), host_number=leaving.host_number)
    newcomer.launch()
    cluster.nodes.append(newcomer)
    amiss = await cluster.wait_well(within_s=MEMBER_S)
    if amiss is not None:
        cluster.nodes.remove(newcomer)
        newcomer.kill()
        cluster.failures.append(f"{newcomer} did not become a member: {amiss}")
        raise NotNow(f"{newcomer} did not become a member")
    yield
    # It ends by itself when it hears of it.
    leaving.is_expected_up = False
    await _remove(cluster, leaving, by=next(n for n in cluster.nodes if n is not leaving))
    with trio.move_on_after(GONE_S):
        while leaving.is_running:  # noqa: ASYNC110 - another process
            await trio.sleep(0.1)
    if leaving.is_running:
        cluster.failures.append(f"{leaving} was removed and goes on")
    leaving.kill()
    cluster.nodes.remove(newcomer)
    cluster.nodes[cluster.nodes.index(leaving)] = newcomer


@asynccontextmanager
async def lose_host(target: Target) -> AsyncIterator[None]:
    """A host is lost with its disks, for ever; later there is a new one with as many nodes.

    Either an operator removes its nodes at once, or the others get their copies after some time,
    and it is done when the new nodes are there. Only when each queue has a copy on another host.
    """
    cluster, lost, left = _of_leveret(target), target.nodes, target.others
    is_removed_at_once = target.rng.random() < 0.5
    amiss = await cluster.why_not_well()
    if amiss is not None:
        raise NotNow(f"a second disk is not to be lost: {amiss}")
    for node in lost:
        node.kill()
        node.empty()
    if is_removed_at_once:
        await _remove_all(cluster, lost, by=left[0])
    # Without a node that can take its place, a lost member stays in its groups.
    if is_removed_at_once or len(left) >= COPIES:
        how = "removed" if is_removed_at_once else "lost"
        await _expect_copies_on(cluster, left, after=f"{' and '.join(map(str, lost))} was {how}")
    yield
    host_number = None
    newcomers = []
    for _ in lost:
        newcomer = cluster.newcomer(left[0], host_number=host_number)
        host_number = newcomer.host_number
        newcomer.launch()
        newcomers.append(newcomer)
        with trio.move_on_after(MEMBER_S):  # the cluster numbers nodes as they come
            while await newcomer.status() is None:  # noqa: ASYNC110 - another process
                await trio.sleep(LOOK_S)
    if not is_removed_at_once:
        await _remove_all(cluster, lost, by=left[0])
    for node, newcomer in zip(lost, newcomers, strict=True):
        cluster.nodes[cluster.nodes.index(node)] = newcomer
    if len(left) < COPIES:
        await _expect_copies_on(cluster, cluster.nodes, after="new nodes had joined")


async def _expect_copies_on(cluster: Cluster, nodes: Sequence[Node], *, after: str) -> None:
    """Wait until every queue has all its copies on these nodes; note it if that takes too long."""
    with trio.move_on_after(MEMBER_S) as scope:
        while (amiss := await cluster.why_not_safe(nodes)) is not None:  # noqa: ASYNC110 - processes
            await trio.sleep(LOOK_S)
    if scope.cancelled_caught:
        cluster.failures.append(f"not all copies are elsewhere after {after}: {amiss}")


async def _remove_all(cluster: Cluster, nodes: Sequence[Node], *, by: Node) -> None:
    for node in nodes:
        await _remove(cluster, node, by=by)


def _of_leveret(target: Target) -> Cluster:
    # These kinds are drawn for clusters of Leveret's alone.
    assert isinstance(target.cluster, Cluster)
    return target.cluster


async def _remove(cluster: Cluster, leaving: Node, *, by: Node) -> None:
    """Have a member remove a node; note it if that cannot be."""
    give_up_at_s = trio.current_time() + GONE_S
    while True:
        try:
            await ask_node(by.folder, "cluster remove", Removed, node=str(leaving.number))
        except NotDone as failure:  # groups still count on it, for a while
            if trio.current_time() < give_up_at_s:
                await trio.sleep(AGAIN_S)
                continue
            cluster.failures.append(f"{leaving} was not removed: {failure}")
        except Failure as failure:
            cluster.failures.append(f"{leaving} was not removed: {failure}")
        return
