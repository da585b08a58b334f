"""What the log-ins of all protocols have in common: what they are given, and how a user is found.

A log-in is a conversation in fixed order, so a coroutine under one deadline rather than an actor.
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, TypeVar

import trio

from leveret.actors import Pacer
from leveret.amqp import errors
from leveret.amqp.fields import decode_table
from leveret.broker.access import LoginRefused

from .codec import Codec

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator, Mapping

    from leveret.amqp.fields import Value
    from leveret.broker.access import Access
    from leveret.broker.clients.session import Session
    from leveret.broker.tallies import Tallies
    from leveret.catalog.model import User

    from .greeting import Greeting
    from .sockets import ClientStream

log = logging.getLogger(__name__)

CHUNK_BYTES: Final = 16_384
LOGIN_BYTES_MAX: Final = 64 * 1024

C = TypeVar("C", bound=Codec)


class HandshakeFailed(Exception):
    """The connection is to be closed; what there was to say is said."""


class Beginning(Generic[C]):
    """A client's way in."""

    def __init__(
        self,
        stream: ClientStream,
        protocol: C,
        *,
        greeting: Greeting,
        access: Access,
        tallies: Tallies,
        is_loopback: bool,
        address: str,
        name: str,
        certified: Callable[[], str] | None = None,
        told: Callable[[str, str, str | None], None] | None = None,
    ) -> None:
        """Begin with a connected client.

        address: the client's host, by which wrong passwords are counted.
        certified: gives the name of the user in the client's certificate, or raises LoginRefused;
            None: no certificate was asked for, and EXTERNAL is not offered.
        told: hears of a log-in: the name, the mechanism, and why it was refused or None.
        """
        self._stream = stream
        self._protocol = protocol
        self._greeting = greeting
        self._access = access
        self._tallies = tallies
        self._is_loopback = is_loopback
        self._address = address
        self._name = name
        self._certified = certified
        self._told = told
        self.begun = b""
        """What the client said before this began."""
        self.bytes_max = LOGIN_BYTES_MAX
        """Once the client has sent more, nothing more is read."""
        self._events: deque[Any] = deque()
        """Events that are decoded, but not handled yet."""
        self._received_bytes = 0
        self._pacer = Pacer()
        self.has_heard = False
        """The client said something: it doesn't only check whether the port is open."""
        self.is_being_checked = False
        """The client gave a password, and waits for the node to compare it."""
        self.mechanism = ""
        """How the client logged in."""
        self.allowed_mechanisms = greeting.mechanisms

    async def run(self, number: int) -> tuple[Session, list[Any]]:
        """Let the client in; return who it is, and what it sent ahead.

        number: the connection's; it is counted from now on, until its `Tallies.leave`.

        Raises:
            HandshakeFailed: it is not to be served; the reason is in the log.
        """
        raise NotImplementedError

    async def _peek(self) -> Any:  # noqa: ANN401 - each codec has its own types
        """Wait for the next event, and return it without removing it from `_events`."""
        while not self._events:
            await self._read()
        return self._events[0]

    async def _read(self) -> None:
        """Read once from the client, and add the completed events to `_events`."""
        data, self.begun = self.begun or await self._stream.receive(CHUNK_BYTES), b""
        if not data:
            level = logging.INFO if self.has_heard else logging.DEBUG
            log.log(
                level,
                "a client disconnected before it had logged in",
                extra={"connection": self._name},
            )
            raise HandshakeFailed
        self.has_heard = True
        self._events.extend(await self._decode(data))

    async def _decode(self, data: bytes) -> list[Any]:
        """Return the events that `data` completes.

        Raises:
            HandshakeFailed: the client had already sent too much.
        """
        if self._received_bytes > self.bytes_max:
            log.warning(
                "closed a client's connection, because the client sent too much before its login",
                extra={"connection": self._name, "limit_bytes": self.bytes_max},
            )
            raise HandshakeFailed
        self._received_bytes += len(data)
        with await self._pacer.admit(len(data) + self._protocol.unfinished_bytes):
            return self._protocol.receive_data(data)

    def _log_refusal(self, reason: object) -> None:
        extra = {"connection": self._name, "reason": str(reason)}
        log.warning("refused a client's connection", extra=extra)

    def _log_invalid(self, error: Exception) -> None:
        log.warning(
            "closed a client's connection before the login, because the client sent something "
            "invalid",
            extra={"connection": self._name, "reason": str(error)},
        )

    async def _refuse(self, reason: object, reply: bytes) -> NoReturn:
        """Log `reason`, send `reply`, and raise `HandshakeFailed`."""
        self._log_refusal(reason)
        await self._stream.send_all(reply)
        raise HandshakeFailed

    @contextmanager
    def _admit(self, number: int, user: str, vhost: str) -> Iterator[None]:
        """Count the connection against its limits. If the block raises, it is no longer counted.

        Raises:
            VirtualHostRefused: a limit is reached, or the user may not use the virtual host.
        """
        self._tallies.enter(number, user, vhost)
        try:
            self._access.check_vhost(user, vhost)
            yield
        except BaseException:
            self._tallies.leave(number)
            raise

    def _offered(self, *mechanisms: str) -> list[str]:
        """Return those of a protocol's mechanisms that this client can use."""
        unusable = {
            "EXTERNAL": self._certified is None,
            "ANONYMOUS": not self._greeting.anonymous_user,
        }
        return [
            one for one in mechanisms if one in self.allowed_mechanisms and not unusable.get(one)
        ]

    async def _if_allowed(self, mechanism: str, found: Coroutine[object, object, User]) -> User:
        if mechanism not in self.allowed_mechanisms:
            found.close()
            raise LoginRefused(
                f"the client asked for the login mechanism {mechanism!r}, which this node does "
                "not offer; see the setting amqp.login_mechanisms"
            )
        return await found

    async def _log_in_as(
        self, name: str, mechanism: str, found: Coroutine[object, object, User]
    ) -> str:
        """Return the name of the user that is `found`.

        A refusal always comes after the same time, so that it doesn't tell whether the user exists.

        name: what the client calls itself, as far as it can be read.

        Raises:
            LoginRefused: it is nobody; the text is for the log.
        """
        began_s = trio.current_time()
        self.mechanism = mechanism
        self.is_being_checked = True
        try:
            user = await self._if_allowed(mechanism, found)
        except LoginRefused as error:
            self.is_being_checked = False
            log.warning(
                "refused a client's login", extra={"connection": self._name, "reason": str(error)}
            )
            self._tell(name, mechanism, str(error))
            await trio.sleep_until(began_s + self._greeting.refused_login_delay_s)
            raise
        self.is_being_checked = False
        self._tell(user.name, mechanism, None)
        return user.name

    async def _authenticate(self, name: str | None, password: bytes | None) -> str:
        """Return the user of a name and password; without a name that of the client's certificate.

        Without either it is the one whom the node's settings name for that.

        Raises:
            LoginRefused: as `_log_in_as`.
        """
        if name:
            found = self._check(name, password or b"")
            return await self._log_in_as(name, "PLAIN", found)
        mechanism = "ANONYMOUS" if self._certified is None else "EXTERNAL"
        return await self._log_in_as("", mechanism, self._identify(has_password=bool(password)))

    async def _check(self, name: str, password: bytes) -> User:
        return await self._access.authenticate(
            name, password, is_loopback=self._is_loopback, address=self._address
        )

    async def _identify(self, *, has_password: bool = False) -> User:
        """Return the user of a client that gives no name."""
        if self._certified is not None:
            name = self._certified()
        elif has_password or not self._greeting.anonymous_user:
            raise LoginRefused("the client sent neither a user name nor a certificate")
        else:
            name = self._greeting.anonymous_user
        return self._access.identify(name, is_loopback=self._is_loopback)

    def _tell(self, user: str, mechanism: str, error: str | None) -> None:
        if self._told is not None:
            self._told(user, mechanism, error)


def claimed_name(mechanism: str, response: bytes) -> str:
    """Return the user name in a SASL response, or "" if it has none or is malformed."""
    try:
        return credentials(mechanism, response)[0]
    except LoginRefused:
        return ""


def credentials(mechanism: str, response: bytes) -> tuple[str, bytes]:
    """Return the user name and the password in a SASL response.

    Raises:
        LoginRefused: the mechanism is not offered, or the response is malformed.
    """
    if mechanism == "PLAIN":
        parts = response.split(b"\0")
        if len(parts) == 3 and not parts[0]:
            return parts[1].decode("utf-8", "surrogateescape"), parts[2]
    elif mechanism == "AMQPLAIN":
        try:
            table: Mapping[str, Value] = decode_table(
                len(response).to_bytes(4, "big") + response, 0
            )[0]
        except errors.AmqpError:
            table = {}
        match table:
            case {"LOGIN": str(name), "PASSWORD": str(password)}:
                return name, password.encode("utf-8", "surrogateescape")
    else:
        message = (
            f"the client asked for the login mechanism {mechanism!r}, which this node does not "
            "offer"
        )
        raise LoginRefused(message)
    message = f"the client sent malformed login data for the mechanism {mechanism}"
    raise LoginRefused(message)
