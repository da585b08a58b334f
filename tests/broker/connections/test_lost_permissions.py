"""A consumer gets no more messages once its user may no longer read them."""

from __future__ import annotations

import pytest
import trio

from leveret.client import ClientError, connect
from leveret.protocols.mqtt.packets import Publish, SubscriptionRequest
from tests.protocols.mqtt.talk import Said, join
from tests.support.http_api import managed

pytestmark = pytest.mark.usefixtures("autojump_clock")

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
PERMISSIONS = "/api/permissions/%2F/guest"
NOT_AUTHORIZED = 0x87


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_only_the_channel_of_a_forbidden_consumer_is_closed(method: str) -> None:
    async with managed() as here, connect(here.cluster.url) as client, client.channel() as other:
        await other.declare_queue("secret")
        with pytest.raises(ClientError, match=r"403 .* queue 'secret'"):
            async with client.channel() as channel, channel.consume("secret") as messages:
                await here.api.call("PUT", PERMISSIONS, ALL | {"read": "secret"})
                await other.publish(b"allowed", "secret")
                assert (await anext(messages)).body == b"allowed"
                await here.api.call(method, PERMISSIONS, ALL | {"read": "other"})
                with trio.fail_after(5):
                    await anext(messages)

        await here.api.call("PUT", PERMISSIONS, ALL)
        assert (await other.get("secret")).body == b"allowed"


@pytest.mark.parametrize(
    ("path", "rule"),
    [
        (PERMISSIONS, ALL | {"read": "amq.topic"}),
        (PERMISSIONS, ALL | {"read": "mqtt"}),
        ("/api/topic-permissions/%2F/guest", {"exchange": "amq.topic", "write": "", "read": "b"}),
    ],
)
async def test_a_forbidden_mqtt_subscriber_is_disconnected(path: str, rule: dict[str, str]) -> None:
    async with managed(**{"mqtt.listen": "127.0.0.1:0"}) as here:
        client, _ = await join(here.cluster, 1, "c", level=5)
        await client.subscribe(SubscriptionRequest("a", 0))
        await here.api.call("PUT", PERMISSIONS, ALL | {"configure": "mqtt"})
        await client.say(Publish("a", b"allowed"))
        assert Publish("a", b"allowed") == await client.hear()
        await here.api.call("PUT", path, rule)

        last = await client.hear()
        assert isinstance(last, Said)
        assert (last.first, last.content[0]) == (0xE0, NOT_AUTHORIZED)
