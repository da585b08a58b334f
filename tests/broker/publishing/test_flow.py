"""When a publisher's socket is read."""

from __future__ import annotations

from typing import cast

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from leveret.actors import Ref
from leveret.broker.clients.flow import (
    IN_FLIGHT_BYTES_MAX,
    SILENT_BEATS_MAX,
    TURN_BYTES_MIN,
    UNFINISHED_BYTES,
    Flow,
)
from leveret.broker.publishing.budget import Budget
from leveret.broker.publishing.run import PublishRun


async def goes(flow: Flow) -> bool:
    with trio.move_on_after(1) as scope:
        await flow.go()
    return not scope.cancelled_caught


async def test_reading_stops_above_the_limit_and_goes_on_at_half_of_it(
    autojump_clock: MockClock,
) -> None:
    flow = Flow()
    flow.published(IN_FLIGHT_BYTES_MAX)
    assert await goes(flow)
    flow.published(2)
    assert not await goes(flow)

    flow.taken(IN_FLIGHT_BYTES_MAX // 2 + 1)
    assert not await goes(flow)
    flow.taken(1)
    assert await goes(flow)


async def test_an_alarm_stops_reading_until_it_ends(autojump_clock: MockClock) -> None:
    flow = Flow()
    flow.block(blocked=True)
    flow.published(1)
    flow.taken(1)
    assert not await goes(flow)

    flow.block(blocked=False)

    assert await goes(flow)


async def test_the_end_of_an_alarm_does_not_open_a_full_publisher(
    autojump_clock: MockClock,
) -> None:
    flow = Flow()
    flow.published(IN_FLIGHT_BYTES_MAX + 1)
    flow.block(blocked=True)
    flow.block(blocked=False)

    assert not await goes(flow)


def test_who_is_not_read_is_not_silent() -> None:
    flow = Flow()
    flow.block(blocked=True)
    assert not any(flow.is_silent() for _ in range(SILENT_BEATS_MAX + 5))

    flow.block(blocked=False)

    assert [flow.is_silent() for _ in range(SILENT_BEATS_MAX + 1)].count(True) == 1
    flow.silent_beats = 0
    assert not flow.is_silent()


async def test_publishers_wait_for_each_other_when_all_together_have_too_much_under_way(
    autojump_clock: MockClock,
) -> None:
    budget = Budget(1000)
    one, other, consumer = (Flow(budget=budget) for _ in range(3))
    one.publishes = other.publishes = True
    one.published(1000)
    assert not await goes(one)
    assert not await goes(other)
    assert await goes(consumer)
    assert not other.is_silent()

    one.taken(249)
    assert not await goes(other)
    one.taken(1)
    assert await goes(other)


async def test_a_connection_at_its_end_gives_back_what_it_took(autojump_clock: MockClock) -> None:
    budget = Budget(1000)
    flow = Flow(budget=budget)
    flow.published(300)
    flow.assembles(500)
    flow.held(100)
    assert (budget.used_bytes, budget.unfinished_bytes, budget.held_bytes) == (300, 500, 100)

    flow.close()

    assert (budget.used_bytes, budget.unfinished_bytes, budget.held_bytes) == (0, 0, 0)


async def test_unfinished_messages_hold_up_only_each_other_and_end_one_by_one(
    autojump_clock: MockClock,
) -> None:
    budget = Budget(4 * UNFINISHED_BYTES)
    one, other, third, small = (Flow(budget=budget) for _ in range(4))
    for flow in (one, other, third):
        flow.assembles(2 * UNFINISHED_BYTES)
    small.publishes = True
    small.published(100)
    small.assembles(100)

    assert [True, False, False, True] == [await goes(f) for f in (one, other, third, small)]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(other.go)
        await wait_all_tasks_blocked()
        one.assembles(0)
        one.assembles(3 * UNFINISHED_BYTES)
        assert [False, False] == [await goes(f) for f in (one, third)]  # it is `other`'s turn
        other.close()
        assert [True, False] == [await goes(f) for f in (one, third)]


def test_a_message_that_does_not_go_on_is_stalled_unless_its_client_is_not_read() -> None:
    flow = Flow()
    looks = []
    flow.begins_message = lambda: looks.append(True)
    flow.assembles(1)
    flow.assembles(2)
    assert [True] == looks
    assert [False] * 3 + [True] == [flow.is_stalled() for _ in range(4)]

    flow.assembles(3)
    flow.published(IN_FLIGHT_BYTES_MAX + 1)
    assert not any(flow.is_stalled() for _ in range(9))

    flow.assembles(0)
    assert flow.is_stalled() is None
    flow.assembles(1)
    assert [True] * 2 == looks


async def test_a_message_for_which_others_wait_must_come_quickly(
    autojump_clock: MockClock,
) -> None:
    budget = Budget(UNFINISHED_BYTES)
    flow = Flow(budget=budget)
    flow.assembles(UNFINISHED_BYTES)
    assert await goes(flow)
    assert not flow.is_stalled()

    flow.assembles(UNFINISHED_BYTES + TURN_BYTES_MIN)
    assert not flow.is_stalled()
    flow.assembles(UNFINISHED_BYTES + 2 * TURN_BYTES_MIN - 1)

    assert flow.is_stalled()


async def test_a_publisher_pays_for_the_copies_that_several_queues_get(
    autojump_clock: MockClock,
) -> None:
    flow = Flow(100_000)
    run = PublishRun(
        connection=cast("Ref[object]", None),
        channel=1,
        epoch=1,
        exchange="x",
        routing_key="",
        mandatory=False,
        first_confirm=1,
    )
    run.size_bytes = 1_000
    flow.sent(run)
    assert await goes(flow)

    run.spread(101)
    assert 101_000 == flow.in_flight_bytes
    assert not await goes(flow)

    flow.came_home(run)
    assert 0 == flow.in_flight_bytes


def test_a_busy_publisher_is_not_stalled_because_each_read_ends_inside_a_message() -> None:
    flow = Flow()
    flow.assembles(100)  # the same amount at each look, but of another message
    for _ in range(9):
        run = PublishRun(
            connection=cast("Ref[object]", None),
            channel=1,
            epoch=1,
            exchange="",
            routing_key="q",
            mandatory=False,
            first_confirm=0,
        )
        flow.sent(run)
        assert not flow.is_stalled()

    assert [False, True] == [flow.is_stalled() for _ in range(2)]
