"""Nodes of an earlier program and of this one in one cluster: up one by one, and back by one."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pika
import pytest

from chaos.delivery_check import check_deliveries
from chaos.pika_load import Consumer, Publisher
from leveret.broker.queues.replicated.balance import Balance
from leveret.cli.control_client import call_node_blocking
from leveret.consensus import NEWEST_FORMAT
from leveret.management.operations.queues.listing import QueueInfo
from leveret.management.operations.replies import ClusterListing, ClusterStatus, NodeDigests
from tests.cluster.conftest import Opener
from tests.support import nodes, released
from tests.support.nodes import LeveretProcess

QUEUE = "upgraded"
GAP_MAX_S = 3.0
"""Confirms go on within this while a node is replaced."""
AGREED_WITHIN_S = 15.0
REFUSAL = "is too old for this cluster"
"""An old program that can still read its own folder logs this, and keeps trying."""


@pytest.fixture
def old(tmp_path_factory: pytest.TempPathFactory, old_format: int) -> dict[str, str]:
    """The environment of an earlier program."""
    return released.environment(tmp_path_factory.mktemp("released"), released.COMMITS[old_format])


@pytest.fixture
def members(tmp_path: Path, old: dict[str, str]) -> Iterator[list[LeveretProcess]]:
    """Three nodes of an earlier program that serve."""
    members = nodes.members(tmp_path)
    try:
        for member in members:
            member.environment = old
            member.launch()
        for member in members:
            member.wait_ready()
        yield members
    finally:
        for member in members:
            member.kill()


def status(member: LeveretProcess) -> ClusterStatus:
    assert member.data is not None
    return call_node_blocking(member.data, "cluster status", ClusterStatus)


def wait_alike(members: list[LeveretProcess]) -> None:
    """Wait until all members have the same state in all groups, octet by octet."""
    deadline = time.monotonic() + AGREED_WITHIN_S
    while True:
        found = [
            call_node_blocking(m.data, "digests", NodeDigests).groups for m in members if m.data
        ]
        if found[0] == found[1] == found[2]:
            return
        assert time.monotonic() < deadline, found
        time.sleep(0.1)


def wait_format(member: LeveretProcess, number: int) -> None:
    deadline = time.monotonic() + AGREED_WITHIN_S
    while status(member).format != number:
        assert time.monotonic() < deadline, status(member)
        time.sleep(0.1)


@pytest.mark.parametrize("old_format", [7])
def test_the_balance_of_a_full_queue_is_exact_after_an_upgrade(
    members: list[LeveretProcess], connect: Opener
) -> None:
    def take(member: LeveretProcess) -> None:
        with connect(member.urls[0]) as connection:
            channel = connection.channel()
            for settle in channel.basic_ack, partial(channel.basic_reject, requeue=False):
                for _ in range(5):
                    settle(channel.basic_get(QUEUE)[0].delivery_tag)

    def wait_present(count: int) -> Balance:
        deadline = time.monotonic() + AGREED_WITHIN_S
        while True:
            [row] = call_node_blocking(
                members[0].data, "list_queues", ClusterListing[QueueInfo]
            ).rows
            if row.balance and row.balance.present == count:
                return row.balance
            assert time.monotonic() < deadline, row
            time.sleep(0.1)

    with connect(members[0].urls[0]) as connection:
        channel = connection.channel()
        channel.queue_declare(QUEUE, durable=True)
        channel.confirm_delivery()
        for _ in range(100):
            channel.basic_publish("", QUEUE, b"hay")
    for member in members:
        take(members[0])
        wait_alike(members)
        [row] = call_node_blocking(member.data, "list_queues", ClusterListing[QueueInfo]).rows
        assert row.arrived == 100, "an old node understands a new node's counts"
        assert 0 == member.stop()
        member.environment = None
        member.start()
    for member in members:
        wait_format(member, NEWEST_FORMAT)
    take(members[1])
    balance = wait_present(60)
    assert balance.removed == {"unrecorded": 30, "acknowledged": 5, "rejected": 5}

    for member in members:
        member.kill()
        member.start()
    assert wait_present(60).removed == balance.removed
    wait_alike(members)


@pytest.mark.parametrize("old_format", [7])
def test_delayed_messages_survive_an_upgrade(
    members: list[LeveretProcess], connect: Opener
) -> None:
    def send(member: LeveretProcess, body: bytes) -> None:
        with connect(member.urls[0]) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            arguments = {"x-delayed-type": "fanout"}
            channel.exchange_declare(
                "later", "x-delayed-message", durable=True, arguments=arguments
            )
            channel.queue_declare(QUEUE, durable=True)
            channel.queue_bind(QUEUE, "later")
            for delay_ms in 3_600_000, 10_000:
                properties = pika.BasicProperties(headers={"x-delay": delay_ms})
                channel.basic_publish("later", "", body, properties)

    for number, member in enumerate(members):
        send(members[0], b"%d" % number)
        assert 0 == member.stop()
        member.environment = None
        member.start()
    for member in members:
        wait_format(member, NEWEST_FORMAT)
    send(members[0], b"3")

    with connect(members[1].urls[0]) as connection:
        came = connection.channel().consume(QUEUE, auto_ack=True, inactivity_timeout=60)
        assert {next(came)[2] for _ in range(4)} == {b"0", b"1", b"2", b"3"}
    rows = call_node_blocking(members[0].data, "list_queues", ClusterListing[QueueInfo]).rows
    delayed = {row.name: row.balance.present_by_state["delayed"] for row in rows}
    assert delayed == {QUEUE: 3, "amq.delayed.later": 1}


@pytest.mark.parametrize("old_format", [1, 3, 4, pytest.param(5, marks=pytest.mark.soak), 6, 7])
def test_a_cluster_is_upgraded_node_by_node_and_back_by_one_under_load(
    members: list[LeveretProcess],
    old: dict[str, str],
    old_format: int,
    connect: Opener,
    publish: Callable[..., Publisher],
    consume: Callable[..., Consumer],
) -> None:
    connect(members[0].urls[0]).channel().queue_declare(QUEUE, durable=True)
    published, confirmed, deliveries = 0, [], []

    def replace(place: int, program: dict[str, str] | None) -> None:
        """Stop a node, and start another program on its data, while clients of others work."""
        nonlocal published
        others = [member for member in members if member is not members[place]]
        consumer = consume(others[0].urls[0], QUEUE)
        publisher = publish(others[1].urls[0], QUEUE, first=published, window=2)
        publisher.wait_confirmed(100)
        assert 0 == members[place].stop()
        members[place].environment = program
        members[place].start()
        publisher.wait_confirmed(len(publisher.confirmed) + 100)
        publisher.finish()
        consumer.wait_until(
            "all", lambda: consumer.distinct_numbers >= set(publisher.confirmed), within_s=15
        )
        consumer.close()
        print(f"node {place + 1} replaced: no confirm for {publisher.longest_gap_s:.2f} s")
        assert publisher.longest_gap_s < GAP_MAX_S
        published = publisher.next_number
        confirmed.extend(publisher.confirmed)
        deliveries.extend(consumer.deliveries)

    replace(0, None)
    replace(1, None)
    replace(1, old)
    replace(1, None)
    assert old_format == status(members[0]).format
    wait_alike(members)
    replace(2, None)
    wait_format(members[0], NEWEST_FORMAT)

    verdict = check_deliveries(published, confirmed, deliveries)
    assert verdict.is_pass, verdict
    seen = {node.node: node.newest_format for node in status(members[1]).nodes}
    assert dict.fromkeys((1, 2, 3), NEWEST_FORMAT) == seen

    # Too late to go back: the old program is told so, and the others go on.
    assert 0 == members[2].stop()
    remembered = next(node for node in status(members[0]).nodes if node.node == 3)
    assert (False, NEWEST_FORMAT) == (remembered.is_up, remembered.newest_format)
    members[2].environment = old
    logged = len(members[2].log_text())
    members[2].launch()
    deadline = time.monotonic() + nodes.START_WITHIN_S
    while members[2].is_running and REFUSAL not in members[2].log_text()[logged:]:
        assert time.monotonic() < deadline, members[2].log_text()[logged:]
        time.sleep(0.1)
    assert not nodes.answers_amqp(members[2].ports[0])
    members[2].kill()
    members[2].environment = None
    members[2].start()
    with pika.BlockingConnection(pika.URLParameters(members[2].urls[0])) as connection:
        assert 0 == connection.channel().queue_declare(QUEUE, passive=True).method.message_count
