"""A released message looks as if it had never been delivered."""

from __future__ import annotations

import pytest

from leveret.client import connect
from tests.client.brokers import Target


async def test_a_released_message_keeps_its_place_and_counts_for_nothing(
    target: Target, name: str
) -> None:
    if target.kind == "rabbitmq":
        pytest.skip("it requeues instead")
    async with connect(target.url) as connection, connection.channel() as channel:
        await channel.declare_queue(
            name, arguments={"x-queue-type": "quorum", "x-delivery-limit": 1}
        )
        for body in b"1", b"2", b"3":
            await channel.publish(body, name)
    for member in target.members:  # at the queue's leader, and elsewhere
        async with (
            connect(f"amqp://127.0.0.1:{member.ports[0]}") as connection,
            connection.channel() as channel,
            channel.consume(name, prefetch=2) as deliveries,
        ):
            first, second = await anext(deliveries), await anext(deliveries)
            for _ in range(3):
                await first.release()
                first = await anext(deliveries)
                assert (first.body, first.redelivered) == (b"1", False)
                assert not first.headers.get("x-delivery-count")
            await deliveries.cancel()
            await first.release()
            await second.release()
