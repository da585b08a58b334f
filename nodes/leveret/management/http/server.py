"""The HTTP server of a node: who comes to its ports, and what answers there."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack

import trio
from starlette.types import ASGIApp

from leveret.broker.connections.accepting import accept_all
from leveret.broker.connections.places import Places
from leveret.management.operations.controls import Controls
from leveret.management.operations.parts import NodeParts

from .app import make_app, make_metrics_app
from .ports import Ports, bind
from .visits import Visit


async def serve(
    parts: NodeParts,
    controls: Controls,
    *,
    task_status: trio.TaskStatus[Sequence[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve a node's management until cancelled; see `server.boot`."""
    with ExitStack() as held:
        ports = await bind(parts.config, held)
        task_status.started(ports.urls)
        await serve_ports(parts, controls, ports)


async def serve_ports(parts: NodeParts, controls: Controls, ports: Ports) -> None:
    """Serve a node's management where it listens already, until cancelled."""
    places = parts.listener.places
    async with trio.open_nursery() as nursery:
        if ports.urls:
            app = make_app(parts, controls, nursery)
            for one in ports.plain:
                nursery.start_soon(_serve, app, one, places, None)
            for one in ports.secured:
                assert parts.certificates is not None, "made if a port is for TLS"
                nursery.start_soon(_serve, app, one, places, parts.certificates.https_context)
        for one in ports.measured:
            nursery.start_soon(_serve, make_metrics_app(parts, controls), one, places, None)


async def _serve(
    app: ASGIApp,
    listening: socket.socket,
    places: Places,
    tls: Callable[[], ssl.SSLContext] | None,
) -> None:
    """Serve whoever comes to a socket, until cancelled."""
    listening.setblocking(False)
    async with trio.open_nursery() as nursery:
        await accept_all(
            trio.socket.from_stdlib_socket(listening),
            lambda client, _, turn: nursery.start_soon(Visit(app, places, tls).run, client, turn),
        )
