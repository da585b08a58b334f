"""`leveret chaos` finds the command that owns a connection."""

import os
import shlex
import sys

import pytest
import trio

from leveret.cli.chaos import programs
from leveret.cli.chaos.observations import Activity
from leveret.cli.chaos.programs import OwnerFinder, Program, stop_programs

CONNECT = "import socket, sys; socket.create_connection(('127.0.0.1', sys.argv[1])).recv(1)"


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_the_proxy_keeps_running_while_an_owner_is_looked_up(tmp_path, monkeypatch):
    def slow_socket_names(*ports):
        trio.from_thread.run(trio.lowlevel.checkpoint)  # fails if it blocks the event loop
        return socket_names(*ports)

    socket_names = programs._socket_names
    monkeypatch.setattr(programs, "_socket_names", slow_socket_names)
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    idle, owner = running = [
        Program(Activity(command, is_supervised=False), tmp_path / name, os.environ)
        for name, command in [
            ("idle", "sleep 600"),
            ("owner", shlex.join([sys.executable, "-c", CONNECT, str(port)])),
        ]
    ]
    try:
        idle.start()
        owner.start()
        async with listener, await listener.accept() as client:
            client_port = client.socket.getpeername()[1]
            assert await OwnerFinder(running).find(client_port, port) is owner
            assert await OwnerFinder([idle]).find(client_port, port) is None
    finally:
        await stop_programs(running)
