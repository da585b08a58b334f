"""What dead letters, processors and shovels share when they repeat a message."""

from __future__ import annotations

import json

import pytest
import trio

from leveret.broker.queues.replicated.machine import ShardMachine
from leveret.processors.processor import ProcessorActor
from tests.support.processors import publish

from .harness import lab


async def test_a_repeat_takes_the_same_random_route(autojump_clock, monkeypatch) -> None:
    async with lab(queues=("in", *"abc")) as here, here.client.channel() as channel:
        await channel.declare_exchange("spread", "x-random", durable=True)
        for queue in "abc":
            await channel.bind_queue(queue, "spread", "")
        await trio.sleep(5)
        await publish(here, *[b"1"] * 60)
        unacknowledged = set()
        with monkeypatch.context() as patch:
            patch.setattr(ProcessorActor, "ack_as_node", lambda one, *_: unacknowledged.add(one))
            await here.set("p", type="transform", src_queue="in", dest_exchange="spread")
            await trio.sleep(5)
        unacknowledged.pop().restart_consumer()
        await trio.sleep(10)
        left, *counts = [(await here.counts(queue)).messages for queue in ("in", *"abc")]

    assert (left, sum(counts)) == (0, 60)
    assert all(counts)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("sender", ["dead letters", "processor", "shovel"])
async def test_waiting_for_a_full_queue_writes_nothing(
    sender: str, nodes: int, autojump_clock, monkeypatch
) -> None:
    """Not to that queue, not to its dead-letter queue, and not to another destination."""
    bodies = [b"body %02d" % number for number in range(20)]
    async with lab(nodes, queues=("roomy", "overflow")) as here, here.client.channel() as channel:
        await trio.sleep(5)
        limit = {"x-max-length": 5, "x-overflow": "reject-publish-dlx"}
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "overflow"}
        await channel.declare_queue("full", durable=True, arguments=limit | route)
        for queue in ("full", "roomy"):
            await channel.bind_queue(queue, "amq.fanout", "")
        dying = {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.fanout"}
        await channel.declare_queue(
            "in", durable=True, arguments=dying if sender == "dead letters" else {}
        )
        await publish(here, *bodies)
        ends = {"src-queue": "in", "dest-exchange": "amq.fanout"}
        if sender == "processor":
            await here.set("p", type="transform", **ends)
        elif sender == "shovel":
            value = json.dumps(ends | {"src-uri": "amqp://", "dest-uri": "amqp://"})
            await here.do(
                "parameter set_link", vhost="/", component="shovel", name="s", value=value
            )
        await trio.sleep(30)
        commands, apply = [], ShardMachine.apply
        monkeypatch.setattr(
            ShardMachine, "apply", lambda *one: commands.append(bytes(one[3])) or apply(*one)
        )
        await trio.sleep(30)

        assert commands == []
        first = await channel.get("full", no_ack=True)
        await trio.sleep(30)
        if sender != "shovel":  # Its messages come as one batch, which is written if any fits.
            assert b"".join(commands).count(b"body ") == nodes, "only what fits is written"
        assert sorted(one.body for one in [first, *await here.take("full", 19)]) == bodies
        assert sorted(one.body for one in await here.take("roomy", 20)) == bodies
        await here.take("overflow", 0)


@pytest.mark.parametrize("limit", ["x-max-length", "x-max-length-bytes"])
async def test_a_length_limit_bounds_what_it_pushes_out(
    limit: str, autojump_clock, leveret_drops
) -> None:
    leveret_drops.expect("maxlen", "in")
    async with lab() as here, here.client.channel() as channel:
        await trio.sleep(5)
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        await channel.declare_queue("dead", arguments={limit: 5, "x-overflow": "reject-publish"})
        await channel.declare_queue("in", arguments={limit: 5, **route})
        await publish(here, *(bytes([number]) for number in range(40)))
        await trio.sleep(10)
        balance = (await here.here.api.get("/api/queues/%2F/in"))["balance"]

        assert (balance["present"], balance["lost_dead_letters"]) == (10, {"refused": 25})
        assert [one.body[0] for one in await here.take("dead", 10)] == list(range(10))
