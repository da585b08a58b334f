"""Operators turn message groups on by policy, and list, pause and purge them."""

import pytest
import trio

from leveret.client import PreconditionFailed, Properties, connect
from tests.support.http_api import managed

GROUPS = "/api/queues/%2F/q/groups"


async def take_all(channel) -> list[bytes]:
    bodies = []
    while message := await channel.get("q"):
        bodies.append(message.body)
        await message.ack()
    return bodies


async def test_groups_are_listed_paused_and_purged(autojump_clock):
    async with managed() as here, connect(here.cluster.urls[0]) as connection:
        api = here.api
        async with connection.channel() as channel:
            await channel.declare_queue("q")
            for body in "a1", "a2", "a3", "b1", "b2", "c1", "c2":
                await channel.publish(body.encode(), "q", properties=Properties(app_id=body[0]))
            assert [] == await api.get(GROUPS)
            assert 400 == (await api.call("DELETE", f"{GROUPS}/a/contents")).status
            policy = {"pattern": "^q$", "definition": {"group-by": "group-id", "group-limit": 1}}
            assert 201 == (await api.call("PUT", "/api/policies/%2F/p", policy)).status
            await trio.sleep(30)
            assert (await api.call("PUT", f"{GROUPS}/b/paused")).status < 300

            largest, paused = await api.get(GROUPS, count="1")
            assert ("a", 3, "b") == (largest["group"], largest["messages"], paused["group"])
            assert largest["waited_s"] >= 29
            metrics = await api.call("GET", "/metrics/detailed", family="queue_group_metrics")
            assert b'leveret_queue_group_messages{group="a",queue="q",vhost="/"} 3' in metrics.body
            await api.call("PUT", "/api/users/ada", {"password": "ada", "tags": "monitoring"})
            ada = api.as_user("ada")
            metrics = await ada.call("GET", "/metrics/detailed", family="queue_group_metrics")
            assert b'leveret_queue_group_messages{group="#1",queue="q",vhost="/"} 3' in metrics.body

            assert (await api.call("DELETE", f"{GROUPS}/a/contents")).status < 300
            assert [b"c1", b"c2"] == await take_all(channel)
            assert (await api.call("DELETE", f"{GROUPS}/b/paused")).status < 300
            assert [b"b1", b"b2"] == await take_all(channel)


@pytest.mark.parametrize(
    "arguments", [{"x-group-by": ""}, {"x-group-limit": 0}, {"x-group-rate": "fast"}]
)
async def test_invalid_group_arguments_are_refused(leveret_broker, arguments):
    async with connect(leveret_broker.url) as connection, connection.channel() as channel:
        with pytest.raises(PreconditionFailed, match="invalid arg 'x-group-"):
            await channel.declare_queue("q", arguments=arguments)
