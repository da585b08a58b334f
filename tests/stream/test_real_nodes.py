"""The stream protocol with real processes and sockets."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import trio

from leveret.stream import frames
from leveret.stream.frames import Code
from tests.stream.talk import send
from tests.support import nodes
from tests.support.stream_client import Gone, StreamClient


async def join(port: int) -> StreamClient:
    """Connect as soon as the port is open and the new cluster has agreed on its format."""
    while True:
        socket = trio.socket.socket()
        client = StreamClient(socket)
        with suppress(OSError, Gone):
            await socket.connect(("127.0.0.1", port))
            if Code.OK == await client.log_in() == (await client.open()).code:
                return client
        client.drop()
        await trio.sleep(0.1)


async def test_each_node_of_a_local_cluster_has_a_port_and_is_found_there(tmp_path: Path) -> None:
    base, cluster = nodes.free_ports(3), nodes.local_cluster(tmp_path)
    cluster.environment = {**os.environ, "LEVERET_STREAM_LISTEN": f"127.0.0.1:{base}"}
    clients: list[StreamClient] = []
    cluster.start()
    try:
        with trio.fail_after(nodes.START_WITHIN_S):
            for port in range(base, base + 3):
                clients.append(await join(port))  # noqa: PERF401 - each is closed at the end
            while Code.NOT_AVAILABLE == await clients[0].code(frames.Create, "s", {}):
                pass
            while len(found := (await clients[0].metadata("s"))[1]) < 3:  # noqa: ASYNC110
                await trio.sleep(0.1)
            while Code.NOT_AVAILABLE == await clients[0].code(frames.DeclarePublisher, 0, "", "s"):
                pass
            while Code.NOT_AVAILABLE == await clients[2].subscribe(0, "s"):
                pass
        await send(clients[0], bytes(3_000_000), b"hare")

        assert [("127.0.0.1", base + place) for place in range(3)] == sorted(found)
        assert [bytes(3_000_000), b"hare"] == await clients[2].bodies(2)
    finally:
        for client in clients:
            client.drop()
        cluster.stop()
