"""The ports for clients: a listener, and the sockets of each protocol that it serves."""

from __future__ import annotations

import logging
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from leveret.broker.connections.certificates import LoginFrom
from leveret.broker.connections.dialect import Dialect
from leveret.broker.connections.greeting import Greeting
from leveret.broker.connections.listener import Listener, ListenerConfig
from leveret.node.configuration.sections import is_any
from leveret.node.definitions.global_parameters import shown_cluster_name
from leveret.node.endpoints import Endpoints
from leveret.node.machine.descriptor_limit import descriptors_for
from leveret.node.members.membership import is_local
from leveret.node.tls import ClientCertificates
from leveret.node.version import version
from leveret.protocols.amqp091.connection import AMQP
from leveret.protocols.amqp10.door import BEGINNINGS, amqp10
from leveret.protocols.mqtt.door import mqtt
from leveret.protocols.stomp.connection import stomp
from leveret.protocols.stream.connection import stream
from leveret.protocols.stream.hub import Hub
from leveret.transport import Address

if TYPE_CHECKING:
    from collections.abc import Iterable

    import trio

    from leveret.broker.clients.services import Services
    from leveret.catalog.model import Model
    from leveret.node.configuration.sections import NodeConfig
    from leveret.protocols.amqp10.management import Respond

    from .consensus_stack import Ground
    from .environment import Outside

log = logging.getLogger(__name__)


class _Port(NamedTuple):
    """The bound sockets of one protocol."""

    dialect: Dialect
    plain: list[trio.socket.SocketType]
    secured: list[trio.socket.SocketType]


class ClientPorts:
    """All of a node; bound by `bind`, open from `serve` on."""

    def __init__(
        self, ground: Ground, services: Services, nursery: trio.Nursery, respond: Respond
    ) -> None:
        """Make the listener.

        nursery: for what goes on between connections.
        respond: answers requests to the management node of AMQP 1.0.
        """
        config = self._config = ground.config
        self._ground = ground
        self._counters = services.counters
        # Every node needs it, because it may lead streams whose clients use other nodes.
        self._streams = Hub(services.directory, ground.peers)
        nursery.start_soon(self._streams.run)
        self._dialects = {
            "amqp": AMQP._replace(
                others=dict.fromkeys(BEGINNINGS, amqp10(respond, ground.catalog))
            ),
            "stomp": stomp(server=f"{config.amqp.server_product}/{config.amqp.server_version}"),
            "stream": stream(self._streams, is_tls=False),
            "stream_tls": stream(self._streams, is_tls=True),
        }
        if config.mqtt.listen or config.mqtt.tls_listen or config.mqtt.websocket:
            self._dialects["mqtt"] = mqtt(
                services.directory,
                ground.peers,
                session_expiry_max_s=config.mqtt.session_expiry_max_s,
                lost_after_s=config.node.lost_after_s,
                nursery=nursery,
            )
        self.listener = Listener(
            services,
            _greeting(config, ground.catalog.model),
            _listener_config(config, connections_max=_connections_max(config, ground.outside)),
            sockets=ground.outside.client_sockets,
        )
        ground.catalog.on_change(self.listener.catalog_changed)
        self.certificates: ClientCertificates | None = None
        """Of the sockets with TLS, if there are any."""
        self._ports: dict[str, _Port] = {}

    async def bind(self, held: ExitStack) -> None:
        """Take the addresses; clients are refused there until `serve`.

        held: closes them at the end.

        Raises:
            OSError: an address is in use or not ours, or a certificate cannot be used.
        """

        async def bound(addresses: Iterable[Address]) -> list[trio.socket.SocketType]:
            return [held.enter_context(closing(await self.listener.bind(*at))) for at in addresses]

        config = self._config
        wanted = {
            "amqp": (config.amqp.listen, config.amqp.tls_listen),
            "stomp": (config.stomp.listen, config.stomp.tls_listen),
            "mqtt": (config.mqtt.listen, config.mqtt.tls_listen),
            "stream": (config.stream.listen, ()),
            "stream_tls": ((), config.stream.tls_listen),
        }
        for name, dialect in self._dialects.items():
            plain, secured = wanted[name]
            self._ports[name] = _Port(dialect, await bound(plain), await bound(secured))
        if config.management.tls_listen or any(port.secured for port in self._ports.values()):
            has_websockets = config.mqtt.websocket or config.stomp.websocket
            self.certificates = ClientCertificates(config.amqp, has_websockets=has_websockets)

    def by_websocket(self, name: str) -> Dialect | None:
        """Return what browsers speak when they name this protocol; None: they are not to."""
        wanted = {"mqtt": self._config.mqtt.websocket, "stomp": self._config.stomp.websocket}
        return self._dialects[name] if wanted[name] else None

    @property
    def endpoints(self) -> Endpoints:
        """Where clients reach them, with the ports that the system chose for port 0."""
        found = {
            name: [tuple(map(_address, sockets)) for sockets in (port.plain, port.secured)]
            for name, port in self._ports.items()
        }
        amqp, stomp, mqtt = (found.get(name, [(), ()]) for name in ("amqp", "stomp", "mqtt"))
        return Endpoints(
            amqp=amqp[0],
            amqp_tls=amqp[1],
            stomp=stomp[0],
            stomp_tls=stomp[1],
            mqtt=mqtt[0],
            mqtt_tls=mqtt[1],
            stream=found["stream"][0],
            stream_tls=found["stream_tls"][1],
        )

    async def serve(self, nursery: trio.Nursery) -> None:
        """Let clients in, from now on."""
        if (watch_stalls := self._ground.outside.watch_stalls) is not None:
            nursery.start_soon(watch_stalls, self._counters.count_stall)
        wanted, endpoints = self._config.stream, self.endpoints
        self._streams.advertise(
            plain=self._advertised(wanted.advertise or endpoints.stream),
            secured=self._advertised(wanted.tls_advertise or endpoints.stream_tls),
        )
        for dialect, plain, secured in self._ports.values():
            for bound in plain:
                await nursery.start(partial(self.listener.serve, bound, dialect=dialect))
            for bound in secured:
                assert self.certificates is not None, "made where a socket is for TLS"
                tls = self.certificates.context
                await nursery.start(partial(self.listener.serve, bound, dialect=dialect, tls=tls))

    def _advertised(self, addresses: tuple[Address, ...]) -> Address | None:
        """Return the address for `Hub.advertise`."""
        if not addresses or not is_any(addresses[0].host):
            return next(iter(addresses), None)
        member = self._ground.member
        host = member.members[member.node].host
        # Without other machines, the host that a client has used is right for all nodes.
        is_alone = member.listen is None or is_local(host)
        return addresses[0]._replace(host="" if is_alone else host)

    def close(self) -> None:
        """Let nobody in any more; who is there stays."""
        for port in self._ports.values():
            for bound in (*port.plain, *port.secured):
                bound.close()


