"""The sockets on which a node's management listens; what serves there takes half a second to load.

So they are there before clients are served, and who calls early waits for the answer. A port that
cannot be had is named, and the node serves its clients without it.
"""

from __future__ import annotations

import logging
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final, NamedTuple

import trio

from leveret.broker.connections.sockets import keep_alive
from leveret.node.configuration.sections import NodeConfig
from leveret.transport.identity import Address

log = logging.getLogger(__name__)

BACKLOG: Final = 1024
UNREAD_S: Final = 5.0
"""How long a client may leave what it is sent unread. Hypercorn cannot be cancelled while it sends,
so it would keep a node that ends: this is less than `node.stop_timeout_s`."""


class Ports(NamedTuple):
    """Sockets that listen: for HTTP, for HTTPS, and for metrics alone; and the URLs of the page."""

    plain: Sequence[socket.socket]
    secured: Sequence[socket.socket]
    measured: Sequence[socket.socket]

    @property
    def urls(self) -> list[str]:
        """Where the page is."""
        return [
            f"{scheme}://{Address(*one.getsockname()[:2])}/"
            for scheme, sockets in (("http", self.plain), ("https", self.secured))
            for one in sockets
        ]


async def bind(config: NodeConfig, held: ExitStack) -> Ports:
    """Listen as the settings say, until `held` is closed."""
    # A session, and what is told of the cluster, is the same at each of a node's processes.
    is_shared, management = config.node.processes > 1, config.management

    async def listen(setting: str, addresses: Sequence[Address]) -> list[socket.socket]:
        bound = [await _bind(setting, at, is_shared=is_shared) for at in addresses]
        return [held.enter_context(one) for one in bound if one is not None]

    return Ports(
        await listen("management.listen", management.listen),
        await listen("management.tls_listen", management.tls_listen),
        await listen("management.metrics_listen", management.metrics_listen),
    )


async def _bind(setting: str, address: Address, *, is_shared: bool) -> socket.socket | None:
    """Return a socket that listens; None if it cannot be had, which is logged."""
    try:
        infos = await trio.socket.getaddrinfo(
            *address, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        family, _, _, _, place = infos[0]
        return _listen(family, str(place[0]), int(place[1]), is_shared=is_shared)
    except OSError as error:
        log.warning(
            "the management server cannot listen on its address; choose another one",
            extra={"address": str(address), "error": error.strerror, "setting": setting},
        )
        return None


def _listen(family: int, host: str, port: int, *, is_shared: bool) -> socket.socket:
    takes_both = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    listening = socket.create_server(
        (host, port),
        family=family,
        backlog=BACKLOG,
        reuse_port=is_shared,
        dualstack_ipv6=takes_both,
    )
    keep_alive(listening)  # what is accepted inherits it
    if sys.platform == "linux":  # likewise
        unread_ms = round(UNREAD_S * 1000)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, unread_ms)
    return listening
