"""All links of one node: which there should be, which there are, and who hears of it.

Of two nodes the one with the higher id dials, so that there is one connection a pair. The other
dials only to hear why nobody does: it may have been removed.
After a half-open failure the acceptor may still hold the old one when the new one comes; the new
one replaces it. Listeners hear of a node's down before its next up, and after a down nothing of the
old connection is handed on. Listeners and handlers run on the loop and must only tell or queue;
what they raise is a bug and ends `run`.
"""

from __future__ import annotations

import logging
import secrets
from typing import TYPE_CHECKING

import trio

from .admitting import Admitter
from .config import TransportConfig
from .errors import Refused, TransportError
from .handshake import HELLO, WELCOME, Hello, Party
from .join_frames import JOIN
from .link import Link, tick_s
from .listener import accept_forever, is_loopback, listen
from .opening import check_format, read_opening, say_refused
from .wire import WIRE_ERRORS, connect, describe, plain, secure

if TYPE_CHECKING:
    import random
    import ssl
    from collections.abc import Awaitable, Callable, Mapping
    from datetime import datetime

    from .admitting import JoinHandler
    from .identity import Address, Identity, NodeId
    from .security import ClusterCredentials
    from .sockets import Sockets
    from .wire import Wire


__all__ = ["Notices"]

TOLD_MAX = 256
"""Strangers make entries too; above this the oldest is forgotten and may be logged once more."""


class Notices:
    """What was told about each subject since it was last well."""

    def __init__(self) -> None:
        self._told: dict[tuple[str, str], None] = {}  # oldest first

    def is_news(self, subject: str, text: str) -> bool:
        """Note that `text` is told of `subject`; return False if it was told before."""
        if (subject, text) in self._told:
            return False
        self._told[subject, text] = None
        if len(self._told) > TOLD_MAX:
            del self._told[next(iter(self._told))]
        return True

    def forget(self, subject: str) -> None:
        """Let everything about `subject` be news again."""
        self._told = {told: None for told in self._told if told[0] != subject}


__all__ = ["Peers"]

log = logging.getLogger("leveret.transport")


