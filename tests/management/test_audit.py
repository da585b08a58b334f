"""The audit trail says who did what, whichever way the request came."""

from __future__ import annotations

import pytest
import trio

from leveret.broker.announcements import audit
from leveret.catalog import CatalogMachine
from leveret.client import ClientError, connect
from tests.management.test_routes import ROWS, _call, _make, peopled
from tests.support.http_api import managed


async def test_every_node_knows_who_did_it_but_no_secret(autojump_clock) -> None:
    async with managed(3) as here:
        url = here.cluster.urls[0]
        async with connect(url) as connection, connection.channel() as channel:
            await channel.declare_queue("orders")
            await channel.publish(b"s3cret", "orders")
            await channel.purge_queue("orders")
            for _ in range(2):
                await channel.publish(b"s3cret", "orders")
        await here.api.call("DELETE", "/api/queues/%2F/orders")
        await here.api.call(
            "PUT", "/api/users/eve", {"password": "s3cret", "tags": "administrator"}
        )
        await here.api.as_user("eve", "s3cret!").call("GET", "/api/overview")
        for login in "bob:s3cret", "eve:s3cret":
            with pytest.raises(ClientError):
                async with connect(url.replace("guest:guest", login)):
                    pass
        await trio.sleep(1)
        for node in 1, 2:
            await here.cluster.kill(node)
        entries = await here.nodes[3].get("/api/audit")
        (restored := CatalogMachine()).restore(here.parts[3].machines[0].snapshot())
        assert here.parts[3].catalog.model.audit_trail == restored.model.audit_trail

    assert [
        ("guest", "AMQP", "purge_queue", 1),
        ("guest", "HTTP", "delete_queue", 2),
        ("guest", "HTTP", "put_user", None),
        ("eve", "HTTP", "refused_login", None),
        ("bob", "AMQP", "refused_login", None),
        ("eve", "AMQP", "refused_login", None),
    ] == [(e["user"], e["source"][:4], e["action"], e["messages"]) for e in reversed(entries)]
    assert "administrator" in str(entries)
    assert "s3cret" not in str(entries)


async def test_a_flood_pushes_out_only_its_own_kind(autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr(audit, "AUDIT_SECTION_ENTRIES_MAX", 3)
    async with managed() as here, connect(here.cluster.url) as c, c.channel() as channel:
        await channel.declare_queue("orders")
        await channel.delete_queue("orders")
        for number in range(10):
            await channel.delete_queue((await channel.declare_queue("", exclusive=True)).name)
            await here.api.as_user(f"user{number}").call("GET", "/api/overview")
        entries = await here.api.get("/api/audit")
    assert (7, "queue=orders") == (len(entries), entries[-1]["details"])


async def test_each_route_that_deletes_leaves_an_entry(autojump_clock) -> None:
    silent = []
    async with peopled() as (api, _):
        for route in ROWS:
            if route.startswith("DELETE") and "connections" not in route:
                status = await _call(api.as_user("administrator inside"), route)
                [newest] = await api.get("/api/audit", count="1")
                if status < 300 and newest["user"] != "administrator inside":
                    silent.append(route)
                await _make(api)
    assert [] == silent


async def test_events_name_their_user_on_every_node(autojump_clock) -> None:
    async with managed(3) as here, connect(here.cluster.url) as c, c.channel() as channel:
        await channel.declare_queue("events")
        await channel.bind_queue("events", "amq.rabbitmq.event", "queue.*")
        await trio.sleep(3)
        for api in here.nodes.values():
            await channel.declare_queue("q")
            await api.call("DELETE", "/api/queues/%2F/q")
        await trio.sleep(1)
        events = [await channel.get("events", no_ack=True) for _ in range(6)]
    assert {"guest"} == {one.headers["user_who_performed_action"] for one in events}
