"""Decides when to dial the other nodes, and whether directly or through a relay.

Of two nodes the one with the higher id dials, so that there is one connection a pair. The other
dials only to hear why nobody does: it may have been removed.

If a link stalls or can't be made, it is dialled through a third node (`relay`). A relayed link is
dialled directly again and again, and moves back when that works.
"""

from __future__ import annotations

import logging
import math
from itertools import count
from typing import TYPE_CHECKING, Final

import trio

from .wire import connect, describe

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable, Callable, Mapping

    from .config import TransportConfig
    from .identity import Address, NodeId
    from .link import Link
    from .notices import Notices
    from .relay import Relays, Tunnel
    from .sockets import Sockets

    Connection = trio.socket.SocketType | Tunnel

__all__ = ["Dialler"]

log = logging.getLogger("leveret.transport")

ASK_SILENT_S: Final = 10.0
"""How often those are asked who should have dialled this node."""

RELAY_AFTER_TICKS: Final = 2
"""How long a node without a link is only dialled directly, although a relay reaches it. A node
that has just started is reached by some nodes a moment earlier than by others."""

RELAYED_S: Final = (1.0, 60.0)
"""How long a link stays relayed at least. The time doubles while the direct path keeps failing."""


class Dialler:
    """The outgoing connections of one node.

    members, links: the other members and the links that are up; the caller keeps both current.
    shake_hands: gets a node, a new connection to it, and the route's name for the log.
    """

    def __init__(
        self,
        me: NodeId,
        *,
        members: Mapping[NodeId, Address],
        links: Mapping[NodeId, Link],
        relays: Relays,
        shake_hands: Callable[[NodeId, Connection, str], Awaitable[None]],
        notices: Notices,
        config: TransportConfig,
        rng: random.Random,
        sockets: Sockets,
    ) -> None:
        self._me = me
        self._members = members
        self._links = links
        self._relays = relays
        self._shake_hands = shake_hands
        self._notices = notices
        self._config = config
        self._rng = rng
        self._sockets = sockets
        self._dials: dict[NodeId, trio.CancelScope] = {}  # a node is here while it has a dial task
        self._idle = trio.lowlevel.ParkingLot()
        self._tunnel_numbers = count(1)
        self._tunnelling: set[NodeId] = set()
        self._unreached_ticks: dict[NodeId, int] = {}
        self._relayed: dict[NodeId, tuple[float, float]] = {}
        """When the link to a node was last moved to a relay, and for how long at least."""

    def start(self, node: NodeId, nursery: trio.Nursery) -> None:
        """Keep dialling `node` while it is a member, if that is this node's job."""
        if node < self._me and node not in self._dials:
            self._dials[node] = trio.CancelScope()
            nursery.start_soon(self._dial_forever, node)

    def restart(self, node: NodeId) -> None:
        """End the dialling or waiting under way; what comes next sees the node as it is then."""
        self._notices.forget(f"dial {node}")
        if (scope := self._dials.get(node)) is not None:
            scope.cancel()

    def link_down(self) -> None:
        """Start dialling the node whose link has gone down."""
        self._idle.unpark_all()

    def tick(self, nursery: trio.Nursery) -> None:
        """Start dialling the nodes whose links have stalled or are relayed."""
        for node in sorted(self._dials):
            self._tunnel_if_needed(node, nursery)
        if any(map(self._needs_direct, self._dials)):
            self._idle.unpark_all()

    async def ask_silent(self) -> None:
        """Dial those who should dial this node and do not, to hear whether they have removed it."""
        while True:
            await trio.sleep(ASK_SILENT_S)
            for node in sorted(self._members.keys() - self._links.keys()):
                # Members refuse this, too: see `Peers._check_newer`.
                if node > self._me and node in self._members:
                    await self._dial(node)

    async def _dial_forever(self, node: NodeId) -> None:
        config, failures = self._config, 0
        try:
            while node in self._members:
                with trio.CancelScope() as self._dials[node]:
                    if self._needs_direct(node):
                        await self._dial(node)
                since = trio.current_time()
                while not self._needs_direct(node):
                    await self._idle.park()
                if trio.current_time() - since > config.retry_max_s:
                    failures = 0
                delay = min(config.retry_max_s, config.retry_min_s * 2 ** min(failures, 16))
                failures += 1
                with trio.CancelScope() as self._dials[node]:
                    await trio.sleep(self._rng.uniform(max(config.retry_min_s, delay / 2), delay))
        finally:
            self._dials.pop(node, None)

    def _needs_direct(self, node: NodeId) -> bool:
        link = self._links.get(node)
        if link is None:
            return True
        if link.is_stalled:
            # A relay first: a path that lets a handshake through may still drop large packets.
            return link.session > 0 and not self._relays.to(node)
        return link.via is not None and trio.current_time() >= sum(self._relayed[node])

    async def _dial(self, node: NodeId) -> None:
        address = self._members[node]
        try:
            socket = await connect(address, self._sockets, timeout_s=self._config.connect_timeout_s)
        except OSError as error:
            reason = describe(error)
            if self._notices.is_news(f"dial {node}", reason):
                log.info(
                    "cannot reach another node; trying again",
                    extra={"peer": node, "address": str(address), "reason": reason},
                )
            return
        await self._shake_hands(node, socket, str(address))

    def _tunnel_if_needed(self, node: NodeId, nursery: trio.Nursery) -> None:
        link = self._links.get(node)
        relays = self._relays.to(node) if link is None or link.is_stalled else []
        ticks = self._unreached_ticks.pop(node, 0) + 1
        if not relays or node in self._tunnelling:
            return
        self._unreached_ticks[node] = ticks
        if link is not None or ticks >= RELAY_AFTER_TICKS:
            self._tunnelling.add(node)
            self._hold_relayed(node)
            tunnel = self._relays.open(self._rng.choice(relays), node, next(self._tunnel_numbers))
            nursery.start_soon(self._dial_tunnel, tunnel)

    def _hold_relayed(self, node: NodeId) -> None:
        now_s, (least_s, most_s) = trio.current_time(), RELAYED_S
        since_s, for_s = self._relayed.get(node, (-math.inf, 0.0))
        is_relapse = now_s < since_s + for_s + most_s
        self._relayed[node] = now_s, min(2 * for_s, most_s) if is_relapse else least_s

    async def _dial_tunnel(self, tunnel: Tunnel) -> None:
        try:
            # Give up early: the link is about to go down, and there may be another relay.
            with trio.move_on_after(self._config.connect_timeout_s):
                await self._shake_hands(tunnel.node, tunnel, tunnel.route)
        finally:
            self._tunnelling.discard(tunnel.node)
