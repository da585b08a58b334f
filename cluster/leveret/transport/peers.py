"""Manages all links of a node, and notifies listeners when they go up or down.

A new connection replaces a node's old link, unless another process answers on it. Listeners see the
down before the next up, and get no message from the old link after the down. Listeners and handlers
must not block or raise; an exception ends `run`. A malformed payload only breaks its link.

A link can move to another connection, such as a tunnel through a third node, without the listeners
noticing.
"""

from __future__ import annotations

import logging
import secrets
import ssl
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

import trio

from leveret.actors import current_turn

from .config import TransportConfig
from .dialler import Dialler
from .disputes import STATE_CHANNEL, Disputes, outdated_reason, removal_reason
from .errors import HandshakeRefused, TransportError
from .formats import Format
from .handshake import HELLO_CHANNEL, PROBE_ENDED, WELCOME_CHANNEL, Handshaker, Hello
from .handshake_frames import (
    check_format_supported,
    encode_frame,
    read_frame,
    send_last_frame,
    send_refusal,
)
from .join_frames import JOIN_CHANNEL
from .join_server import JoinServer
from .leases import Leases
from .link import PAUSE_CHANNEL, Link, tick_interval_s
from .link_health import LinkHealth
from .listener import accept_forever, is_loopback, listen
from .log_filter import RepeatedLogFilter
from .relay import RELAY_CHANNEL, Tunnel, TunnelManager
from .security import certified_in_trial
from .timing import LEASE_S, SLOW_LEASE_MAX_S, TICKS_UNTIL_OVERDUE
from .wire import WIRE_ERRORS, connect, describe_error, plain_wire, tls_wire
from .witness import Testimony, Witness

if TYPE_CHECKING:
    import random
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
    from datetime import datetime

    from .dialler import Connection
    from .handshake_frames import HandshakeFrame
    from .identity import Address, Identity, NodeId
    from .join_server import JoinHandler
    from .security import ClusterCredentials
    from .sockets import SocketFactory
    from .wire import Wire

__all__ = ["Peers"]

log = logging.getLogger("leveret.transport")


PAUSE_NOTICE_S = 0.01
"""The time that the links get to write the announcement of a pause."""


