"""The edge where clients come in: accepting, the handshake, and the reader of each connection."""

from __future__ import annotations

import ipaddress
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import trio

from leveret.actors import Ref, tell
from leveret.broker.clients.flow import Flow
from leveret.broker.clients.services import Services
from leveret.broker.clients.session import Session
from leveret.broker.draining import drain
from leveret.broker.publishing.budget import Budget
from leveret.catalog.commands import Deleted, Event, Restored
from leveret.catalog.model import User, VirtualHost
from leveret.transport import Sockets

from .accepting import accept_all
from .beginning import Beginning, HandshakeFailed
from .certificates import BY_DISTINGUISHED_NAME, LoginFrom, user_of
from .codec import Codec
from .dialect import Dialect
from .greeting import Greeting
from .insecure import reason_of
from .line import Line, tell_of_end
from .messages import Blocked, Shutdown
from .places import Places
from .serving import serve
from .sockets import GONE, ClientStream, TcpStream, TlsStream

log = logging.getLogger(__name__)


class ListenerConfig:
    """Limits of the edge; see the node's configuration for their meaning."""

    def __init__(
        self,
        *,
        handshake_timeout_s: float,
        tls_handshake_timeout_s: float,
        connections_max: int,
        unauthenticated_max: int,
        message_size_max: int,
        in_flight_bytes_max: int,
        in_flight_bytes_total: int,
        backlog: int,
        login_from: LoginFrom = BY_DISTINGUISHED_NAME,
    ) -> None:
        self.handshake_timeout_s = handshake_timeout_s
        self.tls_handshake_timeout_s = tls_handshake_timeout_s
        self.connections_max = connections_max
        self.unauthenticated_max = unauthenticated_max
        self.message_size_max = message_size_max
        self.in_flight_bytes_max = in_flight_bytes_max
        self.in_flight_bytes_total = in_flight_bytes_total
        self.backlog = backlog
        self.login_from = login_from


class Client(NamedTuple):
    """A client that has logged in; the places are host and port of its side and of ours."""

    session: Session
    ref: Ref[object]
    peer: tuple[str, int]
    here: tuple[str, int]
    is_tls: bool
    flow: Flow

    def close(self, reason: str) -> None:
        """Close its connection, and tell it the reason."""
        tell(self.ref, Shutdown(reason))


