"""The order in which waiting work runs."""

from __future__ import annotations

from collections import Counter

import pytest
from trio.testing import wait_all_tasks_blocked

from leveret.actors import Account, current_fair_queue
from leveret.actors.fair_queue import Lane

pytestmark = pytest.mark.usefixtures("mock_clock")


def keep_busy(
    order: list[str], name: str, account: Account | None, cost_s: float, lane: Lane = Lane.BULK
) -> None:
    def run() -> None:
        if len(order) < 1000:
            order.append(name)
            keep_busy(order, name, account, cost_s, lane)

    current_fair_queue().add(cost_s, run, account, lane)


async def test_the_node_virtual_hosts_and_lanes_divide_the_time() -> None:
    order: list[str] = []
    for _ in range(100):
        keep_busy(order, "crowd", Account("a"), 0.001)
    keep_busy(order, "joining", Account("a"), 0.001, Lane.LIFECYCLE)
    keep_busy(order, "shop", Account("b"), 0.001)
    keep_busy(order, "node", None, 0.001)
    await wait_all_tasks_blocked()

    expected = {"node": 500, "shop": 250, "crowd": 125, "joining": 125}
    assert pytest.approx(expected, abs=3) == dict(Counter(order))


async def test_connections_get_equal_time_whatever_their_steps_cost() -> None:
    order: list[str] = []
    keep_busy(order, "cheap", Account(), 0.001)
    keep_busy(order, "costly", Account(), 0.009)
    await wait_all_tasks_blocked()

    assert pytest.approx(100, abs=3) == order.count("costly")


async def test_a_quiet_client_goes_first() -> None:
    order: list[str] = []
    queue = current_fair_queue()
    for _ in range(100):
        keep_busy(order, "busy", Account(), 0.001)

    def ask() -> None:
        order.append("asked")
        queue.add(0.001, lambda: order.append("answered"), Account())

    queue.add(0.0035, ask, Account())
    await wait_all_tasks_blocked()

    assert order[order.index("asked") + 1] == "answered"


async def test_a_pause_during_a_small_read_does_not_bury_the_next_one() -> None:
    order: list[str] = []
    queue = current_fair_queue()
    quiet = Account()
    for _ in range(100):
        keep_busy(order, "busy", Account(), 0.0001, Lane.SMALL_INPUT)

    queue.correct(quiet, Lane.SMALL_INPUT, 0.075)
    queue.add(0.075, lambda: order.append("quiet"), quiet, Lane.SMALL_INPUT)
    await wait_all_tasks_blocked()

    assert order.index("quiet") <= 200


async def test_endless_cheap_newcomers_bury_no_request() -> None:
    order: list[str] = []
    queue = current_fair_queue()

    def arrive() -> None:
        if len(order) < 1000:
            order.append("new")
            queue.add(0.001, arrive, Account())

    queue.add(1, lambda: order.append("costly"), Account())
    arrive()
    await wait_all_tasks_blocked()

    assert order.index("costly") < 25