ASK_SILENT_S = 10.0
"""How often those are asked who should have dialled this node."""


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
        self._me = identity
        self._config = config or TransportConfig()
        self._party = Party(identity, credentials, make_nonce, self._config.hello_max_bytes)
        tls = credentials.tls
        self._server_tls = tls.context(server_side=True) if tls else None
        self._client_tls = tls.context(server_side=False) if tls else None
        self._admitter = Admitter(self._party, self._config, hosts=self._hosts)
        self._listen = listen
        self._members = {node: at for node, at in members.items() if node != identity.node}
        self._rng = rng
        self._sockets = sockets

        self._handlers: dict[str, Callable[[NodeId, object], None]] = {}
        self._up_listeners: list[Callable[[NodeId], None]] = []
        self._down_listeners: list[Callable[[NodeId], None]] = []
        self._links: dict[NodeId, Link] = {}
        self._incarnations: dict[NodeId, int] = {}  # the newest known of each member
        self._dials: dict[NodeId, trio.CancelScope] = {}  # a node is here while it has a dial task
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

    async def has_ended(self, node: NodeId) -> bool:
        """Tell whether the machine of `node` says that no process listens on its address."""
        if (address := self._members.get(node)) is None:
            return False
        try:
            with trio.fail_after(self._config.connect_timeout_s):
                socket = await connect(address, self._sockets)
        except ConnectionRefusedError:
            return True
        except (OSError, trio.TooSlowError):
            return False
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
            self._redial(node)
        self._members[node] = address
        self._removed.discard(node)
        if incarnation > self._incarnations.get(node, 0):
            self._incarnations[node] = incarnation
            link = self._links.get(node)
            if link is not None and link.hello.identity.incarnation < incarnation:
                link.fail("the other node has restarted with a new data folder")
        if self._nursery is not None and node < self._me.node and node not in self._dials:
            self._dials[node] = trio.CancelScope()
            self._nursery.start_soon(self._dial_forever, node)

    def remove_peer(self, node: NodeId) -> None:
        """Let `node` be no member any more; its link goes down and no new one is accepted.

        All that was known of it is forgotten, so that it may be added again like a new one.
        """
        self._members.pop(node, None)
        self._removed.add(node)
        self._incarnations.pop(node, None)
        if (link := self._links.get(node)) is not None:
            link.fail("the other node is no longer a member of the cluster")
        self._redial(node)

    def _redial(self, node: NodeId) -> None:
        """End the dialling or waiting under way; what comes next sees the node as it is then."""
        self._notices.forget(f"dial {node}")
        if (scope := self._dials.get(node)) is not None:
            scope.cancel()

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
                nursery.start_soon(self._tick_forever)
                nursery.start_soon(self._ask_silent)
                for node, address in list(self._members.items()):
                    self.add_peer(node, address)
                task_status.started(bound)
                await accept_forever(listener, self._take)
        finally:
            listener.close()
            self._nursery = None
            self._links.clear()
            self._dials.clear()
            self.up = frozenset()

    async def _tick_forever(self) -> None:
        while True:
            await trio.sleep(tick_s(self._config))
            for link in list(self._links.values()):
                link.tick()

    # The dialler's side

    async def _dial_forever(self, node: NodeId) -> None:
        config, failures = self._config, 0
        try:
            while node in self._members:
                link = None
                with trio.CancelScope() as self._dials[node]:
                    link = await self._dial(node)
                if link is not None and node in self._members:
                    since = trio.current_time()
                    self._register(link)
                    await self._keep(link)
                    if trio.current_time() - since > config.retry_max_s:
                        failures = 0
                elif link is not None:
                    link.close()
                delay = min(config.retry_max_s, config.retry_min_s * 2 ** min(failures, 16))
                failures += 1
                with trio.CancelScope() as self._dials[node]:
                    await trio.sleep(self._rng.uniform(max(config.retry_min_s, delay / 2), delay))
        finally:
            self._dials.pop(node, None)

    async def _ask_silent(self) -> None:
        """Dial those who should dial this node and do not, to hear whether they have removed it."""
        while True:
            await trio.sleep(ASK_SILENT_S)
            for node in sorted(self._members.keys() - self._links.keys()):
                # Members refuse this, too: see `_check_newer`.
                if node > self._me.node and (link := await self._dial(node)) is not None:
                    link.close()

    async def _dial(self, node: NodeId) -> Link | None:
        address, notice = self._members[node], f"dial {node}"
        try:
            with trio.fail_after(self._config.connect_timeout_s):
                socket = await connect(address, self._sockets)
        except (OSError, trio.TooSlowError) as error:
            reason = describe(error) if isinstance(error, OSError) else "no answer in time"
            if self._notices.is_news(notice, reason):
                log.info(
                    "cannot reach another node; trying again",
                    extra={"peer": node, "address": str(address), "reason": reason},
                )
            return None
        self._dial_count += 1
        number = self._dial_count

        async def speak(wire: Wire) -> Link:
            hello = await self._party.dial(wire, expected=node, number=number, check=self._check)
            await self._get_ready()
            self._check(hello)  # what is known may have changed during the proofs
            return Link(wire, hello, self._handlers, self._config)

        until = self._hello_scope()
        return await self._meet(
            socket, self._client_tls, speak, until, notice=notice, about=str(address)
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
        async def speak(wire: Wire) -> Link | None:
            first = await read_opening(wire, (HELLO, JOIN), max_bytes=self._config.hello_max_bytes)
            if first.channel == JOIN:
                await self._admitter.admit(wire, first, until_proof=until)
                return None
            hello, welcome = await self._party.accept(wire, first)
            await self._get_ready()
            self._check(hello)
            self._check_newer(hello)
            link = Link(wire, hello, self._handlers, self._config)
            link.queue(WELCOME, welcome)  # before anything that a listener may send
            self._register(link)
            return link

        try:
            host = str(socket.getpeername()[0])
            link = await self._meet(
                socket, self._server_tls, speak, until, notice=f"accept {host}", about=host
            )
        except OSError:  # it was gone before it was looked at
            socket.close()
            return
        finally:
            self._strangers.pop(until, None)
            if not self._strangers:
                self._notices.forget("strangers")
        if link is not None:
            await self._keep(link)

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
        if they.boot == known.boot and hello.dial <= old.hello.dial:
            raise Refused("dropped a duplicate connection between two nodes")

    # Both sides

    async def _meet(
        self,
        socket: trio.socket.SocketType,
        tls: ssl.SSLContext | None,
        speak: Callable[[Wire], Awaitable[Link | None]],
        until: trio.CancelScope,
        *,
        notice: str,
        about: str,
    ) -> Link | None:
        """Speak until there is a link; None, with the socket closed, if there is to be none.

        Then the reason is logged. `speak` may put off the deadline of `until`.
        """
        link: Link | None = None
        wire: Wire | None = None
        try:
            with until:
                try:
                    if until in self._strangers:
                        await socket.recv(1, trio.socket.MSG_PEEK)
                        self._strangers[until] = True
                    wire = await self._wrap(socket, tls)
                    link = await speak(wire)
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
                self._warn(notice, about, "the other side did not identify itself in time")
        except TransportError as error:
            self._warn(notice, about, str(error))
        except WIRE_ERRORS as error:
            self._warn(notice, about, describe(error))
        finally:
            if link is None:
                socket.close()
        return link

    async def _wrap(self, socket: trio.socket.SocketType, tls: ssl.SSLContext | None) -> Wire:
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

    def _register(self, link: Link) -> None:
        node, they = link.node, link.hello.identity
        if (old := self._links.get(node)) is not None:
            old.fail("a newer connection to the same node replaces this one")
            self._report_down(old)
        self._links[node] = link
        self._incarnations[node] = they.incarnation  # `_check` has seen that it is not older
        self.up |= {node}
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
        for listener in self._up_listeners:
            listener(node)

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
        self.up -= {node}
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
