"""A connection over all its transports: handshake, restoring, and who gets what comes.

The states, over the life of a connection in robust mode:

    DOWN → SHAKING → RESTORING → READY → DOWN → …           until CLOSING → CLOSED

Channels begin when it is READY. In RESTORING what was declared before is declared again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from leveret.amqp import Delivery, Method, spec
from leveret.amqp.blocked import is_cut_off
from leveret.amqp.events import (
    Ack,
    ChannelFailed,
    ConnectionFailed,
    ContentReceived,
    Event,
    MethodReceived,
)
from leveret.amqp.fields import Value
from leveret.amqp.frames import HEARTBEAT
from leveret.amqp.states import ConnectionState
from leveret.client.errors import (
    AuthenticationRefused,
    ChannelClosed,
    ClientError,
    ConnectionClosed,
    ConnectionLost,
    Misuse,
    VirtualHostRefused,
    again,
    connection_error,
)

from .asked import Call
from .channel import CLOSE, CONTROL, ChannelCore
from .login import Login
from .message import BaseMessage
from .outcome import Outcome
from .restoring import Restoring
from .topology import Topology
from .wire import Wire

log = logging.getLogger("leveret.client")

_NUMBERS_MAX: Final = 65_535


class State(Enum):
    """Where a connection stands, see the module's first lines."""

    DOWN = auto()
    SHAKING = auto()
    RESTORING = auto()
    READY = auto()
    CLOSING = auto()
    CLOSED = auto()