class Peers:
    """The links of one node to the other members of its cluster."""

    __slots__ = (
        "_accepts_unknown",
        "_agreed_format",
        "_before_link_hook",
        "_client_tls",
        "_dial_count",
        "_dialler",
        "_down_listeners",
        "_handlers",
        "_handshaker",
        "_has_probed",
        "_identity",
        "_incarnations",
        "_join_server",
        "_links",
        "_listen_address",
        "_log_filter",
        "_members",
        "_nursery",
        "_overdue_listeners",
        "_relays",
        "_removed_nodes",
        "_server_tls",
        "_sockets",
        "_tick_listeners",
        "_unauthenticated_connections",
        "_unresponsive_ticks",
        "_up_listeners",
        "_witness",
        "cluster_id",
        "config",
        "delivery_leases",
        "disputes",
        "link_health",
        "majority_seen_s",
        "overdue_nodes",
        "overrule",
        "routing_leases",
        "tls_files",
        "up_nodes",
        "voters",
    )

    def __init__(
        self,
        identity: Identity,
        credentials: ClusterCredentials,
        *,
        listen: Address,
        members: Mapping[NodeId, Address],
        rng: random.Random,
        seed: Address | None = None,
        config: TransportConfig | None = None,
        make_nonce: Callable[[int], bytes] = secrets.token_bytes,
        sockets: SocketFactory = trio.socket,
        witness: Witness | None = None,
    ) -> None:
        """Set up the links. Nothing is opened before `run`.

        `members` may include this node, which then announces that address. `seed` is the address of
        any member, in case they have moved. `make_nonce(n)` must return n unpredictable bytes.
        Simulations replace `make_nonce` and `sockets`.

        Raises `TransportError` if the certificate files are unusable or belong to another cluster.
        """
        if identity.cluster != credentials.cluster:
            raise TransportError(
                f"the credentials in the data folder are for the cluster {credentials.cluster!r}, "
                f"but this node belongs to the cluster {identity.cluster!r}"
            )
        self.up_nodes: frozenset[NodeId] = frozenset()
        """The nodes whose link is up."""
        self.overdue_nodes: frozenset[NodeId] = frozenset()
        """The nodes that have been silent for about 2 s, although a majority responds. Their links
        may still be up. Nodes too old to resume links are never included."""
        self._unresponsive_ticks: dict[NodeId, int] = {}
        self._overdue_listeners: list[Callable[[NodeId], None]] = []
        self._tick_listeners: list[Callable[[], None]] = []
        self._identity = identity
        self.config = config or TransportConfig()
        self.cluster_id = 0
        # The incarnation of each member that the cluster has admitted.
        self._incarnations: dict[NodeId, int] = {}
        self._handshaker = Handshaker(
            identity,
            credentials,
            make_nonce,
            self.config.hello_max_bytes,
            members.get(identity.node),
            lambda: self.cluster_id,
            self._incarnations.get,
            lambda: self.voters() == {identity.node: identity.incarnation},
        )
        self.tls_files = tls = credentials.tls
        self._server_tls = tls.create_ssl_context(server_side=True) if tls else None
        self._client_tls = tls.create_ssl_context(server_side=False) if tls else None
        self._join_server = JoinServer(self._handshaker, self.config, hosts=self._member_hosts)
        self._listen_address = listen
        self._members = {node: at for node, at in members.items() if node != identity.node}
        self._sockets = sockets

        self._handlers: dict[str, Callable[[NodeId, object], None]] = {}
        self._up_listeners: list[Callable[[NodeId], None]] = []
        self._down_listeners: list[Callable[[NodeId], None]] = []
        self._links: dict[NodeId, Link] = {}
        self._relays = TunnelManager(self._links, self._on_tunnel)
        self._handlers[RELAY_CHANNEL] = self._relays.receive
        self._witness, self._has_probed = witness, trio.Event()
        self.disputes = Disputes(
            self,
            identity,
            witness,
            links=self._links,
            relays=self._relays,
            members=self._members,
            incarnations=self._incarnations,
        )
        self.overrule = self.disputes.overrule
        self._handlers[STATE_CHANNEL] = self.disputes.on_state
        self._dial_count = 0
        self._unauthenticated_connections: dict[trio.CancelScope, bool] = {}
        """The deadline scope of each unauthenticated connection, and whether it has sent any
        data."""
        self._accepts_unknown: Callable[[], bool] = lambda: False
        self._removed_nodes: set[NodeId] = set()
        self._before_link_hook: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._agreed_format: Callable[[], int] = lambda: 1
        self._log_filter = RepeatedLogFilter()
        self._nursery: trio.Nursery | None = None
        self.majority_seen_s = float("inf")
        """The last tick at which a majority was responsive. It is infinite before the first."""
        self.voters: Callable[[], Mapping[NodeId, int]] = dict
        """Returns the catalog's voters and their incarnations, if they are known."""
        leases = partial(Leases, self, node=identity.node, boot=identity.boot)
        # Routing goes on without a lease, only more slowly. Deliveries don't.
        self.routing_leases = leases("routing-lease", duration_max_s=LEASE_S)
        self.delivery_leases = leases("delivery-lease", duration_max_s=SLOW_LEASE_MAX_S)
        self.link_health = LinkHealth(self, self._links, self._relays, identity.node)
        # Each declaration would have to wait until it has revoked a slow node's lease.
        self.routing_leases.is_wanted = lambda: not self.link_health.is_slow
        self._dialler = Dialler(
            identity.node,
            members=self._members,
            links=self._links,
            relays=self._relays,
            handshake=self._handshake_as_dialler,
            probe=self._probe,
            round_trip_s=self.delivery_leases.round_trip_s,
            seed=seed,
            log_filter=self._log_filter,
            config=self.config,
            rng=rng,
            sockets=sockets,
        )

    def on_message(self, channel: str, handler: Callable[[NodeId, object], None]) -> None:
        """Call `handler(node, payload)` for each message on `channel`. One handler per channel."""
        assert not channel.startswith("#"), "channels that start with # are reserved"
        assert channel not in self._handlers, f"{channel!r} has a handler"
        self._handlers[channel] = handler

    def on_up(self, handler: Callable[[NodeId], None]) -> None:
        """Call `handler(node)` whenever a link comes up. The handler may send at once."""
        self._up_listeners.append(handler)

    def on_down(self, handler: Callable[[NodeId], None]) -> None:
        """Call `handler(node)` whenever a link goes down, except when this node stops."""
        self._down_listeners.append(handler)

    def on_overdue(self, handler: Callable[[NodeId], None]) -> None:
        """Call `handler(node)` whenever a node has been silent long enough to count as overdue."""
        self._overdue_listeners.append(handler)

    def on_tick(self, handler: Callable[[], None]) -> None:
        """Call `handler()` after each check of the links for silence, once there are peers."""
        self._tick_listeners.append(handler)

    def on_join(self, handler: JoinHandler, *, now: Callable[[], datetime]) -> None:
        """Let `await handler(request)` decide whether a new node may join.

        The handler runs once the node has proved that it knows the cluster token and was reached at
        its address. Several calls may run at once, and each is cancelled after `join_timeout_s`. It
        may raise only `HandshakeRefused`. `now` returns an aware datetime for the certificate.
        """
        self._join_server.set_handler(handler, now)

    def accept_unknown_nodes(self, condition: Callable[[], bool]) -> None:
        """Accept authenticated nodes that aren't known members, while `condition()` is true.

        A node that lost its disk or was away needs this, because the members may have changed.
        """
        self._accepts_unknown = condition

    def require_format(self, agreed_format: Callable[[], int]) -> None:
        """Refuse nodes that don't support the format version that `agreed_format` returns."""
        self._agreed_format = agreed_format

    def set_before_link_hook(self, hook: Callable[[], Awaitable[None]]) -> None:
        """Await `hook()` before each link comes up."""
        self._before_link_hook = hook

    def on_removed(self, handler: Callable[[], None]) -> None:
        """Call `handler()` when a peer reports that this node was removed from the cluster."""
        self.disputes.removed_handler = handler

    def set_cluster_id(self, cluster_id: int) -> None:
        """Close and refuse the links to nodes with another cluster ID."""
        self.cluster_id = cluster_id
        for link in list(self._links.values()):
            if link.peer_hello.cluster_id not in {0, cluster_id}:
                link.fail("the other node belongs to a different cluster")

    def send(self, node: NodeId, channel: str, payload: object, *, is_urgent: bool = True) -> bool:
        """Encode a message and queue it for `node`. Return False if there is no usable link.

        Messages within a channel stay in order, but are lost if the link breaks. A link whose queue
        overflows is dropped.

        is_urgent: if False, the message waits for another message or the next ping, which saves
            both nodes a wake-up.

        Raises `FrameError` if the payload can't be encoded or is too large.
        """
        link = self._links.get(node)
        return link is not None and link.enqueue(channel, payload, is_urgent=is_urgent)

    def take_active_nodes(self, now_s: float) -> list[NodeId]:
        """Return the nodes that have sent any byte since the last call, or that are pausing."""
        return [node for node, link in self._links.items() if link.take_activity(now_s)]

    @asynccontextmanager
    async def announced_pause(self) -> AsyncIterator[None]:
        """Let the block hold up the whole process, without the peers electing new leaders."""
        links = [
            link
            for node, link in self._links.items()
            if self.newest_format(node) >= Format.ANNOUNCED_PAUSES
        ]
        try:
            for link in links:
                link.enqueue(PAUSE_CHANNEL, payload=True)
            await trio.sleep(PAUSE_NOTICE_S)
            yield
        finally:
            for link in links:
                link.enqueue(PAUSE_CHANNEL, payload=False)

    @property
    def linked_nodes(self) -> frozenset[NodeId]:
        """All connected nodes, including those that are only repairing their data folders."""
        return frozenset(self._links)

    @property
    def known_nodes(self) -> frozenset[int]:
        """All other nodes, whether they are connected or not."""
        return self.up_nodes.union(self._members)

    def is_congested(self, node: NodeId) -> bool:
        """Return whether so much is queued for `node` that producers should wait."""
        link = self._links.get(node)
        return link is not None and link.queued_bytes > self.config.queue_congested_bytes

    def incarnation(self, node: NodeId) -> int:
        """Return the incarnation of the connected `node`, or 0 if it has no link.

        The value is already set when the `on_up` handlers run.
        """
        link = self._links.get(node)
        return 0 if link is None else link.peer_hello.identity.incarnation

    def identity(self, node: NodeId) -> Identity | None:
        """Return the identity of the connected `node`, or None if it has no link."""
        link = self._links.get(node)
        return None if link is None else link.peer_hello.identity

    def newest_format(self, node: NodeId) -> int:
        """Return the newest format that `node` supports, or 0 if it is a peer without a link."""
        identity = self._identity if node == self._identity.node else self.identity(node)
        return 0 if identity is None else identity.newest_format

    @property
    def relay_by_node(self) -> dict[NodeId, NodeId]:
        """Maps each node that is reached through a relay to that relay."""
        return {node: link.via for node, link in self._links.items() if link.via is not None}

    @property
    def slow_nodes(self) -> frozenset[NodeId]:
        """The other nodes whose network is so slow that clients shouldn't wait for them."""
        return self.link_health.slow_nodes & self.up_nodes

    @property
    def silent_nodes(self) -> set[NodeId]:
        """The nodes whose links are still up, although nothing has arrived for seconds."""
        return {node for node, link in self._links.items() if link.is_silent}

    def is_responsive(self, node: NodeId) -> bool:
        """Return whether `node` has a link that hasn't stalled."""
        link = self._links.get(node)
        return link is not None and not link.is_stalled

    @property
    def has_stalled_link(self) -> bool:
        """Whether a link is up, but carries no data."""
        return not all(map(self.is_responsive, self.up_nodes))

    @property
    def is_reconnecting(self) -> bool:
        """Whether a link has stalled, or is missing although another peer reaches its node."""
        missing = self._members.keys() - self._links.keys()
        return self.has_stalled_link or any(map(self._relays.relays_to, missing))

    @property
    def has_responsive_majority(self) -> bool:
        """Whether this node and the peers whose links haven't stalled have most of the votes."""
        return self.disputes.is_majority(
            {self._identity.node, *filter(self.is_responsive, self._links)}
        )

    async def is_process_down(self, node: NodeId) -> bool:
        """Return whether the host of `node` refuses connections, so its process must be down."""
        # If a relay still reaches the node, a refusal would come from a firewall.
        if (address := self._members.get(node)) is None or self._relays.relays_to(node):
            return False
        try:
            socket = await connect(address, self._sockets, timeout_s=self.config.connect_timeout_s)
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
        socket.close()
        return False

    def add_peer(self, node: NodeId, address: Address, *, incarnation: int = 0) -> None:
        """Add `node` as a member, or update its address.

        An existing link stays until it breaks. Links from an incarnation older than `incarnation`
        are closed and refused.
        """
        if node == self._identity.node:
            return
        if self._members.get(node, address) != address:
            self._dialler.restart(node)
        self._members[node] = address
        self._removed_nodes.discard(node)
        if incarnation > self._incarnations.get(node, 0):
            self._incarnations[node] = incarnation
            link = self._links.get(node)
            if link is not None and link.peer_hello.identity.incarnation < incarnation:
                link.fail("the other node has restarted with a new data folder")
        if self._nursery is not None and self._has_probed.is_set():
            self._dialler.start(node, self._nursery)

    def remove_peer(self, node: NodeId) -> None:
        """Remove `node` as a member: close its link and refuse new ones.

        The node can later be added again like a new one.
        """
        self._members.pop(node, None)
        self._removed_nodes.add(node)
        self._incarnations.pop(node, None)
        self._unresponsive_ticks.pop(node, None)
        if (link := self._links.get(node)) is not None:
            link.fail("the other node is no longer a member of the cluster")
        self._dialler.restart(node)

    def _member_hosts(self) -> list[str]:
        return [self._listen_address.host, *(address.host for address in self._members.values())]

    async def run(
        self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen, dial and run the links until cancelled.

        `nursery.start` returns the bound address.

        Raises:
            TransportError: this node may not or cannot listen on its address.
            OutdatedFolder: a peer has shown that this node runs on a copy.
        """
        listener, bound = await listen(
            self._listen_address, has_tls=self._server_tls is not None, sockets=self._sockets
        )
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._tick_forever, nursery)
                nursery.start_soon(self.routing_leases.run)
                nursery.start_soon(self.delivery_leases.run)
                nursery.start_soon(self._dialler.run_probes)
                nursery.start_soon(self._start_linking, nursery)
                task_status.started(bound)
                await accept_forever(listener, self._on_connection)
        finally:
            listener.close()
            self._nursery = None
            self._links.clear()
            self.up_nodes = frozenset()

    async def _start_linking(self, nursery: trio.Nursery) -> None:
        """Hear every reachable witness first, so that a copy can't vote with a peer that lags."""
        if self._witness is not None:
            await self._dialler.probe_all(self._members)
        self._has_probed.set()
        for node in self._members:
            self._dialler.start(node, nursery)

    async def _tick_forever(self, nursery: trio.Nursery) -> None:
        while True:
            await trio.sleep(tick_interval_s(self.config))
            self.disputes.announce_state()
            has_majority = self.has_responsive_majority
            if has_majority and self._members:
                self.majority_seen_s = trio.current_time()
            with current_turn():  # It writes the keepalives without waking each link's task.
                for link in list(self._links.values()):
                    link.tick(has_majority=has_majority)
            self._relays.announce_links()
            self._dialler.tick(nursery)
            self._update_overdue()
            for listener in self._tick_listeners if self._members else ():
                listener()

    def _update_overdue(self) -> None:
        ticks = self._unresponsive_ticks
        for node in ticks:
            ticks[node] = (
                0 if node in self.up_nodes and self.is_responsive(node) else ticks[node] + 1
            )
        overdue = frozenset(node for node in ticks if ticks[node] >= TICKS_UNTIL_OVERDUE)
        if overdue and not self.has_responsive_majority:
            overdue = frozenset()
        before, self.overdue_nodes = self.overdue_nodes, overdue
        for node in sorted(overdue - before):
            for listener in self._overdue_listeners:
                listener(node)

    # The dialler's side

    async def _handshake_as_dialler(
        self, node: NodeId, connection: Connection, peer_address: str
    ) -> None:
        """Make a link to `node` on a new connection, or move its link there."""
        self._dial_count += 1
        dial_number, old = self._dial_count, self._links.get(node)
        testimony = self.disputes.testimony(node)

        def check_peer(peer_hello: Hello) -> None:
            try:
                self.disputes.check_has_not_left(peer_hello)
            except HandshakeRefused:
                if self._nursery:  # The peer may be alone because this node was removed.
                    self._nursery.start_soon(self._dialler.probe_all, [node])
                raise
            self.disputes.check_not_overruled(peer_hello)
            known = peer_hello.testimony
            if (
                self._witness
                and known
                and self._nursery
                and (known.is_taken or self._witness.is_outdated(known))
            ):
                # The hello isn't authenticated yet, and going on would make a link.
                self._nursery.start_soon(self._dialler.probe_all, [node])
                raise HandshakeRefused(
                    f"node {node} knows another process or a later state of node {known.node}"
                )
            self._check_peer(peer_hello)
            if isinstance(connection, Tunnel) and self.is_responsive(node):
                raise ConnectionAbortedError("the link works again")

        async def exchange_frames(wire: Wire) -> bool:
            resume_session = 0 if old is None else old.session_id
            peer_hello = await self._handshaker.dial(
                wire,
                expected_node=node,
                dial_number=dial_number,
                check_peer=check_peer,
                resume_session=resume_session,
                testimony=testimony,
            )
            await self._before_link_hook()
            # The membership may have changed during the handshake, so check again.
            self._check_peer(peer_hello)
            self.disputes.check_testimony_is_current(peer_hello.identity, testimony)
            link = self._links.get(node)
            if link is not None and link.dial_number > dial_number:
                return False  # The acceptor also keeps the newer connection.
            if not peer_hello.resume_session:
                self._register_link(wire, peer_hello, dial_number=dial_number)
            elif link is not None and link is old and link.failure_reason is None:
                self._resume_link(link, wire, dial_number=dial_number)
            else:
                return False
            return True

        deadline_scope = self._handshake_scope()
        await self._run_handshake(
            connection,
            self._client_tls,
            exchange_frames,
            deadline_scope,
            log_subject=f"dial {node}",
            peer_address=peer_address,
        )

    async def _probe(
        self, expected: NodeId | None, connection: Connection, address: Address
    ) -> None:
        """Introduce this node to whichever member answers, so that the right one of them dials."""

        def check_peer(peer_hello: Hello) -> None:
            self.disputes.check_not_overruled(peer_hello)
            if not (is_witness := self._witness and peer_hello.testimony):
                self._check_peer(peer_hello)
            if (node := peer_hello.identity.node) < self._identity.node:
                if node not in self._links:
                    self._dialler.add_hint(node, address)
                if not is_witness:
                    raise HandshakeRefused(PROBE_ENDED)

        async def exchange_frames(wire: Wire) -> bool:
            peer_hello = await self._handshaker.dial(
                wire,
                expected_node=None,
                dial_number=0,
                check_peer=check_peer,
                testimony=self.disputes.testimony(expected),
            )
            self.disputes.judge(peer_hello)
            return False

        await self._run_handshake(
            connection,
            self._client_tls,
            exchange_frames,
            self._handshake_scope(),
            log_subject=f"probe {address}",
            peer_address=str(address),
        )

    def _handshake_scope(self) -> trio.CancelScope:
        return trio.CancelScope(deadline=trio.current_time() + self.config.handshake_timeout_s)

    # The acceptor's side

    def _on_connection(self, socket: trio.socket.SocketType) -> None:
        assert self._nursery is not None, "`run` must be running"
        if len(self._unauthenticated_connections) >= self.config.handshakes_max:
            self._drop_unauthenticated()
        deadline_scope = self._handshake_scope()
        self._unauthenticated_connections[deadline_scope] = False
        self._nursery.start_soon(self._accept, socket, deadline_scope)

    def _drop_unauthenticated(self) -> None:
        """Close the oldest unauthenticated connection, preferring those that sent nothing.

        A real member sends its hello at once, so a flood of idle connections can't lock it out.
        """
        if self._log_filter.should_log("strangers", "too many"):
            count = len(self._unauthenticated_connections)
            log.warning(
                "too many connections are waiting to log in on the cluster port. To make room, "
                "this node closes the oldest one",
                extra={"count": count},
            )
        deadline_scope = min(
            self._unauthenticated_connections,
            key=lambda one: (self._unauthenticated_connections[one], one.deadline),
        )
        del self._unauthenticated_connections[deadline_scope]
        deadline_scope.cancel()

    async def _accept(
        self, socket: trio.socket.SocketType, deadline_scope: trio.CancelScope
    ) -> None:
        async def exchange_frames(wire: Wire) -> bool:
            first_frame = await read_frame(
                wire, (HELLO_CHANNEL, JOIN_CHANNEL), max_bytes=self.config.hello_max_bytes
            )
            if first_frame.channel == JOIN_CHANNEL:
                await self._join_server.admit(wire, first_frame, deadline_scope=deadline_scope)
                return False
            return await self._handshake_as_acceptor(wire, first_frame)

        try:
            host = str(socket.getpeername()[0])
            await self._run_handshake(
                socket,
                self._server_tls,
                exchange_frames,
                deadline_scope,
                log_subject=f"accept {host}",
                peer_address=host,
            )
        except OSError:  # the peer has already disconnected
            socket.close()
        finally:
            self._unauthenticated_connections.pop(deadline_scope, None)
            if not self._unauthenticated_connections:
                self._log_filter.reset("strangers")

    def _on_tunnel(self, tunnel: Tunnel) -> None:
        async def exchange_frames(wire: Wire) -> bool:
            first_frame = await read_frame(
                wire, (HELLO_CHANNEL,), max_bytes=self.config.hello_max_bytes
            )
            return await self._handshake_as_acceptor(wire, first_frame)

        assert self._nursery is not None, "`run` must be running"
        deadline_scope = self._handshake_scope()
        run_handshake = partial(
            self._run_handshake,
            log_subject=f"dial {tunnel.node}",
            peer_address=tunnel.route_description,
        )
        self._nursery.start_soon(run_handshake, tunnel, None, exchange_frames, deadline_scope)

    async def _handshake_as_acceptor(self, wire: Wire, first_frame: HandshakeFrame) -> bool:
        """Answer a hello. Return whether a new or resumed link now uses its connection."""
        resumed: Link | None = None
        testimony: Testimony | None = None

        async def testify(peer_hello: Hello) -> Testimony | None:
            nonlocal testimony
            if peer_hello.dial_number:
                await self._has_probed.wait()
            # After a restart, the old link may be half-open. Only an answer proves a clone.
            rival = self.disputes.rival_link(peer_hello.identity)
            is_taken = rival is not None and await rival.answers()
            testimony = self.disputes.testimony(peer_hello.identity.node, is_taken=is_taken)
            return testimony

        def can_resume(peer_hello: Hello) -> bool:
            nonlocal resumed
            link = self._links.get(peer_hello.identity.node)
            if (
                link
                and link.peer_hello.identity == peer_hello.identity
                and 0 < link.session_id == peer_hello.resume_session
            ):
                resumed = link
            return resumed is not None

        peer_hello, proof = await self._handshaker.accept(wire, first_frame, can_resume, testify)
        self.disputes.judge(peer_hello)
        peer = peer_hello.identity
        if testimony and peer_hello.testimony and not peer_hello.dial_number:
            if peer.node in self._removed_nodes:
                raise HandshakeRefused(removal_reason(peer.node))
            if testimony.is_taken:
                self._warn_connection_failed(
                    f"clone {peer.node}", str(peer_hello.address), _clone_reason(peer.node)
                )
            else:
                self._dialler.add_hint(peer.node, peer_hello.address)
            await send_last_frame(wire, WELCOME_CHANNEL, proof)  # It authenticates the testimony.
            return False
        await self._before_link_hook()
        self._check_peer(peer_hello)
        self.disputes.check_testimony_is_current(peer, testimony)
        if peer_hello.identity.node < self._identity.node:
            self._dialler.add_hint(peer_hello.identity.node, peer_hello.address)
            raise HandshakeRefused(PROBE_ENDED)
        old = self._links.get(peer.node)
        if old and old.failure_reason is None and peer_hello.dial_number <= old.dial_number:
            raise HandshakeRefused("dropped a duplicate connection between two nodes")
        welcome_frame = encode_frame(WELCOME_CHANNEL, proof)
        if resumed is None:
            self._register_link(
                wire, peer_hello, dial_number=peer_hello.dial_number, welcome_frame=welcome_frame
            )
        elif resumed.failure_reason is None:
            self._resume_link(
                resumed, wire, dial_number=peer_hello.dial_number, welcome_frame=welcome_frame
            )
        else:
            raise ConnectionAbortedError("the link broke while it moved to a new connection")
        return True

    # Both sides

    async def _run_handshake(
        self,
        connection: Connection,
        tls: ssl.SSLContext | None,
        exchange_frames: Callable[[Wire], Awaitable[bool]],
        deadline_scope: trio.CancelScope,
        *,
        log_subject: str,
        peer_address: str,
    ) -> None:
        """Run a handshake. Unless `exchange_frames` returns True, close the connection.

        Failures are logged. `exchange_frames` may extend the deadline of `deadline_scope`.
        """
        is_linked, failure = False, None
        wire: Wire | None = None
        try:
            with deadline_scope:
                try:
                    wire = await self._make_wire(connection, tls, deadline_scope)
                    is_linked = await exchange_frames(wire)
                except HandshakeRefused as refused:
                    if refused.by_peer:
                        self._warn_connection_failed(
                            log_subject,
                            peer_address,
                            f"the other node refused the connection: {refused}",
                        )
                        self.disputes.on_refused(str(refused))
                    else:
                        self._warn_connection_failed(
                            log_subject,
                            peer_address,
                            f"this node refused the connection: {refused}",
                        )
                        assert wire is not None
                        await send_refusal(wire, str(refused))
            if deadline_scope.cancelled_caught and trio.current_time() >= deadline_scope.deadline:
                failure = "the other side did not identify itself in time"
        except TransportError as error:
            failure = str(error)
        except WIRE_ERRORS as error:
            failure = describe_error(error)
        finally:
            if not is_linked:
                connection.close()
        # A failed tunnel isn't logged, because tunnels are also tried to nodes that have only
        # paused.
        if failure is not None and not isinstance(connection, Tunnel):
            self._warn_connection_failed(log_subject, peer_address, failure)

    def reload_certificates(self) -> None:
        """Use the current TLS files for new links, or raise `TransportError` and change nothing."""
        if (tls := self.tls_files) is not None:
            server, client = (tls.create_ssl_context(server_side=side) for side in (True, False))
            me = self._identity
            # The other nodes probably trust the authorities that this one has trusted so far.
            for verifier in client, self._client_tls or client:
                try:
                    certified = certified_in_trial(server, verifier)
                except OSError as error:
                    raise TransportError(
                        f"the other nodes would refuse {tls.certificate} "
                        f"({getattr(error, 'verify_message', error)}). It must be valid now, and "
                        "come from the cluster's existing authority"
                    ) from error
                if certified != (me.cluster, me.node):
                    raise TransportError(
                        f"{tls.certificate} was not issued for node {me.node} of the cluster "
                        f"{me.cluster!r}"
                    )
            self._join_server.reload_certificate()
            self._server_tls, self._client_tls = server, client

    async def _make_wire(
        self, socket: Connection, tls: ssl.SSLContext | None, deadline_scope: trio.CancelScope
    ) -> Wire:
        if isinstance(socket, Tunnel):
            return socket
        if deadline_scope in self._unauthenticated_connections:
            await socket.recv(1, trio.socket.MSG_PEEK)
            self._unauthenticated_connections[deadline_scope] = True
        if tls is not None:
            return await tls_wire(socket, tls, server_side=tls.protocol == ssl.PROTOCOL_TLS_SERVER)
        wire = plain_wire(socket)
        if not is_loopback(wire.remote_address.host):
            raise TransportError(
                f"this node cannot talk to {wire.remote_address.host}, because connections between "
                "machines need TLS. To use TLS, give this node its certificate files: ca.pem, "
                "node.pem and node.key"
            )
        return wire

    def _check_peer(self, peer_hello: Hello) -> None:
        """Raise `HandshakeRefused` for a non-member, an outdated peer or a duplicate name."""
        peer = peer_hello.identity
        if peer.node in self._removed_nodes:
            raise HandshakeRefused(removal_reason(peer.node))
        if peer.node not in self._members and not self._accepts_unknown():
            raise HandshakeRefused(
                f"node {peer.node} is not a member of this cluster. If it is a new node, start it "
                "with --join"
            )
        if peer.incarnation < self._incarnations.get(peer.node, 0):
            if self._witness and peer_hello.testimony and self._nursery:
                self._nursery.start_soon(self._dialler.probe_all, [peer.node])  # to tell it
                raise HandshakeRefused(f"node {peer.node} must first register its new data folder")
            raise HandshakeRefused(outdated_reason(peer.node))
        if self.disputes.rival_link(peer) is not None:
            raise HandshakeRefused(_clone_reason(peer.node))
        check_format_supported(peer.software, peer.newest_format, self._agreed_format())
        for node, link in self._links.items():
            if node != peer.node and link.peer_hello.identity.name == peer.name:
                raise HandshakeRefused(
                    f"two nodes (ids {peer.node} and {node}) are both called {peer.name!r}; give "
                    "each node its own node.name"
                )

    def _register_link(
        self, wire: Wire, peer_hello: Hello, *, dial_number: int, welcome_frame: bytes = b""
    ) -> None:
        assert self._nursery is not None, "`run` must be running"
        node, peer = peer_hello.identity.node, peer_hello.identity
        shared_format = min(peer.newest_format, self._identity.newest_format)
        link = Link(
            wire,
            peer_hello,
            self._handlers,
            self.config,
            dial_number=dial_number,
            shared_format=shared_format,
            welcome_frame=welcome_frame,
        )
        self._nursery.start_soon(self._run_link, link)
        if (old := self._links.get(node)) is not None:
            old.fail("a newer connection to the same node replaces this one")
            self._report_down(old)
        self._links[node] = link
        self._dialler.on_link_up(link)
        self.disputes.on_link_up(node)
        if peer.is_recovering:
            return
        self.up_nodes |= {node}
        self.overdue_nodes -= {node}
        self._unresponsive_ticks.pop(node, None)
        if shared_format >= Format.LINK_RESUME:
            self._unresponsive_ticks[node] = 0
        self._log_filter.reset(f"dial {node}")
        self._log_filter.reset(f"accept {link.remote_address.host}")
        log.info(
            "connected to another node",
            extra={
                "peer": node,
                "peer_name": peer.name,
                "incarnation": peer.incarnation,
                "boot": peer.boot,
                "with": peer.software,
            },
        )
        self._on_route_change(link, None)
        for listener in self._up_listeners:
            listener(node)

    def _resume_link(
        self, link: Link, wire: Wire, *, dial_number: int, welcome_frame: bytes = b""
    ) -> None:
        via = link.via
        link.resume(wire, dial_number=dial_number, welcome_frame=welcome_frame)
        self._on_route_change(link, via)

    def _on_route_change(self, link: Link, old_via: NodeId | None) -> None:
        self._relays.announce_links()
        if link.via is not None:
            log.warning(
                "the direct connection to another node doesn't work, so a third node relays it. "
                "Check the network between the two nodes",
                extra={"peer": link.node, "via": link.via},
            )
        elif old_via is not None:
            self._log_filter.reset(f"dial {link.node}")
            log.info("the direct connection to another node works again", extra={"peer": link.node})

    async def _run_link(self, link: Link) -> None:
        try:
            await link.run()
            self._report_down(link)
            await link.report_protocol_error()
        finally:
            link.close()

    def _report_down(self, link: Link) -> None:
        """Remove a failed link and notify the listeners, unless a newer link has replaced it."""
        node = link.node
        if self._links.get(node) is not link:
            return
        del self._links[node]
        was_up, self.up_nodes = node in self.up_nodes, self.up_nodes - {node}
        self._relays.on_link_down(node)
        self._dialler.on_link_down()
        if not was_up:
            return
        log.warning(
            "lost the connection to another node; trying to connect again",
            extra={"peer": node, "reason": link.failure_reason},
        )
        for listener in self._down_listeners:
            listener(node)

    def _warn_connection_failed(self, log_subject: str, peer_address: str, reason: str) -> None:
        # Releases before format 8 end a probe with the second text.
        if reason.endswith((PROBE_ENDED, "opened from the wrong side")):
            return
        if self._log_filter.should_log(log_subject, reason):
            log.warning(
                "could not connect to another node",
                extra={"address": peer_address, "reason": reason},
            )


def _clone_reason(node: NodeId) -> str:
    return (
        f"another process is already connected as node {node}; give each node its own node.id and "
        "data folder"
    )
