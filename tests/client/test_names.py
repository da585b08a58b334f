"""Names and bodies that fit no frame: the publish is refused, and the channel goes on."""

import pytest

from leveret.client import Misuse, connect


@pytest.mark.parametrize(
    "wrong",
    [
        {"routing_key": "q" * 256},
        {"routing_key": 5},
        {"routing_key": None},
        {"routing_key": "\ud800"},
        {"exchange": "e" * 256},
        {"exchange": []},
    ],
)
async def test_a_name_that_cannot_be_written_does_not_stop_later_publishes(leveret_broker, wrong):
    async with connect(leveret_broker.url) as connection, connection.channel() as channel:
        queue = await channel.declare_queue("hares")
        with pytest.raises(Misuse, match="strings of at most 255 bytes"):
            await channel.publish(b"lost", **{"routing_key": "hares", **wrong})

        await channel.publish(b"hare", "hares")

        assert 1 == (await channel.declare_queue(queue.name, passive=True)).message_count


async def test_a_publisher_refuses_what_is_no_body(leveret_broker):
    async with connect(leveret_broker.url) as connection, connection.channel() as channel:
        queue = await channel.declare_queue("bodies")
        async with channel.publisher("bodies") as publisher:
            for wrong in (3, [1, 2], "text"):
                with pytest.raises(TypeError, match="a body must be bytes"):
                    await publisher.send(wrong)

        assert 0 == (await channel.declare_queue(queue.name, passive=True)).message_count