def with_ports(config: NodeConfig, endpoints: Endpoints) -> NodeConfig:
    """Return the configuration with the ports that the system chose for port 0."""
    amqp = config.amqp
    listen, tls_listen = (
        tuple(at._replace(port=bound.port) for at, bound in zip(wanted, found, strict=True))
        for wanted, found in (
            (amqp.listen, endpoints.amqp),
            (amqp.tls_listen, endpoints.amqp_tls),
        )
    )
    return replace(config, amqp=replace(amqp, listen=listen, tls_listen=tls_listen))


def _address(bound: trio.socket.SocketType) -> Address:
    host, port, *_ = bound.getsockname()
    return Address(host, port)


def _connections_max(config: NodeConfig, outside: Outside) -> int:
    """Return how many clients the node takes: what is configured, or what there is room for."""
    wanted = config.limits.connections
    room = outside.make_room(wanted)
    if room < wanted:
        log.warning(
            "the limit on open files is too low, so the node accepts fewer clients than "
            "`limits.connections` allows. Raise the operating system's limit (ulimit -n)",
            extra={
                "connections": room,
                "configured": wanted,
                "descriptors_needed": descriptors_for(wanted),
            },
        )
    return room


def _listener_config(config: NodeConfig, *, connections_max: int) -> ListenerConfig:
    return ListenerConfig(
        handshake_timeout_s=config.amqp.handshake_timeout_s,
        tls_handshake_timeout_s=config.amqp.tls_handshake_timeout_s,
        connections_max=connections_max,
        unauthenticated_max=config.limits.unauthenticated,
        message_size_max=config.amqp.max_message_size_bytes,
        in_flight_bytes_max=config.limits.in_flight_bytes,
        in_flight_bytes_total=config.limits.in_flight_bytes_total,
        backlog=config.amqp.backlog,
        login_from=LoginFrom(
            config.amqp.tls_login_from,
            config.amqp.tls_login_san_type,
            config.amqp.tls_login_san_index,
        ),
    )


def _greeting(config: NodeConfig, model: Model) -> Greeting:
    return Greeting(
        product=config.amqp.server_product,
        version=config.amqp.server_version,
        own_version=version(),
        cluster_name=partial(shown_cluster_name, model, config.node.cluster_name),
        # Processes of one machine share theirs.
        addresses=lambda: dict.fromkeys(
            address for node in model.nodes() for address in node.addresses
        ),
        channel_max=config.amqp.channel_max,
        frame_max=config.amqp.frame_max,
        heartbeat_s=config.amqp.heartbeat_s,
        refused_login_delay_s=config.limits.refused_login_delay_s,
        anonymous_user=config.node.anonymous_user,
        mechanisms=config.amqp.login_mechanisms,
    )
