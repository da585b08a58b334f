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
from leveret.node.machine.steady_clock import JUMP_MAX_MS, SteadyClock
from leveret.server.environment import Environment
from leveret.testing import broker, cluster
from leveret.testing import node as node_under_test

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


async def test_it_comes_back_to_the_machines_clock_gently_and_never_goes_back(
    autojump_clock: MockClock,
) -> None:
    ahead_ms = 0
    clock = SteadyClock(lambda: int(trio.current_time() * 1000) + ahead_ms)
    shown = []
    for ahead_ms in (-10_000, 10_000):
        for _ in range(500):
            await trio.sleep(1)
            shown.append(clock.now_ms())

        assert abs(shown[-1] - trio.current_time() * 1000 - ahead_ms) <= 1

    steps = [after - before for before, after in pairwise(shown)]
    assert 949 <= min(steps)
    assert max(steps) <= 1051


async def test_a_machine_that_has_slept_knows_the_time_at_once(autojump_clock: MockClock) -> None:
    ahead_ms = 0
    clock = SteadyClock(lambda: 1_000_000 + ahead_ms)
    ahead_ms = JUMP_MAX_MS + 1

    assert clock.now_ms() == 1_000_000 + ahead_ms
