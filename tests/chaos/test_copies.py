"""Clones, older copies and new folders, on whole simulated nodes."""

from __future__ import annotations

import pytest
import trio

from chaos.simulation.client import SimulationClient
from chaos.simulation.copies import start_clone
from chaos.simulation.mutations import mutated
from chaos.simulation.world import AMQP_PORT, SimulatedCluster, run_simulated_cluster, wait_until
from leveret.amqp import spec
from leveret.transport import NodeId

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


async def serving(world: SimulatedCluster, *nodes: NodeId) -> bool:
    hosts = [world.hosts[node] for node in nodes or world.nodes]
    return await wait_until(
        lambda: all(host.process and host.process.is_serving for host in hosts), within_s=20
    )


def stop(world: SimulatedCluster, *nodes: NodeId) -> None:
    for node in nodes:
        world.block_start(node)
        world.kill(node)


async def declare(
    world: SimulatedCluster, node: NodeId, count: int, *, passive: bool = False
) -> None:
    client = SimulationClient(world.hosts[node].address, AMQP_PORT)
    await client.open(within_s=10)
    for number in range(count):
        request = spec.ExchangeDeclare(
            exchange=f"x{number}", type="fanout", passive=passive, durable=True
        )
        await client.call(request, spec.ExchangeDeclareOk, within_s=20)


async def roll_back_two(world: SimulatedCluster, *, elections: int = 1) -> None:
    """Stop all nodes. Only node 1 has the last changes, and knows that node 2 had them."""
    world.start()
    assert await serving(world)
    await trio.sleep(1)
    stop(world, ONE, TWO, THREE)
    disk = world.hosts[TWO].disk.copy()
    for _ in range(elections):
        world.allow_start(ONE)
        world.allow_start(TWO)
        assert await serving(world, ONE, TWO)
        await declare(world, ONE, 10)
        await trio.sleep(1)
        stop(world, ONE, TWO)
    world.hosts[TWO].disk = disk


@pytest.mark.parametrize("node", [ONE, THREE])
def test_a_clone_is_told_to_stop_whichever_side_dials(node: NodeId) -> None:
    async def main(world: SimulatedCluster) -> list[str]:
        world.start()
        assert await serving(world)
        return await start_clone(world, node) + world.failures

    assert run_simulated_cluster(1, main)[0] == []


def test_an_older_copy_catches_up_from_the_only_witness() -> None:
    async def main(world: SimulatedCluster) -> list[str]:
        await roll_back_two(world)
        for node in world.nodes:
            world.allow_start(node)
        assert await serving(world)
        await declare(world, TWO, 10, passive=True)
        return world.failures + world.apply_recorder.problems

    assert run_simulated_cluster(1, main)[0] == []


@pytest.mark.parametrize("later_changes", [1, 30])
def test_a_node_stops_to_keep_entries_that_were_replaced_in_the_same_term(
    later_changes: int,
) -> None:
    async def main(world: SimulatedCluster) -> list[bool]:
        await roll_back_two(world)
        world.allow_start(TWO)
        world.allow_start(THREE)
        assert await serving(world, TWO, THREE)
        await declare(world, THREE, later_changes)
        world.allow_start(ONE)
        await trio.sleep(1)
        world.block_start(ONE)
        await trio.sleep(10)
        exits = ["SafetyViolation" in host.exit_text for host in world.hosts.values()]
        if exits[0]:  # With the planted mistake, the logs mix, and anything may follow.
            await declare(world, TWO, later_changes, passive=True)
        return exits

    assert run_simulated_cluster(1, main)[0] == [True, False, False]
    with mutated("fork-unnoticed"):
        assert not run_simulated_cluster(1, main)[0][0]


@pytest.mark.parametrize("later_changes", [1, 10, 30])
def test_a_copy_keeps_its_own_commits_if_the_witness_has_later_terms(later_changes: int) -> None:
    async def main(world: SimulatedCluster) -> None:
        await roll_back_two(world, elections=4)
        for _ in range(2):
            world.allow_start(TWO)
            world.allow_start(THREE)
            assert await serving(world, TWO, THREE)
            stop(world, TWO, THREE)
        world.allow_start(TWO)
        world.allow_start(THREE)
        assert await serving(world, TWO, THREE)
        await declare(world, THREE, later_changes)
        world.allow_start(ONE)
        await trio.sleep(11)
        exits = ["SafetyViolation" in host.exit_text for host in world.hosts.values()]
        assert exits == [True, False, False]
        await declare(world, TWO, later_changes, passive=True)

    run_simulated_cluster(1, main)


def test_a_node_that_keeps_replaced_entries_stays_out_when_it_is_restarted() -> None:
    async def main(world: SimulatedCluster) -> list[str]:
        await roll_back_two(world)
        world.allow_start(TWO)
        world.allow_start(THREE)
        assert await serving(world, TWO, THREE)
        await declare(world, THREE, 1)
        world.allow_start(ONE)
        assert await wait_until(lambda: len(world.failures) == 3, within_s=60)
        await declare(world, TWO, 2)
        return world.failures

    exits = run_simulated_cluster(1, main)[0]

    assert ["an earlier start" in text for text in exits] == [False, True, True]


def test_new_folders_are_admitted_while_the_clock_goes_back() -> None:
    async def main(world: SimulatedCluster) -> list[str]:
        world.start()
        assert await serving(world)
        for count in range(1, 5):
            world.shift_clock(TWO, -86_400_000)
            world.replace_disk(TWO)
            assert await serving(world)
            await declare(world, TWO, count)
            await declare(world, ONE, count, passive=True)
        return world.failures

    assert run_simulated_cluster(1, main)[0] == []
