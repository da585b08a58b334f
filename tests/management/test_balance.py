"""Every message that a queue or an exchange has received is accounted for."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from leveret.client import Channel, Properties, connect
from tests.support.http_api import Managed, managed


async def fill(channel: Channel, count: int) -> None:
    for _ in range(count):
        await channel.publish(b"hay", "q")


async def balance(here: Managed, path: str = "queues/%2F/q") -> Any:
    await trio.sleep(2)
    return (await here.api.get(f"/api/{path}"))["balance"]


@pytest.mark.parametrize(("nodes", "durable"), [(1, False), (1, True), (3, True)])
async def test_reasons_outlive_restarts_and_their_queue(
    nodes: int, durable: bool, autojump_clock
) -> None:
    dropped = {"maxlen": 2, "rejected": 1, "purged": 3, "expired": 1}
    removed = dropped | {"acknowledged": 1, "auto_acknowledged": 1}
    async with managed(nodes) as here:
        async with connect(here.cluster.urls[-1]) as one, one.channel() as channel:
            await channel.declare_queue("q", durable=durable, arguments={"x-max-length": 6})
            await fill(channel, 8)
            await (await channel.get("q")).ack()
            await (await channel.get("q")).reject()
            await channel.get("q", no_ack=True)
            await channel.purge_queue("q")
            await channel.publish(b"", "q", properties=Properties(expiration="1"))
            await channel.publish(b"", "q", headers={"x-delay": 3_600_000})
            await fill(channel, 2)
        before = await balance(here)
        assert (before["received"], before["removed"], before["dropped"]) == (12, removed, dropped)
        assert before["present_by_state"] == {"ready": 2, "delayed": 1}

        async def restart_all() -> None:
            for node in range(1, nodes + 1) if durable else ():
                await here.cluster.kill(node)
                await here.cluster.start(node)
                await here.cluster.stop(node)  # This saves snapshots.
                await here.cluster.start(node)

        await restart_all()
        assert await balance(here) == before
        await here.api.call("DELETE", "/api/queues/%2F/q")
        await restart_all()
        totals = await balance(here, "vhosts/%2F")
        assert totals["is_complete"]
        assert totals["deleted_queues"]["removed"] == removed | {"deleted": 3}


@pytest.mark.parametrize(
    ("exchange", "key", "lost"),
    [
        ("", "dead", {}),
        ("", "typo", {"unroutable": 3}),
        ("missing", "dead", {"unroutable": 3}),
        ("", "q", {"cycle": 3}),
    ],
)
async def test_a_dead_letter_is_forwarded_only_if_a_queue_took_it(
    exchange: str, key: str, lost: dict[str, int], autojump_clock
) -> None:
    async with managed() as here, connect(here.cluster.urls[0]) as one, one.channel() as channel:
        route = {"x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": key}
        await channel.declare_queue("dead")
        await channel.declare_queue("q", arguments={"x-message-ttl": 1, **route})
        await fill(channel, 3)
        found = await balance(here)
        assert found["dropped" if lost else "forwarded"] == found["removed"] == {"expired": 3}
        assert found["lost_dead_letters"] == lost


async def test_waiting_dead_letters_are_shown_and_purged(autojump_clock) -> None:
    async with managed() as here, connect(here.cluster.urls[0]) as one, one.channel() as channel:
        limit = {"x-max-length": 5}
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        await channel.declare_queue("dead", arguments=limit | {"x-overflow": "reject-publish"})
        await channel.declare_queue("q", arguments=limit | route)
        await fill(channel, 60)
        assert (await balance(here))["present_by_state"] == {"ready": 5, "dead_letters": 50}
        assert (await here.api.get("/api/queues/%2F/q"))["messages"] == 55
        assert await channel.purge_queue("q") == 55
        assert await channel.purge_queue("dead") == 5
        assert (await balance(here))["removed"] == {"maxlen": 5, "purged": 55}
        assert (await balance(here, "queues/%2F/dead"))["received"] == 5


async def test_an_exchanges_counts_stay_in_its_virtual_host(autojump_clock) -> None:
    async with managed() as here, connect(here.cluster.urls[0]) as one, one.channel() as channel:
        await channel.declare_exchange("x", "direct")
        await channel.declare_queue("q")
        await channel.bind_queue("q", "x", "key")
        for key in "key", "key", "typo":
            await channel.publish(b"", key, exchange="x", mandatory=False)
        wanted = {"received": 3, "routed": 2, "returned": 0, "dropped": 1}
        assert await balance(here, "exchanges/%2F/x") == wanted
        await channel.delete_exchange("x")
        assert (await balance(here, "vhosts/%2F"))["exchanges"] == wanted
