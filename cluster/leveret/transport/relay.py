"""Tunnels: connections between two nodes that run through a third one, the relay.

Each node tells its peers which links it has, and which of these are direct and working. So a node
that can't reach a peer knows who can. A tunnel is a `Wire`: the two ends shake hands over it and
run their link on it, as over TCP.

The relay keeps no state. If one of its links goes down, it sends its new list of links, and the
ends close their tunnels. That list shares a channel with the data, so it arrives before any data
that follows a gap. Each end has at most `WINDOW_BYTES` under way, which bounds the relay's memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from .identity import Address, NodeId

if TYPE_CHECKING:
    from .link import Link

__all__ = ["RELAY", "Relays", "Tunnel"]

RELAY: Final = "#relay"
WINDOW_BYTES: Final = 1 << 20

_LINKS, _FORWARD, _DELIVER = range(3)
_OPEN, _DATA, _CREDIT, _END = range(4)


class Tunnel:
    """One end of a connection to `node` through the relay `via`."""

    is_tls = False  # but both links of the relay are, if nodes use TLS
    certified: tuple[str, NodeId] | None = None
    peer_certificate: bytes | None = None

    def __init__(
        self, relay: Link, node: NodeId, number: int, on_close: Callable[[], object]
    ) -> None:
        self.node = node
        self.via: NodeId | None = relay.node
        self.route = f"node {node} through node {relay.node}"
        self.remote: Address = relay.remote
        self._relay = relay
        self._number = number
        self._on_close = on_close
        self._received = bytearray()
        self._credit_bytes = WINDOW_BYTES
        self._read_bytes = 0
        """The amount read here and not yet credited to the other end."""
        self._is_at_end = False
        self._failure: str | None = None
        self._changed = trio.lowlevel.ParkingLot()

    async def receive(self, max_bytes: int, /) -> bytes:
        """Return some bytes; none at the end."""
        await trio.lowlevel.checkpoint()
        while not self._received and not self._is_at_end:
            self._check()
            await self._changed.park()
        data = bytes(self._received[:max_bytes])
        del self._received[:max_bytes]
        self._read_bytes += len(data)
        if self._read_bytes >= WINDOW_BYTES // 4:
            self._send(_CREDIT, self._read_bytes)
            self._read_bytes = 0
        return data

    def send_now(self, data: bytes | bytearray | memoryview, /) -> int:
        """Send as much as the window allows, and return how much."""
        self._check()
        size = min(len(data), self._credit_bytes)
        if size:
            self._credit_bytes -= size
            self._send(_DATA, data[:size])
        return size

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        rest = memoryview(data)
        while rest := rest[self.send_now(rest) :]:
            await self._changed.park()

    async def finish(self) -> None:
        """Tell the other end that no more data will come."""
        self._send(_END, None)

    def close(self) -> None:
        """Close this end."""
        if self._failure is None:
            self._send(_END, None)
            self.fail("the tunnel is closed")

    def fail(self, reason: str) -> None:
        """Make reads and writes raise an error from now on."""
        if self._failure is None:
            self._failure = reason
            self._on_close()
            self._changed.unpark_all()

    def open(self) -> None:
        """Make the other node accept the tunnel."""
        self._send(_OPEN, None)

    def deliver(self, kind: int, body: object) -> None:
        """Handle a message from the other end."""
        if kind == _DATA and isinstance(body, bytes):
            self._received += body
        elif kind == _CREDIT and isinstance(body, int):
            self._credit_bytes += body
        elif kind == _END:
            self._is_at_end = True
        self._changed.unpark_all()

    def _send(self, kind: int, body: object) -> None:
        self._relay.queue(RELAY, (_FORWARD, self.node, self._number, kind, body))

    def _check(self) -> None:
        if self._failure is not None:
            raise ConnectionResetError(self._failure)


class Relays:
    """One node's part in tunnels, as an end and as a relay.

    links: the node's links that are up.
    accept: gets each tunnel that another node opens to this one.
    """

    def __init__(self, links: Mapping[NodeId, Link], accept: Callable[[Tunnel], None]) -> None:
        self._links = links
        self._accept = accept
        self._announced: dict[NodeId, bool] = {}
        self._links_of: dict[NodeId, Mapping[NodeId, bool]] = {}
        """The links that each peer has announced, and whether each can carry a tunnel."""
        self._tunnels: dict[tuple[NodeId, NodeId, int], Tunnel] = {}

    def to(self, node: NodeId) -> list[NodeId]:
        """Return the peers through which `node` can be reached."""
        return [
            via
            for via, links in sorted(self._links_of.items())
            if links.get(node) and self._links[via].can_relay
        ]

    def open(self, via: NodeId, node: NodeId, number: int) -> Tunnel:
        """Return a tunnel to `node`. This process must use each `number` only once."""
        tunnel = self._add(via, node, number)
        tunnel.open()
        return tunnel

    def announce(self) -> None:
        """Tell the peers about this node's links, if these have changed."""
        links = {node: link.can_relay for node, link in self._links.items() if link.session}
        if links != self._announced:
            self._announced = links
            for node in links:
                self._links[node].queue(RELAY, (_LINKS, links))

    def link_down(self, node: NodeId) -> None:
        """Close the tunnels through a node whose link is down."""
        self._links_of.pop(node, None)
        self._close_tunnels(node, {}, f"lost the connection to node {node}, which relayed this one")
        self.announce()

    def receive(self, sender: NodeId, payload: object) -> None:
        """Handle a message on the channel `RELAY`."""
        match payload:
            case (int(op), dict(links)) if op == _LINKS:
                self._links_of[sender] = links
                self._close_tunnels(
                    sender, links, f"node {sender} can no longer relay this connection"
                )
            case (int(op), int(node), int(number), int(kind), body) if op == _FORWARD:
                if (link := self._links.get(NodeId(node))) is not None:
                    link.queue(RELAY, (_DELIVER, sender, number, kind, body))
            case (int(op), int(node), int(number), int(kind), body) if op == _DELIVER:
                if (tunnel := self._tunnels.get((sender, NodeId(node), number))) is not None:
                    tunnel.deliver(kind, body)
                elif kind == _OPEN:
                    self._accept(self._add(sender, NodeId(node), number))

    def _add(self, via: NodeId, node: NodeId, number: int) -> Tunnel:
        key = via, node, number
        tunnel = Tunnel(self._links[via], node, number, lambda: self._tunnels.pop(key))
        self._tunnels[key] = tunnel
        return tunnel

    def _close_tunnels(self, via: NodeId, kept: Mapping[NodeId, bool], reason: str) -> None:
        for tunnel in list(self._tunnels.values()):
            if tunnel.via == via and tunnel.node not in kept:
                tunnel.fail(reason)
