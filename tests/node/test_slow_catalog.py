"""A confirm waits only for the changes that can affect it, and a change for no slow node."""

from __future__ import annotations

from math import inf

import pytest
import trio

from chaos.simulation.network import Lag
from leveret.amqp import Ack, ContentReceived, spec
from leveret.catalog.commands import Bind, DeclareExchange, SetPolicy
from leveret.catalog.model import EMPTY_TABLE, NodeVersion
from leveret.consensus.replicas.replicas import LOG_CHANNEL_PREFIX
from leveret.node.members import upgrades
from leveret.transport.formats import NEWEST_FORMAT
from tests.node.test_verified_routes import bind, catalogs, exchange, policy, queue
from tests.support.node.freezing import play
from tests.support.node.replication import connected, is_confirmed, messages, start

__all__ = ["catalogs"]

SOON_S = 0.4


async def declare(client, *methods) -> None:
    for method in methods:
        await client.call(method, getattr(spec, f"{type(method).__name__}Ok"))


def hold_catalog(world, node):
    """Keep the catalog's Raft messages from a node. Return the function that delivers them."""
    handlers, name, held = world.replicas(node)._peers._handlers, f"{LOG_CHANNEL_PREFIX} 0", []
    receive, handlers[name] = handlers[name], lambda *message: held.append(message)

    def deliver() -> None:
        handlers[name] = receive
        for message in held:
            receive(*message)

    return deliver


@pytest.mark.parametrize("held_format", [7, 8, NEWEST_FORMAT])
def test_only_an_affected_route_waits_for_the_catalog(catalogs, monkeypatch, held_format) -> None:
    monkeypatch.setattr(
        upgrades, "node_version_of", lambda one: NodeVersion(one.node, one.software, held_format)
    )

    async def main(world) -> None:
        node = next(one for one in await start(world) if one != world.leader(0))
        catalog = catalogs[world.leader(0)]
        assert held_format == catalog.model.format
        affected, other = await connected(world, node), await connected(world, node)
        expiring = queue("expiring", message_ttl=0, dead_letter_exchange="dead")
        await declare(other, exchange("x", "topic"), queue("a"), bind("a"), queue("b"))
        await declare(other, exchange("dead"), expiring, bind("synced", "dead"))
        await catalog.change(policy(message_ttl=60_000), 10)
        consumer = await connected(world, node)
        await declare(consumer, spec.BasicConsume(queue="synced"))
        await trio.sleep(1)

        deliver = hold_catalog(world, node)
        for command in (
            Bind("/", "x", "queue", "b", "2.#", EMPTY_TABLE),
            DeclareExchange("/", "y", "topic", True, False, False, EMPTY_TABLE),
            SetPolicy("/", False, "other", "^z", "all", 0, b'{"max-length": 1}'),
        ):
            await catalog.change(command, 10)
        await affected.publish("x", "2.1", b"waits")
        assert await affected.next_event(within_s=SOON_S) is None

        await other.publish("x", "1", b"other key")
        assert isinstance(await other.next_event(within_s=SOON_S), Ack)
        assert await is_confirmed(other, "expiring", b"dead letter", SOON_S)
        assert isinstance(await consumer.next_event(within_s=SOON_S), ContentReceived)
        await other.publish("x", "3", b"returned")
        assert isinstance(await other.next_event(within_s=SOON_S), ContentReceived)

        deliver()
        assert isinstance(await affected.next_event(within_s=5), Ack)
        assert [b"waits"] == await messages(world, node, "b")

    play(main)


def test_a_declaration_does_not_wait_for_a_slow_follower() -> None:
    async def main(world) -> None:
        await start(world)
        slow, healthy = (one for one in world.nodes if one != world.leader(0))
        client, lag = await connected(world, healthy), Lag(trio.current_time(), inf, 0.5, growth=1)
        for other in world.nodes:
            path = world.hosts[slow].address, world.hosts[other].address
            world.network.lags[path] = world.network.lags[path[::-1]] = lag
        await trio.sleep(10)

        for number in range(8):
            with trio.fail_after(SOON_S):
                await declare(client, queue(f"q{number}"), bind(f"q{number}", "amq.direct"))
            await trio.sleep(0.4 * number)

    play(main)
