"""What would be long is short, or gives way to the node's clients."""

from __future__ import annotations

import trio

from leveret.client import connect
from leveret.management.http import paging
from leveret.management.operations import clients
from leveret.management.operations import rows as row_helpers
from tests.support.http_api import Api, managed


async def test_a_look_at_a_queue_describes_its_own_consumers_alone(
    autojump_clock, monkeypatch
) -> None:
    described, real = [], clients._client_info

    def seen(*arguments):
        described.append(1)
        return real(*arguments)

    async with managed(2) as here:
        urls = here.cluster.urls
        async with connect(urls[0]) as one, connect(urls[1]) as two, connect(urls[1]):
            async with one.channel() as channel, two.channel() as far:
                await channel.declare_queue("q")
                async with far.consume("q"):
                    monkeypatch.setattr(clients, "_client_info", seen)
                    queue = await here.api.get("/api/queues/%2F/q")

    assert (1, 1) == (len(queue["consumer_details"]), len(described))


async def turns_during(api: Api, path: str) -> int:
    """Return how often another task has a turn while a path is asked for."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count)
        await api.get(path)
        nursery.cancel_scope.cancel()
    return turns


async def test_clients_have_turns_while_many_rows_are_listed(autojump_clock, monkeypatch) -> None:
    async with managed() as here, connect(here.cluster.url) as connection:
        async with connection.channel() as channel:
            await channel.declare_queue("q")
            for number in range(100):
                await channel.bind_queue("q", "amq.topic", str(number))
            # Read once, so that the two looks differ in nothing else.
            bindings = await here.api.get("/api/bindings")
            few = await turns_during(here.api, "/api/bindings")
            for module in (row_helpers, paging):
                monkeypatch.setattr(module, "ROWS_PER_STEP", 1)
            many = await turns_during(here.api, "/api/bindings")

    # A turn for each row when it is read, and another when it is shown.
    assert many - few > 1.5 * len(bindings)
