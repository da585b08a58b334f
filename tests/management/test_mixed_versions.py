"""A cluster that is being upgraded: nodes of the first release answer as they can."""

from __future__ import annotations

import trio

from leveret.client import connect
from leveret.management.operations.table import Arguments, OperationTable
from tests.support.http_api import managed


class OfVirtualHost(Arguments, frozen=True):
    vhost: str


class OfNothing(Arguments, frozen=True):
    pass


class OfConnection(Arguments, frozen=True):
    number: int
    reason: str


def make_old(controls: OperationTable) -> None:
    """Have a node know what the first release knew, and no more."""
    table = controls._table
    for name in (
        "node describe",
        "node brief_status",
        "node count_messages",
        "node index_clients",
        "node count_client_rows",
    ):
        del table[name]
    for name, kind in (
        ("node count_queues", OfVirtualHost),
        ("node list_clients", OfNothing),
        ("node count_exchanges", OfVirtualHost),
        ("node close_connection", OfConnection),
    ):
        table[name] = table[name]._replace(arguments_type=kind)


async def test_nodes_of_the_first_release_are_up_and_tell_of_their_queues(autojump_clock) -> None:
    async with managed(2) as here:
        make_old(here.controls[2])
        api = here.api
        async with connect(here.cluster.urls[1], robust=False) as connection:
            async with connection.channel() as channel:
                await channel.declare_queue("far", durable=False)  # where its client is
                await channel.publish(b"", "far")
                async with channel.consume("far"):
                    consumed = await api.get("/api/queues/%2F/far")
                nodes = await api.get("/api/nodes")
                every = await api.get("/api/queues")
                one = await api.get("/api/queues/%2F/far")
                [vhost] = await api.get("/api/vhosts")
                pages = [
                    await api.get(f"/api/{path}", page="1") for path in ("connections", "channels")
                ]
                exchange = await api.get("/api/exchanges/%2F/amq.default")
                [listed] = await api.get("/api/connections")
                name = listed["name"].replace(" ", "%20").replace(">", "%3E")
                closed = await api.call("DELETE", f"/api/connections/{name}")
                await trio.sleep(1)
                left = await api.get("/api/connections")

    assert [("node-1", True), ("node-2", True)] == [(n["name"], n["running"]) for n in nodes]
    assert [1, 1, 1] == [every[0]["messages"], one["messages"], vhost["messages"]]
    assert 1 == len(consumed["consumer_details"])
    assert [(1, 1), (1, 1)] == [(page["total_count"], len(page["items"])) for page in pages]
    assert 1 == exchange["message_stats"]["publish_in"]
    assert (204, []) == (closed.status, left)