class Listener:
    """All client connections of a node."""

    def __init__(
        self,
        services: Services,
        greeting: Greeting,
        config: ListenerConfig,
        *,
        sockets: Sockets = trio.socket,
    ) -> None:
        self._services = services
        self._greeting = greeting
        self._config = config
        self._sockets = sockets
        self._connections: dict[int, Client] = {}
        self._number = 0
        self.places = Places(config.connections_max, config.unauthenticated_max)
        self._is_closing = False
        self._blocked_reason: str | None = None
        self.budget = Budget(config.in_flight_bytes_total)

    @property
    def connections(self) -> int:
        """How many clients are connected."""
        return len(self._connections)

    @property
    def consumers(self) -> int:
        """How many consumers they have."""
        return self._services.counters.consumers

    def next_number(self) -> int:
        """Return a new session number, which also identifies the owner of exclusive queues."""
        self._number += 1
        return self._number

    def clients(self) -> list[Client]:
        """Return the clients that are connected, in the order in which they came."""
        return list(self._connections.values())

    async def bind(self, host: str, port: int) -> trio.socket.SocketType:
        """Return a socket bound to an address; clients are refused until `serve` listens on it.

        Raises:
            OSError: the address is in use or not ours.
        """
        infos = await self._sockets.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        family, kind, protocol, _, address = infos[0]
        listening = self._sockets.socket(family, kind, protocol)
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            await listening.bind(address)
        except BaseException:
            listening.close()
            raise
        return listening

    async def serve(
        self,
        listening: trio.socket.SocketType,
        *,
        dialect: Dialect,
        tls: Callable[[], ssl.SSLContext] | None = None,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen on a bound socket and serve clients, until it is closed and they are gone.

        tls: gives what the next client is shown and asked for; None: without TLS.
        """
        listening.listen(self._config.backlog)
        task_status.started()
        async with trio.open_nursery() as nursery:

            def take(
                client: trio.socket.SocketType, address: tuple[str, int], turn: trio.Event
            ) -> None:
                if self.places.is_full:
                    log.warning(
                        "refused a client, because the node has no room for more connections; "
                        "see limits.connections",
                        extra={"client": address[0]},
                    )
                    client.close()
                    return
                nursery.start_soon(
                    self._serve_client,
                    client,
                    address,
                    turn,
                    None if tls is None else tls(),
                    dialect,
                )

            await accept_all(listening, take)

    def _handshake(
        self,
        dialect: Dialect,
        stream: ClientStream,
        protocol: Codec,
        *,
        is_loopback: bool,
        address: str,
        name: str,
        certified: Callable[[], str] | None,
        told: Callable[[str, str, str | None], None] | None = None,
    ) -> Beginning[Any]:
        return dialect.beginning(
            stream,
            protocol,
            greeting=self._greeting,
            access=self._services.access,
            tallies=self._services.directory.tallies,
            is_loopback=is_loopback,
            address=address,
            name=name,
            certified=certified,
            told=told,
        )

    async def _log_in(self, handshake: Beginning[Any]) -> tuple[Session, list[Any]]:
        """Return who the client is, and what it sent ahead."""
        with trio.fail_after(self._config.handshake_timeout_s):
            return await handshake.run(self.next_number())

    def block(self, reason: str | None) -> None:
        """Tell all connections that alarms began (why) or ended (None)."""
        if reason != self._blocked_reason:
            self._blocked_reason = reason
            self.budget.is_memory_low = "memory" in (reason or "")
            for client in self._connections.values():
                tell(client.ref, Blocked(reason))

    async def close_all(self, reason: str) -> None:
        """Close all connections in the protocol's words, and wait for their ends.

        Who has not logged in yet is hung up on then: nothing is left that would serve it.
        """
        self._is_closing = True
        await drain(self._services.directory)
        clients = self.clients()
        for client in clients:
            client.close(reason)
        for client in clients:
            await client.ref.stopped()

    def catalog_changed(self, event: Event) -> None:
        """Close the connections whose user or virtual host the catalog has no more."""
        match event:
            case Deleted(User() | VirtualHost()) | Restored():
                for client in self._connections.values():
                    self._close_if_gone(client)

    def _close_if_gone(self, client: Client) -> None:
        model, session = self._services.catalog.model, client.session
        if model.vhost(session.vhost) is None:
            client.close(f"vhost '{session.vhost}' is deleted")
        elif model.user(session.user) is None:
            client.close(f"user '{session.user}' is deleted")

    async def _serve_client(
        self,
        client: trio.socket.SocketType,
        address: tuple[str, int],
        turn: trio.Event,
        tls: ssl.SSLContext | None,
        dialect: Dialect,
    ) -> None:
        try:
            await self._converse(client, address, turn, tls, dialect)
        except Exception:  # a bug ends this connection, not the node
            log.exception(
                "an error in Leveret ended a client's connection; please report the stack trace",
                extra={"client": address[0]},
            )
        finally:
            client.close()  # also where the node ends at once

    def _converse(
        self,
        client: trio.socket.SocketType,
        address: tuple[str, int],
        turn: trio.Event,
        tls: ssl.SSLContext | None,
        dialect: Dialect,
    ) -> Awaitable[None]:
        """Return what is to be awaited: a coroutine more is a call more at each wake-up."""

        async def connect(name: str) -> tuple[ClientStream, Callable[[], str] | None]:
            await turn.wait()
            if tls is None:
                return TcpStream(client), None
            has_heard = False
            secured = TlsStream(client, tls)
            try:
                with trio.fail_after(self._config.tls_handshake_timeout_s):
                    has_heard = bool(await client.recv(1, socket.MSG_PEEK))
                    await secured.shake_hands()
            except (trio.TooSlowError, *GONE) as error:
                _log_unfinished(name, error, has_heard=has_heard)
                raise HandshakeFailed from None
            if tls.verify_mode is ssl.CERT_NONE:
                return secured, None
            return secured, partial(user_of, secured.certificate, self._config.login_from)

        line = Line(dialect, _place(address), _place(client.getsockname()), tls is not None)
        return self._take(connect, line, is_loopback=_is_loopback(address[0]))

    async def serve_stream(
        self,
        stream: ClientStream,
        peer: tuple[str, int],
        here: tuple[str, int],
        dialect: Dialect,
        *,
        is_loopback: bool,
        is_tls: bool,
        certificate: bytes | None,
        on_login: Callable[[], None],
    ) -> None:
        """Serve a client that came by another server of this node, until it is gone.

        is_loopback: it is on this machine, so that those may log in who may from there alone.
        certificate: the client's, verified, in DER form.
        on_login: called once its user is known.
        """

        async def connect(_: str) -> tuple[ClientStream, Callable[[], str] | None]:
            if certificate is None:
                return stream, None
            return stream, partial(user_of, certificate, self._config.login_from)

        line = Line(dialect, peer, here, is_tls)
        await self._take(connect, line, is_loopback=is_loopback, on_login=on_login)

    async def _take(
        self,
        connect: Callable[[str], Awaitable[tuple[ClientStream, Callable[[], str] | None]]],
        line: Line,
        *,
        is_loopback: bool,
        on_login: Callable[[], None] = lambda: None,
    ) -> None:
        """Let a client in, and serve it until it is gone.

        connect: gives the stream, and what names the user in the client's certificate.
        """
        name, dialect = line.name, line.dialect
        handshake: Beginning[Any] | None = None
        try:
            with self.places.stranger() as place:
                stream, certified = await connect(name)
                with trio.fail_after(self._config.handshake_timeout_s):
                    dialect, begun = await dialect.of(stream)
                line = line._replace(dialect=dialect)
                protocol = dialect.codec(self._config.message_size_max)
                handshake = self._handshake(
                    dialect,
                    stream,
                    protocol,
                    is_loopback=is_loopback,
                    address=line.peer[0],
                    name=name,
                    certified=certified,
                    told=partial(line.tell_of_login, self._services.directory.news),
                )
                handshake.begun, handshake.bytes_max = begun, dialect.login_bytes_max
                session, ahead = await self._log_in(handshake)
            if place.cancelled_caught:
                return
        except HandshakeFailed:
            return
        except (trio.TooSlowError, *GONE) as error:
            if handshake is not None and handshake.is_being_checked:
                log.warning(
                    "refused a login, because the node could not check the password in time. Too "
                    "many clients are logging in at once",
                    extra={"connection": name, "setting": "amqp.handshake_timeout_s"},
                )
                return
            _log_unfinished(name, error, has_heard=handshake is not None and handshake.has_heard)
            return
        if self._is_closing:
            self._services.directory.tallies.leave(session.number)
            return
        on_login()
        news = self._services.directory.news
        try:
            line.tell_of_beginning(news, session, frame_max=protocol.frame_max)
            with self.places.known():
                await self._serve_session(line, session, ahead, protocol, stream)
        finally:
            self._services.directory.tallies.leave(session.number)
            tell_of_end(news, session)

    async def _serve_session(
        self,
        line: Line,
        session: Session,
        ahead: list[Any],
        protocol: Codec,
        stream: ClientStream,
    ) -> None:
        flow = Flow(self._config.in_flight_bytes_max, budget=self.budget)

        def arrived(ref: Ref[object]) -> None:
            client = Client(session, ref, line.peer, line.here, line.is_tls, flow)
            self._connections[session.number] = client
            self._close_if_gone(client)  # it may have lost its place while it came in
            if self._blocked_reason is not None:
                tell(ref, Blocked(self._blocked_reason))

        try:
            await serve(
                line.dialect, session, ahead, protocol, stream, flow, self._services, arrived
            )
        finally:
            self._connections.pop(session.number, None)
        await stream.close()
        log.info("client disconnected", extra={"connection": session.name})


def _log_unfinished(name: str, error: BaseException, *, has_heard: bool) -> None:
    """Log a handshake that came to no end.

    Load balancers connect to see whether the port is open, and say nothing.
    """
    log.log(
        logging.WARNING if has_heard else logging.DEBUG,
        "a client did not complete its login",
        extra={"connection": name, "reason": reason_of(error)},
    )


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return (mapped or address).is_loopback


def _place(address: object) -> tuple[str, int]:
    match address:
        case (str(host), int(port), *_):
            return host, port
        case _:
            return str(address), 0
