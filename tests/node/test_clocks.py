"""A second lasts a second, whatever the machines' clocks show."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import pairwise
from typing import cast

import pytest
import trio
from trio.testing import MockClock

from leveret.amqp import Properties
from leveret.client import Channel, connect
from leveret.node.members.cluster_clock import SLEW_MAX_MS
from leveret.server.environment import Environment
from leveret.testing import broker, cluster
from leveret.testing import node as node_under_test
from leveret.transport import Peers
from tests.support.http_api import Managed, managed

DAY_MS = 86_400_000
QUEUES = [f"wait {number}" for number in range(12)]
"""So many that every node leads some."""


class Machines:
    """The clocks of the nodes under test, by their numbers from 1, in the order of their making."""

    def __init__(self) -> None:
        self.ahead_ms: dict[int, int] = {}
        self._made = 0
        self._outside = node_under_test.make_environment

    def outside(self, *arguments: object, **options: object) -> Environment:
        made = cast("Callable[..., Environment]", self._outside)(*arguments, **options)
        self._made += 1
        number = self._made
        self.ahead_ms.setdefault(number, 0)
        return replace(made, wall_clock_ms=lambda: made.wall_clock_ms() + self.ahead_ms[number])


@pytest.fixture
def machines(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Machines:
    caplog.set_level(logging.CRITICAL)
    machines = Machines()
    monkeypatch.setattr(node_under_test, "make_environment", machines.outside)
    return machines


async def seconds(
    channel: Channel, queue: str, begin: Callable[[], Awaitable[None]], count: int = 1
) -> float:
    """Return how long it takes from `begin` until so many messages came."""
    begun_s = trio.current_time()
    await begin()
    with trio.fail_after(1000):
        async for message in channel.consume(queue):
            await message.ack()
            count -= 1
            if not count:
                break
    return trio.current_time() - begun_s


async def declare_retry(channel: Channel, queue: str, ttl_ms: int) -> None:
    await channel.declare_queue("work", durable=True)
    arguments = {
        "x-message-ttl": ttl_ms,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "work",
    }
    await channel.declare_queue(queue, durable=True, arguments=arguments)


@pytest.mark.parametrize("jump_s", [-600, -36_000, 120, 590])
async def test_a_clock_that_is_set_changes_no_wait(
    jump_s: int, machines: Machines, autojump_clock: MockClock
) -> None:
    async with broker() as b, connect(b.url) as connection, connection.channel() as channel:
        await declare_retry(channel, "retry", 60_000)

        async def begin() -> None:
            await channel.publish(b"by its time to live", "retry")
            machines.ahead_ms[1] = jump_s * 1000
            await trio.sleep(1)
            await channel.publish(b"the queue looks at its clock", "retry")

        assert 57 <= await seconds(channel, "work", begin) <= 64

        await channel.declare_queue("later", durable=True)
        delayed = Properties(headers={"x-delay": 60_000})
        took_s = await seconds(
            channel, "later", lambda: channel.publish(b"by x-delay", "later", properties=delayed)
        )
        assert 57 <= took_s <= 64


async def test_a_leader_whose_clock_was_ahead_leaves_no_longer_waits(
    machines: Machines, autojump_clock: MockClock
) -> None:
    machines.ahead_ms[1] = 120_000
    async with cluster(3) as c:
        async with connect(c.urls) as connection, connection.channel() as channel:
            for queue in QUEUES:
                await declare_retry(channel, queue, 10_000)

            async def begin() -> None:
                for queue in QUEUES:
                    await channel.publish(b"x", queue)
                await c.kill(1)

            assert 9 < await seconds(channel, "work", begin, len(QUEUES)) < 15


def errors_s(here: Managed, machines: Machines) -> set[int]:
    """Return how far the times of the running nodes and of their groups are from the true one."""
    true_ms = here.cluster._nodes[1]._environment.wall_clock_ms() - machines.ahead_ms[1]
    nodes = [here.parts[number] for number in here.cluster.running]
    clocks = [clock for node in nodes for clock in (node.clock, *node.groups[1:])]
    return {round((clock.now_ms() - true_ms) / 1000) for clock in clocks}


async def wrong_clocks(here: Managed) -> list[str]:
    return [one["subject"] for one in await here.api.get("/api/problems") if one["kind"] == "clock"]


async def fill_queues(url: str) -> None:
    """Give each queue a message that lives for half a day, and one that waits as long."""
    arguments = {"x-message-ttl": DAY_MS // 2, "x-expires": DAY_MS // 2}
    delayed = Properties(headers={"x-delay": DAY_MS // 2})
    async with connect(url) as connection, connection.channel() as channel:
        for queue in QUEUES:
            await channel.declare_queue(queue, durable=True, arguments=arguments)
            await channel.publish(b"lives", queue)
            await channel.publish(b"waits", queue, properties=delayed)


async def take_all(url: str) -> list[bytes]:
    bodies = []
    async with connect(url) as connection, connection.channel() as channel:
        for queue in QUEUES:
            while message := await channel.get(queue):
                bodies.append(message.body)
                await message.ack()
    return bodies


@pytest.mark.parametrize("error_ms", [DAY_MS, -DAY_MS, 300_000])
@pytest.mark.parametrize("when", ["founding", "running", "restart", "restart beside one"])
async def test_one_wrong_clock_is_named_and_decides_nothing(
    when, error_ms, machines, autojump_clock, caplog
) -> None:
    caplog.set_level(logging.WARNING)
    machines.ahead_ms[1] = error_ms if when == "founding" else 0
    async with managed(3) as here:
        nodes, name = here.cluster, here.parts[1].identity.name
        await fill_queues(nodes.urls[0])
        machines.ahead_ms[1] = error_ms
        if when == "restart beside one":
            await nodes.stop(3)
        if when.startswith("restart"):
            await nodes.restart(1)
        await trio.sleep(15)
        await fill_queues(nodes.urls[0])
        assert {0} == errors_s(here, machines)
        assert [name] == await wrong_clocks(here)
        assert f"the clock of {name} is {abs(error_ms) // 1000:,} s" in caplog.text

        machines.ahead_ms[1] = 0
        await nodes.restart(2)

        assert [b"lives"] * 2 * len(QUEUES) == await take_all(nodes.urls[0])
        assert [] == await wrong_clocks(here)


async def test_clocks_that_are_wrong_in_turn_are_no_majority(machines, autojump_clock) -> None:
    async with managed(3) as here:
        for wrong in (1, 2, 3, 1):
            machines.ahead_ms = {number: DAY_MS * (number == wrong) for number in (1, 2, 3)}
            assert {0} == errors_s(here, machines)
            await trio.sleep(6)


@pytest.mark.parametrize("error_ms", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("remedy", ["third node", "correction"])
async def test_two_starting_nodes_that_disagree_do_not_guess(
    remedy, error_ms, machines, autojump_clock
) -> None:
    async with managed(3) as here:
        nodes = here.cluster
        await fill_queues(nodes.urls[0])
        for number in (1, 2, 3):
            await nodes.kill(number)
        machines.ahead_ms[1] = error_ms
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.start, 1)
            nursery.start_soon(nodes.start, 2)
            await trio.sleep(5)
            assert not any(group.leader for group in here.parts[1].groups)
            assert 2 == len(await wrong_clocks(here))
            if remedy == "correction":
                machines.ahead_ms[1] = 0
            else:
                await nodes.start(3)

        assert [b"lives"] * len(QUEUES) == await take_all(nodes.urls[0])
        assert {0} == errors_s(here, machines)


async def test_three_clocks_that_all_differ_give_the_middle_time(machines, autojump_clock) -> None:
    machines.ahead_ms = {1: DAY_MS, 2: -DAY_MS}
    async with managed(3) as here:
        assert {0} == errors_s(here, machines)


@pytest.mark.parametrize("error_ms", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("is_wrong_at_start", [False, True])
async def test_a_single_node_leaves_a_corrected_error_behind(
    is_wrong_at_start, error_ms, machines, autojump_clock
) -> None:
    machines.ahead_ms[1] = error_ms * is_wrong_at_start
    async with managed(1) as here:
        machines.ahead_ms[1] = error_ms
        await trio.sleep(6)
        machines.ahead_ms[1] = 0
        await fill_queues(here.cluster.url)
        assert {0} == errors_s(here, machines)
        await here.cluster.restart(1)

        assert [b"lives"] * len(QUEUES) == await take_all(here.cluster.url)


@pytest.mark.parametrize("error_ms", [DAY_MS, -DAY_MS])
async def test_the_first_upgraded_node_follows_its_corrected_clock(
    error_ms, machines, autojump_clock, monkeypatch
) -> None:
    monkeypatch.setattr(Peers, "newest_format", lambda _, node: 8 if node == 1 else 7)
    machines.ahead_ms[1] = error_ms
    async with managed(3) as here:
        machines.ahead_ms[1] = 0
        await trio.sleep(6)

        assert 0 == round((here.parts[1].clock.now_ms() - here.parts[2].clock.now_ms()) / 1000)


async def test_a_small_correction_is_followed_gently(machines, autojump_clock) -> None:
    shown = []
    async with managed(1) as here:
        for machines.ahead_ms[1] in (-3_000, 3_000):
            for _ in range(130):
                await trio.sleep(1)
                shown.append(here.parts[1].clock.now_ms())

            assert {machines.ahead_ms[1] // 1000} == errors_s(here, machines)

    assert all(949 <= after - before <= 1051 for before, after in pairwise(shown))


@pytest.mark.parametrize("size", [1, 3])
async def test_machines_that_have_slept_know_the_time(size, machines, autojump_clock) -> None:
    async with managed(size) as here:
        machines.ahead_ms = dict.fromkeys(machines.ahead_ms, 2 * SLEW_MAX_MS)
        await trio.sleep(6)

        assert {2 * SLEW_MAX_MS // 1000} == errors_s(here, machines)
