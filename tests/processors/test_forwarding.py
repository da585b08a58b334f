"""What dead letters, processors and shovels share when they repeat a message."""

from __future__ import annotations

import trio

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
