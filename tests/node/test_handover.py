"""A `written` consumer gets a message before the log has it, and settles only that message."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

import pytest
import trio

from chaos.simulation.client import Client, Gone
from chaos.simulation.mutations import mutated
from chaos.simulation.world import AMQP_PORT, World, run
from leveret.amqp import Ack, ContentReceived, spec
from leveret.broker.queues.leader.dispatch import Dispatcher
from leveret.storage.segments import Tail

from .test_ahead_of_disk import HASTY, ONE, connected, serving

BURYING = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


@pytest.fixture
def handovers(monkeypatch):
    sequences, hand_next = [], Dispatcher.hand_next

    def noting(self, consumer, size_bytes):
        sequences.append(hand_next(self, consumer, size_bytes))
        return sequences[-1]

    monkeypatch.setattr(Dispatcher, "hand_next", noting)
    return sequences


@pytest.fixture
def slow_log(monkeypatch):
    """Apply entries only after their sync, as on systems that sync in a thread."""
    monkeypatch.setattr(Tail, "begin_sync", lambda _: False)


@dataclass
class Seen:
    confirmed: set[bytes] = field(default_factory=set)
    acknowledged: list[bytes] = field(default_factory=list)


async def publish(world: World, name: str, seen: Seen) -> None:
    """Publish numbered messages. After each reconnect, send the last ones again."""
    rng, after = world.rng(name), 0
    while True:
        numbering = f"publisher={name} after={after}"
        client = Client(world.hosts[ONE].address, AMQP_PORT, out_of_band=numbering)
        await client.open(within_s=10)
        await client.call(spec.ConfirmSelect(), spec.ConfirmSelectOk)
        for number in count(after + 1):
            body = f"{name}{number}".encode()
            await client.publish("", "q", body)
            assert isinstance(await client.next(within_s=60), Ack)
            seen.confirmed.add(body)
            await trio.sleep(rng.uniform(0, 0.04))
            if rng.random() < 0.2:
                after = max(number - rng.randrange(3), after)
                break
        client.drop()


async def consume(world: World, name: str, seen: Seen) -> None:
    """Acknowledge most messages. Return or reject some, and sometimes vanish with one."""
    rng = world.rng(name)
    while True:
        client = await connected(world)
        await client.tell(spec.BasicConsume(queue="q", arguments=HASTY))
        with suppress(Gone):
            while True:
                event = await client.next(within_s=60)
                if not isinstance(event, ContentReceived):
                    continue
                tag, chance = event.method.delivery_tag, rng.random()
                if chance < 0.05:
                    client.drop()
                    break
                if chance < 0.3:
                    await client.tell(spec.BasicReject(delivery_tag=tag, requeue=chance < 0.2))
                else:
                    await client.tell(spec.BasicAck(delivery_tag=tag))
                    seen.acknowledged.append(event.body)


async def remaining(world: World, queue: str) -> list[bytes]:
    client, found = await connected(world), []
    await client.tell(spec.BasicConsume(queue=queue))
    while (event := await client.next(within_s=3)) is not None:
        if isinstance(event, ContentReceived):
            found.append(event.body)
    return found


def missing(seed: int) -> set[bytes]:
    """Return the confirmed messages that were neither acknowledged nor dead-lettered."""

    async def main(world: World) -> set[bytes]:
        world.hosts[ONE].disk.faults.sync_s = (0.001, 0.01)
        world.start()
        await serving(world)
        client, seen = await connected(world), Seen()
        for name, arguments in (("q", BURYING), ("dead", {})):
            declare = spec.QueueDeclare(queue=name, durable=True, arguments=arguments)
            await client.call(declare, spec.QueueDeclareOk)
        async with trio.open_nursery() as consumers:
            for name in "xy":
                consumers.start_soon(consume, world, name, seen)
            with trio.move_on_after(4):
                async with trio.open_nursery() as publishers:
                    for name in "abc":
                        publishers.start_soon(publish, world, name, seen)
            await trio.sleep(3)
            consumers.cancel_scope.cancel()
        return seen.confirmed - {*seen.acknowledged, *await remaining(world, "dead")}

    return run(seed, main, nodes=1)[0]


@pytest.mark.parametrize("seed", range(3))
def test_no_message_is_lost(seed, handovers):
    assert set() == missing(seed)
    assert len(handovers) > 100


@pytest.mark.parametrize("seed", range(3))
def test_no_message_is_lost_if_it_is_settled_before_the_log_has_it(seed, handovers, slow_log):
    assert set() == missing(seed)
    assert len(handovers) > 50


@pytest.mark.parametrize(
    "mistake", ["duplicate-handed-over", "handover-overtakes", "returned-before-it-came"]
)
def test_a_wrong_handover_is_found(mistake, slow_log):
    with mutated(mistake):
        assert any(map(missing, range(3)))


@pytest.mark.parametrize(
    ("queue", "consumer", "expected"),
    [
        ({}, HASTY, True),
        ({}, {}, False),
        (HASTY, {}, False),
        ({"x-max-length": 5}, HASTY, False),
        ({"x-message-ttl": 5000}, HASTY, False),
        ({"x-queue-type": "quorum"}, HASTY, False),
    ],
)
def test_only_a_written_consumer_of_a_simple_queue_gets_one(queue, consumer, expected, handovers):
    async def main(world: World) -> None:
        world.start()
        await serving(world)
        publisher, reader = await connected(world), await connected(world)
        declare = spec.QueueDeclare(queue="q", durable=True, arguments=queue)
        await publisher.call(declare, spec.QueueDeclareOk)
        await reader.call(spec.BasicConsume(queue="q", arguments=consumer), spec.BasicConsumeOk)
        for body in (b"1", b"2"):
            await trio.sleep(1)
            await publisher.publish("", "q", body)
            assert body == (await reader.next(within_s=1)).body

    run(3, main, nodes=1)

    assert expected == (2 in handovers)
