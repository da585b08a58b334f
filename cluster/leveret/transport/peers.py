"""All links of one node: which there should be, which there are, and who hears of it.

After a half-open failure the acceptor may still hold the old one when the new one comes; the new
one replaces it. Listeners hear of a node's down before its next up, and after a down nothing of the
old connection is handed on. Listeners and handlers run on the loop and must only tell or queue;
what they raise is a bug and ends `run`.

A link can move to another connection, for example to a tunnel through a third node (see `dialler`).
Listeners don't notice these moves.
"""

from __future__ import annotations

import logging
import secrets
from functools import partial
from typing import TYPE_CHECKING

import trio

from .admitting import Admitter
from .config import TransportConfig
from .dialler import Dialler
from .errors import Refused, TransportError
from .handshake import HELLO, WELCOME, Hello, Party
from .join_frames import JOIN
from .link import RESUME_FORMAT, Link, tick_s
from .listener import accept_forever, is_loopback, listen
from .notices import Notices
from .opening import check_format, frame, read_opening, say_refused
from .relay import RELAY, Relays, Tunnel
from .wire import WIRE_ERRORS, connect, describe, plain, secure

if TYPE_CHECKING:
    import random
    import ssl
    from collections.abc import Awaitable, Callable, Mapping
    from datetime import datetime

    from .admitting import JoinHandler
    from .dialler import Connection
    from .identity import Address, Identity, NodeId
    from .opening import Opening
    from .security import ClusterCredentials
    from .sockets import Sockets
    from .wire import Wire

__all__ = ["Peers"]

log = logging.getLogger("leveret.transport")


OVERDUE_TICKS = 3
"""For how many ticks a node must be unresponsive to be overdue. A relay takes over sooner."""