class ConnectionCore:
    """One connection, without I/O. `wake` is called when there is something to be written."""

    def __init__(
        self,
        message_type: type[BaseMessage],
        *,
        is_robust: bool,
        publisher: str,
        wake: Callable[[], None],
    ) -> None:
        self.publisher = publisher
        """What the ids of this connection's publishers begin with; nobody else has it."""
        self.wire = Wire(is_robust=is_robust, wake=wake)
        self.state = State.DOWN
        self.error: ClientError | None = None
        """Why it is closed for good."""
        self.topology = Topology()
        self.channels: dict[int, ChannelCore] = {}
        self.heartbeat_s = 0
        self.server_properties: dict[str, Value] = {}
        self.blocked: str | None = None
        """Why the broker takes no publishes now."""
        self.unblocked: list[Outcome[None]] = []
        self.ready: Outcome[None] = Outcome()
        """Done when the connection is usable, or never will be."""
        self.interrupted: Outcome[None] = Outcome()
        """Done at the next loss of a usable transport that is to be replaced."""
        self.ended: list[Outcome[None]] = []
        """Who wants to know when it is closed for good."""
        self.was_ready = False
        """The present, or last, transport came as far as being usable."""
        self.delivered = 0
        self.recoveries = 0
        """How often the conversation was taken up on another transport."""
        self._may_be_full = False
        """A consumer was, when something came for it."""
        self._message_type = message_type
        self._login: Login | None = None
        self._secrets: list[Call] = []
        self._restoring: Restoring | None = None
        self._publishers = 0

    @property
    def is_running(self) -> bool:
        """Whether channels can talk."""
        return self.state is State.READY

    @property
    def is_closed(self) -> bool:
        """Whether it is closed for good."""
        return self.state is State.CLOSED

    @property
    def is_full(self) -> bool:
        """Whether consumers without acknowledgements have so much that reading should wait."""
        if self._may_be_full:
            self._may_be_full = any(
                consumer.is_full
                for channel in self.channels.values()
                for consumer in channel.consumers.present.values()
            )
        return self._may_be_full

    @property
    def is_cut_off(self) -> bool:
        """Whether the broker has said that it is away from the rest of its cluster."""
        return is_cut_off(self.blocked)

    @property
    def has_direct_reply_to(self) -> bool:
        """Whether the broker brings replies past all queues."""
        capabilities = self.server_properties.get("capabilities")
        return isinstance(capabilities, dict) and capabilities.get("direct_reply_to") is True

    # The transport

    def attach(self, login: Login) -> None:
        """A transport is there: begin the handshake on it."""
        assert self.state is State.DOWN
        self._login = login
        self.was_ready = False
        self.state = State.SHAKING
        self.wire.attach(self._message_type)

    def receive(self, data: bytes) -> None:
        """Take what the transport gave. See `wire.failure` afterwards."""
        if (
            self.state is State.SHAKING
            and self.wire.protocol.state is ConnectionState.GREETED
            and data[:1] not in {b"", _METHOD}
        ):
            known = (what for begin, what in _STRANGERS if data.startswith(begin))
            stranger = next(known, f"it answers {data[:20]!r}")
            self.wire.failure = ConnectionLost(
                f"the other side does not speak AMQP 0-9-1: {stranger}"
            )
            return
        for event in self.wire.protocol.receive_data(data):
            if isinstance(event, Delivery):
                channel = self.channels.get(event.channel)
                if channel is None:
                    continue
                consumer = channel.consumers.present.get(event.consumer_tag)
                if consumer is None:
                    channel.consumers.return_stray(event)
                    continue
                message: BaseMessage = event  # type: ignore[assignment]  # as we ask the parser
                settlements = message._settlements = channel.settlements
                message._properties = None
                self.delivered += 1
                if consumer.no_ack:
                    message._life = None
                    settlements.life.skip(event.delivery_tag)
                    self._may_be_full = self._may_be_full or consumer.is_full
                else:
                    message._life = settlements.life
                consumer.take(message)
                if consumer.notify is not None:
                    consumer.tell()
            else:
                self._event(event)

    def closed_silently(self) -> str:
        """Why the broker may have closed the transport without a word."""
        if self.state is not State.SHAKING:
            return "the broker closed the connection without giving a reason"
        assert self._login is not None
        suspicion = self._login.suspicion(self.wire.protocol.state)
        return f"the broker closed the connection during the handshake: {suspicion}"

    def too_slow(self, within_s: float) -> ConnectionLost:
        """What to give the transport up for when the handshake is not done in time."""
        text = f"the broker did not complete the handshake within {within_s:g} s"
        if self.wire.protocol.state is ConnectionState.GREETED:
            text += ": this port may not speak AMQP (15672 is for browsers, 5672 for AMQP)"
        return ConnectionLost(text)

    def beat(self) -> None:
        """Have a heartbeat written."""
        if self.state in _TALKING:
            self.wire.put(HEARTBEAT)

    def lost(self, error: ClientError) -> None:
        """The transport has gone, for `error`, unless there is a better reason."""
        error = self.wire.failure or error
        self.wire.failure = error
        self.wire.detach()
        was = self.state
        if was is State.CLOSED:
            return
        self.state = State.DOWN
        self._restoring = None
        for secret in self._secrets:
            secret.fail(
                ConnectionLost(f"{error}\nThe connection broke while the secret was being updated.")
            )
        self._secrets.clear()
        if was is State.CLOSING or not self.wire.is_robust or is_final(error):
            self.end(closed_by_program() if was is State.CLOSING else error)
            return
        if was is State.READY:
            self.ready = Outcome()
            self.recoveries += 1
        for channel in list(self.channels.values()):
            channel.lose(error)
        self._unblock()
        if was is State.READY:
            interrupted, self.interrupted = self.interrupted, Outcome()
            interrupted.succeed(None)

    def end(self, error: ClientError) -> None:
        """Close for good: all that waits fails with `error`."""
        if self.state is State.CLOSED:
            return
        self.state = State.CLOSED
        self.error = error
        for channel in list(self.channels.values()):
            channel.end(error)
        self.ready.fail(error)
        if self.ready.error is None:
            self.ready = Outcome()
            self.ready.fail(error)
        self._unblock()
        ended, self.ended = self.ended, []
        for outcome in ended:
            outcome.succeed(None)

    # Verbs

    def check(self) -> None:
        """Raises ClientError if the connection is closed."""
        if self.error is not None:
            raise again(self.error)
        if self.state is State.CLOSING:
            raise closed_by_program()

    def open_channel(
        self, *, confirms: bool, transactional: bool, publisher: tuple[str, int] | None = None
    ) -> ChannelCore:
        """Open a channel; see `opened` of what is returned.

        publisher: a name of the program's own for who publishes, and the first number.

        Raises:
            ClientError: the connection is closed, or has no channel left.
        """
        self.check()
        protocol = self.wire.protocol
        most = protocol.channel_max or _NUMBERS_MAX
        unused = (n for n in range(2, most + 1) if n not in self.channels)
        number = next((n for n in unused if not protocol.has_channel(n)), None)
        if number is None:
            channels_max = most - 1
            raise Misuse(
                f"this connection has reached its limit of {channels_max} channels. Close some, "
                "open another connection, or raise channel_max at the broker"
            )
        self._publishers += 1
        channel = self.channels[number] = ChannelCore(
            self.wire,
            self.topology,
            number,
            message_type=self._message_type,
            confirms=confirms,
            transactional=transactional,
            publisher=publisher or (f"{self.publisher}.{self._publishers}", 1),
            ended=self._forget,
        )
        if self.is_running:
            channel.begin()
        return channel

    def _forget(self, channel: ChannelCore) -> None:
        """A channel is closed for good. Its number is free once the broker has answered."""
        if self.channels.get(channel.number) is channel:
            del self.channels[channel.number]

    def update_secret(self, secret: str, reason: str) -> Call:
        """Tell the broker a new password or token before the old one expires."""
        self.check()
        method = spec.ConnectionUpdateSecret(new_secret=secret.encode(), reason=reason)
        call = Call(method, spec.ConnectionUpdateSecretOk)
        if self.is_running:
            self._secrets.append(call)
            self.wire.write(0, method)
        else:
            call.succeed(None)  # the next login says it
        return call

    def close(self) -> None:
        """Say goodbye; the state is CLOSED when the broker has answered."""
        if self.state in _TALKING:
            for channel in self.channels.values():
                channel.settlements.flush()
            self.state = State.CLOSING
            goodbye = spec.ConnectionClose(reply_code=200, reply_text="", class_id=0, method_id=0)
            self.wire.write(0, goodbye)
        else:
            self.end(closed_by_program())

    def forked(self, publisher: str) -> None:
        """Begin anew in a forked process: what was under way belongs to the parent."""
        self.publisher = publisher
        error = ConnectionLost(
            "the process was forked: only the parent process continues this operation"
        )
        self.lost(error)
        self.topology.forget_exclusive()
        for channel in self.channels.values():
            channel.forked(error, f"{publisher}.{channel.number}")

    # What the broker says

    def _event(self, event: Event) -> None:
        if isinstance(event, ConnectionFailed):
            self.wire.put(event.reply)
            self.wire.failure = ConnectionLost(
                f"the broker sent something that AMQP does not allow: {event.error}"
            )
            return
        channel = self.channels.get(event.channel)
        if isinstance(event, ChannelFailed):
            self.wire.put(event.reply)
            if channel is not None:
                channel.end(
                    ChannelClosed(
                        f"the broker sent something that AMQP does not allow: {event.error}"
                    )
                )
            return
        if event.channel == CONTROL and self._restoring is not None:
            channel = self._restoring.channel
        if isinstance(event, MethodReceived):
            if event.channel == 0:
                self._connection_method(event.method)
            elif channel is not None:
                self._channel_method(channel, event.method)
            else:
                self._finish_closing(event.channel, event.method)
        elif channel is not None and isinstance(event, Ack | ContentReceived):
            channel.receive(event)

    def _finish_closing(self, number: int, method: Method) -> None:
        """Complete the close of a channel for which the program has stopped waiting."""
        if isinstance(method, spec.ChannelClose):
            self.wire.write(number, spec.ChannelCloseOk())
        elif isinstance(method, spec.TxCommitOk | spec.TxRollbackOk):
            self.wire.write(number, CLOSE)  # it couldn't be sent before this answer

    def _channel_method(self, channel: ChannelCore, method: Method) -> None:
        match method:
            case spec.ChannelClose():
                channel.closed(method)
                if channel.error is None and self.state in _TALKING:
                    channel.begin()
            case spec.BasicCancel():
                consumer = channel.cancelled(method)
                if consumer is None:
                    return
                if self._restoring is None:
                    channel.consumers.lose(consumer)
                else:
                    self._restoring.revive(channel, consumer)
            case _:
                channel.receive(method)

    def _connection_method(self, method: Method) -> None:
        login = self._login
        assert login is not None
        match method:
            case spec.ConnectionStart():
                self._started(method, login)
            case spec.ConnectionTune():
                answer = login.tune_ok(method)
                self.heartbeat_s = answer.heartbeat
                self._say(answer)
                self.wire.payload_max = max((answer.frame_max or 1 << 30) - 8, 1)
                self._say(spec.ConnectionOpen(virtual_host=login.vhost))
            case spec.ConnectionOpenOk():
                self._restore()
            case spec.ConnectionSecure():
                self.wire.failure = AuthenticationRefused(
                    "the broker wants more than a user name and password, and this client does "
                    "not support that"
                )
            case spec.ConnectionClose():
                self._closed(method, login)
            case spec.ConnectionCloseOk():
                self.end(closed_by_program())
            case spec.ConnectionBlocked():
                self.blocked = method.reason or "no reason given"
                told = {"reason": self.blocked}
                log.warning(
                    "the broker has blocked publishing on this connection: %s",
                    self.blocked,
                    extra=told,
                )
            case spec.ConnectionUnblocked():
                self._unblock()
            case spec.ConnectionUpdateSecretOk() if self._secrets:
                self._secrets.pop(0).succeed(None)
            case _:
                self.wire.broken(f"the broker sent an unexpected {method.NAME}")

    def _started(self, start: spec.ConnectionStart, login: Login) -> None:
        self.server_properties = dict(start.server_properties)
        capabilities = start.server_properties.get("capabilities")
        known = capabilities if isinstance(capabilities, dict) else {}
        removes_duplicates = known.get("publisher_deduplication") is True
        self.wire.removes_duplicates = self.wire.is_robust and removes_duplicates
        try:
            answer = login.start_ok(start)
        except AuthenticationRefused as error:
            self.wire.failure = error
        else:
            self._say(answer)

    def _say(self, method: Method) -> None:
        """Answer in the handshake, and go on with what has been waiting for that."""
        self.wire.write(0, method)
        self.receive(b"")

    def _closed(self, close: spec.ConnectionClose, login: Login) -> None:
        """The broker closes the connection."""
        self.wire.write(0, spec.ConnectionCloseOk())
        code, text = close.reply_code, close.reply_text
        is_refusal = self.state is State.SHAKING
        error = login.refusal(code, text) if is_refusal else connection_error(code, text)
        self.wire.failure = error
        cause = close.class_id, close.method_id
        channels = list(self.channels.values())
        if self._restoring is not None:
            channels.append(self._restoring.channel)
        suspects = [(channel, channel.suspect(cause, text)) for channel in channels]
        found = [(*suspect, channel) for channel, suspect in suspects if suspect is not None]
        if found:
            _, call, channel = max(found, key=lambda one: one[0])
            # The others are taken up again, so this is not the connection's end.
            self.wire.failure = ConnectionLost(str(error), reply_code=code, reply_text=text)
            channel.blame(call, error)

    def _unblock(self) -> None:
        self.blocked = None
        waiting, self.unblocked = self.unblocked, []
        for outcome in waiting:
            outcome.succeed(None)

    # Restoring

    def _restore(self) -> None:
        """Declare everything again on a channel of our own, then have the channels begin."""
        self.state = State.RESTORING
        if not self.wire.is_robust:
            self._restored()
            return
        control = ChannelCore(
            self.wire,
            self.topology,
            CONTROL,
            message_type=self._message_type,
            confirms=False,
            transactional=False,
            publisher=("", 1),
            ended=self._forget,
        )
        self._restoring = Restoring(self.wire, control, self._restored)
        control.begin()
        self._restoring.begin()

    def _restored(self) -> None:
        self.state = State.READY
        self.was_ready = True
        for channel in list(self.channels.values()):
            if channel.error is None:
                channel.begin()
        self.ready.succeed(None)


_TALKING: Final = frozenset((State.RESTORING, State.READY))
"""States in which a channel can begin."""
_METHOD: Final = b"\x01"
"""What every frame with a method begins with, so what a broker does."""
_STRANGERS: Final = (
    (b"\x15\x03", "the port requires TLS: write amqps://"),
    (b"HTTP/", "this is an HTTP port; the AMQP port is usually 5672"),
)
"""What others than AMQP brokers answer to our first words."""


def is_final(error: ClientError) -> bool:
    """Whether another transport would meet the same refusal."""
    return isinstance(error, AuthenticationRefused | VirtualHostRefused)


def closed_by_program() -> ConnectionClosed:
    """What is said to whoever uses a connection that the program has closed."""
    return ConnectionClosed("the connection was closed by the program: open another one")