class Peers:
    """The links of one node to the other members of its cluster."""

    def __init__(
        self,
        identity: Identity,
        credentials: ClusterCredentials,
        *,
        listen: Address,
        members: Mapping[NodeId, Address],
        rng: random.Random,
        config: TransportConfig | None = None,
        make_nonce: Callable[[int], bytes] = secrets.token_bytes,
        sockets: Sockets = trio.socket,
    ) -> None:
        """Take what a node is and whom it should know; nothing is opened before `run`.

        `members` may contain this node itself. `make_nonce(n)` returns n bytes that nobody can
        foretell; only a simulation gives another one. `sockets` is where they come from.

        Raises:
            TransportError: the certificate files cannot be used, or the cluster ids differ.
        """
        if identity.cluster != credentials.cluster:
            raise TransportError(
                f"the credentials in the data folder are for the cluster {credentials.cluster!r}, "
                f"but this node belongs to the cluster {identity.cluster!r}"
            )
        self.up: frozenset[NodeId] = frozenset()
        """The nodes reported up and not yet down."""
        self.overdue: frozenset[NodeId] = frozenset()
        """The nodes that have been silent for about 2 s, while a majority responds. Their links may
        still be up. Nodes that don't know `RESUME_FORMAT` are never overdue."""
        self._unresponsive_ticks: dict[NodeId, int] = {}
        self._overdue_listeners: list[Callable[[NodeId], None]] = []
        self._me = identity
        self._config = config or TransportConfig()
        self._party = Party(identity, credentials, make_nonce, self._config.hello_max_bytes)
        tls = credentials.tls
        self._server_tls = tls.context(server_side=True) if tls else None
        self._client_tls = tls.context(server_side=False) if tls else None
        self._admitter = Admitter(self._party, self._config, hosts=self._hosts)
        self._listen = listen
        self._members = {node: at for node, at in members.items() if node != identity.node}
        self._sockets = sockets

        self._handlers: dict[str, Callable[[NodeId, object], None]] = {}
        self._up_listeners: list[Callable[[NodeId], None]] = []
        self._down_listeners: list[Callable[[NodeId], None]] = []
        self._links: dict[NodeId, Link] = {}
        self._relays = Relays(self._links, self._take_tunnel)
        self._handlers[RELAY] = self._relays.receive
        self._incarnations: dict[NodeId, int] = {}  # the newest known of each member
        self._dial_count = 0
        self._strangers: dict[trio.CancelScope, bool] = {}
        """Those who connected and have not said who they are, each by the time that it has for
        that; whether it has said anything."""
        self._takes_unknown: Callable[[], bool] = lambda: False
        self._removed: set[NodeId] = set()
        self._was_removed: Callable[[], None] = lambda: None
        self._get_ready: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._agreed_format: Callable[[], int] = lambda: 1
        self._notices = Notices()
        self._dialler = Dialler(
            identity.node,
            members=self._members,
            links=self._links,
            relays=self._relays,
            shake_hands=self._shake_hands,
            notices=self._notices,
            config=self._config,
            rng=rng,
            sockets=sockets,
        )
        self._nursery: trio.Nursery | None = None

    def on_message(self, channel: str, handler: Callable[[NodeId, object], None]) -> None:
        """Let `handler(node, payload)` take each message on `channel`; one handler a channel."""
        assert not channel.startswith("#"), "such channels are the link's own"
        assert channel not in self._handlers, f"{channel!r} has a handler"
        self._handlers[channel] = handler

    def on_up(self, handler: Callable[[NodeId], None]) -> None:
        """Call `handler(node)` whenever a link is there; it may send at once."""
        self._up_listeners.append(handler)

    def on_down(self, handler: Callable[[NodeId], None]) -> None:
        """Call `handler(node)` whenever a link is gone (not when this node itself stops)."""
        self._down_listeners.append(handler)

    def on_overdue(self, handler: Callable[[NodeId], None]) -> None:
        """Call `handler(node)` whenever a node has been added to `overdue`."""
        self._overdue_listeners.append(handler)

    def on_join(self, handler: JoinHandler, *, now: Callable[[], datetime]) -> None:
        """Let `await handler(request)` decide whether a newcomer becomes a member.

        It is asked when the newcomer has proved to hold the token and was reached at its address,
        for several at once, and cancelled after `join_timeout_s`. It raises Refused with a reason
        for people, and no other error. `now` (with a time zone) dates the certificate.
        """
        self._admitter.handle_with(handler, now)

    def take_unknown(self, while_: Callable[[], bool]) -> None:
        """Accept nodes that are no members as far as is known here, as long as `while_()`.

        They have proved to hold the cluster's token. For a node that lost its disk, or was away:
        those whom its configuration names may have been replaced since.
        """
        self._takes_unknown = while_

    def require_format(self, agreed: Callable[[], int]) -> None:
        """Refuse nodes whose program does not know the format `agreed()`, and say why."""
        self._agreed_format = agreed

    def before_link(self, get_ready: Callable[[], Awaitable[None]]) -> None:
        """Await `get_ready()` before each link comes up."""
        self._get_ready = get_ready

    def on_removed(self, handler: Callable[[], None]) -> None:
        """Call `handler()` when another node says that this one was removed from the cluster."""
        self._was_removed = handler

    def send(self, node: NodeId, channel: str, payload: object, *, is_urgent: bool = True) -> bool:
        """Queue a message, encoded now; it goes out with all others queued by the next turn.

        is_urgent: False if it may wait for another one to this node, or for the next ping: then it
            costs neither side a turn.

        Returns False if there is no link or its queue is full (it is then dropped and made
        anew). True promises only order within the channel: a large payload goes in parts, and
        other channels' pass it; what a link loses when it breaks is lost.

        Raises:
            EnvelopeError: the payload is not made of MessagePack's types or is too large.
        """
        link = self._links.get(node)
        return link is not None and link.queue(channel, payload, is_urgent=is_urgent)

    @property
    def linked(self) -> frozenset[NodeId]:
        """The nodes that are up, and those that only repair their data folders."""
        return frozenset(self._links)

    def congested(self, node: NodeId) -> bool:
        """Tell whether so much is queued for `node` that producers should hold back."""
        link = self._links.get(node)
        return link is not None and link.queued_bytes > self._config.queue_congested_bytes

    def incarnation(self, node: NodeId) -> int:
        """Return the incarnation of `node` at the other end of the link that is up; 0 if none is.

        It is that of the link whose `on_up` was called last, from before that call on.
        """
        link = self._links.get(node)
        return 0 if link is None else link.hello.identity.incarnation

    def identity(self, node: NodeId) -> Identity | None:
        """Return who is at the other end of the link to `node`; None if it is down."""
        link = self._links.get(node)
        return None if link is None else link.hello.identity

    @property
    def relayed(self) -> dict[NodeId, NodeId]:
        """The nodes that are reached through a third node, each with that node."""
        return {node: link.via for node, link in self._links.items() if link.via is not None}

    def _is_responsive(self, node: NodeId) -> bool:
        """Return whether `node` has a link that hasn't stalled."""
        link = self._links.get(node)
        return link is not None and not link.is_stalled

    async def has_ended(self, node: NodeId) -> bool:
        """Tell whether the machine of `node` says that no process listens on its address."""
        # A firewall refuses connections, too.
        if (address := self._members.get(node)) is None or self._relays.to(node):
            return False
        try:
            socket = await connect(address, self._sockets, timeout_s=self._config.connect_timeout_s)
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
        socket.close()
        return False

    def add_peer(self, node: NodeId, address: Address, *, incarnation: int = 0) -> None:
        """Let `node` be a member from now on, or give a member another address.

        A link that is up stays until it breaks; the new address is dialled then. Links of an
        older incarnation than the given are refused from now on, and one that is up is broken.
        """
        if node == self._me.node:
            return
        if self._members.get(node, address) != address:
            self._dialler.restart(node)
        self._members[node] = address
        self._removed.discard(node)
        if incarnation > self._incarnations.get(node, 0):
            self._incarnations[node] = incarnation
            link = self._links.get(node)
            if link is not None and link.hello.identity.incarnation < incarnation:
                link.fail("the other node has restarted with a new data folder")
        if self._nursery is not None:
            self._dialler.start(node, self._nursery)

    def remove_peer(self, node: NodeId) -> None:
        """Let `node` be no member any more; its link goes down and no new one is accepted.

        All that was known of it is forgotten, so that it may be added again like a new one.
        """
        self._members.pop(node, None)
        self._removed.add(node)
        self._incarnations.pop(node, None)
        self._unresponsive_ticks.pop(node, None)
        if (link := self._links.get(node)) is not None:
            link.fail("the other node is no longer a member of the cluster")
        self._dialler.restart(node)

    def _hosts(self) -> list[str]:
        return [self._listen.host, *(address.host for address in self._members.values())]

    async def run(
        self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen, dial and keep links until cancelled. Starts with the address listened on.

        Raises:
            TransportError: this node may not or cannot listen on its address.
        """
        listener, bound = await listen(
            self._listen, has_tls=self._server_tls is not None, sockets=self._sockets
        )
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._tick_forever, nursery)
                nursery.start_soon(self._dialler.ask_silent)
                for node, address in list(self._members.items()):
                    self.add_peer(node, address)
                task_status.started(bound)
                await accept_forever(listener, self._take)
        finally:
            listener.close()
            self._nursery = None
            self._links.clear()
            self.up = frozenset()

    async def _tick_forever(self, nursery: trio.Nursery) -> None:
        while True:
            await trio.sleep(tick_s(self._config))
            for link in list(self._links.values()):
                link.tick()
            self._relays.announce()
            self._dialler.tick(nursery)
            self._find_overdue()

    def _find_overdue(self) -> None:
        ticks = self._unresponsive_ticks
        for node in ticks:
            ticks[node] = 0 if node in self.up and self._is_responsive(node) else ticks[node] + 1
        overdue = frozenset(node for node in ticks if ticks[node] >= OVERDUE_TICKS)
        if overdue and 2 * (1 + sum(map(self._is_responsive, self._members))) <= 1 + len(
            self._members
        ):
            overdue = frozenset()
        before, self.overdue = self.overdue, overdue
        for node in sorted(overdue - before):
            for listener in self._overdue_listeners:
                listener(node)

    # The dialler's side

    async def _shake_hands(self, node: NodeId, connection: Connection, about: str) -> None:
        """Make a link to `node` on a new connection, or move its link there."""
        self._dial_count += 1
        number, old = self._dial_count, self._links.get(node)

        def check(hello: Hello) -> None:
            self._check(hello)
            if isinstance(connection, Tunnel) and self._is_responsive(node):
                raise ConnectionAbortedError("the link works again")

        async def speak(wire: Wire) -> bool:
            resume = 0 if old is None else old.session
            hello = await self._party.dial(
                wire, expected=node, number=number, check=check, resume=resume
            )
            await self._get_ready()
            self._check(hello)  # what is known may have changed during the proofs
            link = self._links.get(node)
            if link is not None and link.dial > number:
                return False  # the acceptor keeps the newer connection, too
            if not hello.resume:
                self._register(wire, hello, dial=number)
            elif link is not None and link is old and link.failure is None:
                self._resume(link, wire, dial=number)
            else:
                return False
            return True

        until = self._hello_scope()
        await self._meet(
            connection, self._client_tls, speak, until, notice=f"dial {node}", about=about
        )

    def _hello_scope(self) -> trio.CancelScope:
        return trio.CancelScope(deadline=trio.current_time() + self._config.handshake_timeout_s)

    # The acceptor's side

    def _take(self, socket: trio.socket.SocketType) -> None:
        assert self._nursery is not None, "it takes connections while it runs"
        if len(self._strangers) >= self._config.handshakes_max:
            self._drop_stranger()
        until = self._hello_scope()
        self._strangers[until] = False
        self._nursery.start_soon(self._accept, socket, until)

    def _drop_stranger(self) -> None:
        """Close the oldest connection that has said nothing, or else the oldest without a hello.

        A member speaks at once, so it finds a place however many others connect.
        """
        if self._notices.is_news("strangers", "too many"):
            count = len(self._strangers)
            log.warning(
                "too many connections are waiting to log in on the cluster port. To make room, "
                "this node closes the oldest one",
                extra={"count": count},
            )
        until = min(self._strangers, key=lambda one: (self._strangers[one], one.deadline))
        del self._strangers[until]
        until.cancel()

    async def _accept(self, socket: trio.socket.SocketType, until: trio.CancelScope) -> None:
        async def speak(wire: Wire) -> bool:
            first = await read_opening(wire, (HELLO, JOIN), max_bytes=self._config.hello_max_bytes)
            if first.channel == JOIN:
                await self._admitter.admit(wire, first, until_proof=until)
                return False
            await self._welcome(wire, first)
            return True

        try:
            host = str(socket.getpeername()[0])
            await self._meet(
                socket, self._server_tls, speak, until, notice=f"accept {host}", about=host
            )
        except OSError:  # it was gone before it was looked at
            socket.close()
        finally:
            self._strangers.pop(until, None)
            if not self._strangers:
                self._notices.forget("strangers")

    def _take_tunnel(self, tunnel: Tunnel) -> None:
        async def speak(wire: Wire) -> bool:
            first = await read_opening(wire, (HELLO,), max_bytes=self._config.hello_max_bytes)
            await self._welcome(wire, first)
            return True

        assert self._nursery is not None, "it has links while it runs"
        until = self._hello_scope()
        meet = partial(self._meet, notice=f"dial {tunnel.node}", about=tunnel.route)
        self._nursery.start_soon(meet, tunnel, None, speak, until)

    async def _welcome(self, wire: Wire, first: Opening) -> None:
        """Answer a hello, and make a link on its connection or move one there."""
        resumed: Link | None = None

        def can_resume(hello: Hello) -> bool:
            nonlocal resumed
            link = self._links.get(hello.identity.node)
            if link and link.hello.identity == hello.identity and 0 < link.session == hello.resume:
                resumed = link
            return resumed is not None

        hello, proof = await self._party.accept(wire, first, can_resume)
        await self._get_ready()
        self._check(hello)
        self._check_newer(hello)
        welcome = frame(WELCOME, proof)
        if resumed is None:
            self._register(wire, hello, dial=hello.dial, welcome=welcome)
        elif resumed.failure is None:
            self._resume(resumed, wire, dial=hello.dial, welcome=welcome)
        else:
            raise ConnectionAbortedError("the link broke while it moved to a new connection")

    def _check_newer(self, hello: Hello) -> None:
        """Raise Refused unless `hello` may replace the link that its node has, if any."""
        they, old = hello.identity, self._links.get(hello.identity.node)
        if they.node < self._me.node:
            raise Refused(
                f"refused a connection from node {they.node}, because it was opened from the "
                "wrong side"
            )
        if old is None or old.failure is not None:
            return
        known = old.hello.identity
        if they.incarnation > known.incarnation:
            return
        if they.boot < known.boot or (they.boot == known.boot and they.instance != known.instance):
            raise Refused(
                f"another process is already connected as node {they.node}; give each node its "
                "own node.id and data folder"
            )
        if they.boot == known.boot and hello.dial <= old.dial:
            raise Refused("dropped a duplicate connection between two nodes")

    # Both sides

    async def _meet(
        self,
        connection: Connection,
        tls: ssl.SSLContext | None,
        speak: Callable[[Wire], Awaitable[bool]],
        until: trio.CancelScope,
        *,
        notice: str,
        about: str,
    ) -> None:
        """Run a handshake. Unless `speak` returns True, close the connection and log why.

        `speak` may put off the deadline of `until`.
        """
        is_linked, failure = False, None
        wire: Wire | None = None
        try:
            with until:
                try:
                    wire = await self._wrap(connection, tls, until)
                    is_linked = await speak(wire)
                except Refused as refused:
                    if refused.by_peer:
                        self._warn(
                            notice, about, f"the other node refused the connection: {refused}"
                        )
                        if str(refused) == _removal(self._me.node):
                            self._was_removed()
                    else:
                        self._warn(notice, about, f"this node refused the connection: {refused}")
                        assert wire is not None
                        await say_refused(wire, str(refused))
            if until.cancelled_caught and trio.current_time() >= until.deadline:
                failure = "the other side did not identify itself in time"
        except TransportError as error:
            failure = str(error)
        except WIRE_ERRORS as error:
            failure = describe(error)
        finally:
            if not is_linked:
                connection.close()
        # A tunnel is also tried to a node that has merely paused, and is dropped if that wakes up.
        if failure is not None and not isinstance(connection, Tunnel):
            self._warn(notice, about, failure)

    async def _wrap(
        self, socket: Connection, tls: ssl.SSLContext | None, until: trio.CancelScope
    ) -> Wire:
        if isinstance(socket, Tunnel):
            return socket
        if until in self._strangers:
            await socket.recv(1, trio.socket.MSG_PEEK)
            self._strangers[until] = True
        if tls is not None:
            return await secure(socket, tls, server_side=tls is self._server_tls)
        wire = plain(socket)
        if not is_loopback(wire.remote.host):
            raise TransportError(
                f"this node cannot talk to {wire.remote.host}, because connections between "
                "machines need TLS. To use TLS, give this node its certificate files: ca.pem, "
                "node.pem and node.key"
            )
        return wire

    def _check(self, hello: Hello) -> None:
        """Raise Refused if the node is no member, was replaced, or has the name of another one."""
        they = hello.identity
        if they.node in self._removed:
            raise Refused(_removal(they.node))
        if they.node not in self._members and not self._takes_unknown():
            raise Refused(
                f"node {they.node} is not a member of this cluster. If it is a new node, start it "
                "with --join"
            )
        if they.incarnation < self._incarnations.get(they.node, 0):
            raise Refused(
                f"the data folder of node {they.node} is out of date; perhaps it was copied from "
                "a back-up. Replace it with that node's latest data folder, or with an empty one"
            )
        check_format(they.software, they.newest_format, self._agreed_format())
        for node, link in self._links.items():
            if node != they.node and link.hello.identity.name == they.name:
                raise Refused(
                    f"two nodes (ids {they.node} and {node}) are both called {they.name!r}; give "
                    "each node its own node.name"
                )

    def _register(self, wire: Wire, hello: Hello, *, dial: int, welcome: bytes = b"") -> None:
        assert self._nursery is not None, "it makes links while it runs"
        node, they = hello.identity.node, hello.identity
        can_resume = min(they.newest_format, self._me.newest_format) >= RESUME_FORMAT
        link = Link(
            wire,
            hello,
            self._handlers,
            self._config,
            dial=dial,
            can_resume=can_resume,
            welcome=welcome,
        )
        self._nursery.start_soon(self._keep, link)
        if (old := self._links.get(node)) is not None:
            old.fail("a newer connection to the same node replaces this one")
            self._report_down(old)
        self._links[node] = link
        self._incarnations[node] = they.incarnation  # `_check` has seen that it is not older
        if they.is_recovering:
            return
        self.up |= {node}
        self.overdue -= {node}
        self._unresponsive_ticks.pop(node, None)
        if can_resume:
            self._unresponsive_ticks[node] = 0
        self._notices.forget(f"dial {node}")
        self._notices.forget(f"accept {link.remote.host}")
        log.info(
            "connected to another node",
            extra={
                "peer": node,
                "peer_name": they.name,
                "incarnation": they.incarnation,
                "boot": they.boot,
                "with": they.software,
            },
        )
        self._note_route(link, None)
        for listener in self._up_listeners:
            listener(node)

    def _resume(self, link: Link, wire: Wire, *, dial: int, welcome: bytes = b"") -> None:
        via = link.via
        link.resume(wire, dial=dial, welcome=welcome)
        self._note_route(link, via)

    def _note_route(self, link: Link, old_via: NodeId | None) -> None:
        self._relays.announce()
        if link.via is not None:
            log.warning(
                "the direct connection to another node doesn't work, so a third node relays it. "
                "Check the network between the two nodes",
                extra={"peer": link.node, "via": link.via},
            )
        elif old_via is not None:
            self._notices.forget(f"dial {link.node}")
            log.info("the direct connection to another node works again", extra={"peer": link.node})

    async def _keep(self, link: Link) -> None:
        try:
            await link.run()
            self._report_down(link)
            await link.say_last_words()
        finally:
            link.close()

    def _report_down(self, link: Link) -> None:
        """Report, unless this was done when a newer link replaced this one."""
        node = link.node
        if self._links.get(node) is not link:
            return
        del self._links[node]
        was_up, self.up = node in self.up, self.up - {node}
        self._relays.link_down(node)
        self._dialler.link_down()
        if not was_up:
            return
        log.warning(
            "lost the connection to another node; trying to connect again",
            extra={"peer": node, "reason": link.failure},
        )
        for listener in self._down_listeners:
            listener(node)

    def _warn(self, notice: str, about: str, reason: str) -> None:
        if self._notices.is_news(notice, reason):
            log.warning(
                "could not connect to another node", extra={"address": about, "reason": reason}
            )


def _removal(node: NodeId) -> str:
    """Return the reason of a refusal that is for ever; the node knows it by these words."""
    return f"node {node} was removed from the cluster"
