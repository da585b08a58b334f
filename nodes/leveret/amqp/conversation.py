"""What a frame means where the conversation stands, by the tables of `states`; and what we say.

It owns the states, the limits that were agreed on, and the content in assembly.
"""

from __future__ import annotations

from typing import Final

from leveret.amqp import errors, frames, spec
from leveret.amqp.content import BEGUN_BYTES, Assembly
from leveret.amqp.errors import AmqpError
from leveret.amqp.events import (
    Ack,
    ContentReceived,
    Delivery,
    Event,
    MethodReceived,
    Publish,
)
from leveret.amqp.messages import parse_publish
from leveret.amqp.method import Method
from leveret.amqp.states import (
    ANSWERABLE,
    CHANNEL,
    CONNECTION,
    ENDING,
    SPEAKER,
    WORDS,
    ChannelState,
    ConnectionState,
    Role,
)

FRAME_MAX_INITIAL: Final = 4096
"""Octets a frame may have before tune-ok. Spec: 4.2.3, frame-min-size; RabbitMQ 3.10 the same."""

MESSAGE_SIZE_MAX: Final = 128 * 1024 * 1024
"""Octets of a body, by default; a larger one is channel error 406. RabbitMQ 3's default, which a
client takes from any broker; a node has a smaller one of its own."""

UNFINISHED_BYTES_MAX: Final = 256 << 20
"""Octets that a connection may hold of unfinished messages, over all channels, besides the largest
message. Without it 2,047 channels could each hold one octet less than a message; beyond it: error
506."""

TOLD_FROM: Final = 128 * 1024
"""Octets of a message whose publish is an event of its own before the body comes, as
`MethodReceived`, so that it can be refused unread."""

_PUBLISH: Final = spec.BasicPublish.ID.to_bytes(4, "big")
_CLOSES: Final = frozenset((spec.ConnectionClose.ID, spec.ConnectionCloseOk.ID))


class _Channel:
    """A channel that is not closed: its state, and the content it is in the middle of."""

    __slots__ = ("content", "state")

    def __init__(self) -> None:
        self.state = ChannelState.OPEN
        self.content: Assembly | None = None


class Conversation:
    """The states of a connection and of its channels, and what a frame means in them.

    state: where the conversation stands; frame_max, channel_max: as negotiated, 0 = no limit.
    """

    role: Role

    def __init__(self, *, message_size_max: int = MESSAGE_SIZE_MAX) -> None:
        self.state = ConnectionState.NEW
        self.frame_max = FRAME_MAX_INITIAL
        self.channel_max = 0
        self._message_size_max = message_size_max
        self._unfinished_max = message_size_max + UNFINISHED_BYTES_MAX
        self.unfinished_bytes = 0
        """What is here of messages that are not whole yet; 0: there are none."""
        self._channels: dict[int, _Channel] = {}
        # Channels on which a method may come next: open, and not in the middle of content.
        self._idle: set[int] = set()
        self._is_deaf = False
        """The stream lost its framing, or the conversation is over: nothing more is read."""
        self._payload_max = FRAME_MAX_INITIAL

    @property
    def is_waiting_for_us(self) -> bool:
        """It is our turn in the handshake: nothing is parsed until we have answered."""
        return SPEAKER.get(self.state) is self.role

    @property
    def open_channels(self) -> int:
        """Channels that are open or closing."""
        return len(self._channels)

    def has_channel(self, number: int) -> bool:
        """Whether a channel number is in use: it stays so until both sides have closed it."""
        return number in self._channels

    # One frame

    def _frame(self, kind: int, channel: int, payload: bytes) -> Event | None:
        """Take one frame by the states' rules; the event it completes, if any."""
        if self.state in ENDING:
            return self._frame_while_ending(kind, channel, payload)
        if kind == 1:
            if len(payload) < 4:
                raise frames.unknown_frame(kind, payload)
            if channel == 0:
                return self._method_of_connection(payload)
        elif kind == 2:
            if len(payload) < 12:
                raise frames.unknown_frame(kind, payload)
        elif kind == 8 and not payload:
            if channel == 0:
                return None
        elif kind != 3:
            raise frames.unknown_frame(kind, payload)
        if channel == 0:
            raise frames.misplaced_frame(kind, payload)
        if kind == 8 or self.state is not ConnectionState.RUNNING:
            raise frames.misplaced_frame(kind, payload)
        return self._frame_of_channel(kind, channel, payload)

    def _frame_while_ending(self, kind: int, channel: int, payload: bytes) -> Event | None:
        """Once a close has been sent or received only closes count; the rest is dropped."""
        if kind != 1 or channel != 0 or int.from_bytes(payload[:4], "big") not in _CLOSES:
            return None
        method = spec.decode_method(payload)
        state = CONNECTION.get((self.state, self.role.peer, method.ID))
        if state is None:
            return None
        self._enter(state)
        return MethodReceived(0, method)

    def _method_of_connection(self, payload: bytes) -> Event:
        method = spec.decode_method(payload)
        state = CONNECTION.get((self.state, self.role.peer, method.ID))
        if state is None:
            raise errors.channel_error(
                f"unexpected method in connection state {WORDS[self.state]}",
                method.CLASS_ID,
                method.METHOD_ID,
            )
        self._check(method)
        self._enter(state)
        self._settle(method)
        return MethodReceived(0, method)

    def _frame_of_channel(self, kind: int, number: int, payload: bytes) -> Event | None:
        channel = self._channels.get(number)
        if channel is not None and channel.state is not ChannelState.OPEN:
            return self._frame_of_closing_channel(kind, number, channel, payload)
        if channel is not None and channel.content is not None:
            return self._content(kind, number, channel, payload)
        if kind != 1:
            raise errors.unexpected_frame("expected method frame, got non method frame instead")
        if channel is not None and payload[:4] == _PUBLISH and self.role is Role.SERVER:
            if parse_publish(payload) is None:
                raise errors.malformed_arguments(payload[4:], 60, 40)
            self._expect_content(number, channel, Assembly(payload, 60, 40))
            return None
        method = spec.decode_method(payload)
        if channel is None:
            return self._open(number, method)
        self._check_sender(method)
        if method.HAS_CONTENT:
            assembly = Assembly(method, method.CLASS_ID, method.METHOD_ID)
            self._expect_content(number, channel, assembly)
            return None
        if isinstance(method, spec.BasicAck):
            return Ack(number, method.delivery_tag, method.multiple)
        self._move(number, self.role.peer, method)
        return MethodReceived(number, method)

    def _frame_of_closing_channel(
        self, kind: int, number: int, channel: _Channel, payload: bytes
    ) -> Event | None:
        """Everything is dropped but what moves the closing on."""
        if kind != 1:
            return None
        method_id = int.from_bytes(payload[:4], "big")
        if (channel.state, self.role.peer, method_id) not in CHANNEL:
            return None
        method = spec.decode_method(payload)
        self._move(number, self.role.peer, method)
        return MethodReceived(number, method)

    def _open(self, number: int, method: Method) -> Event:
        """A method on a channel that is not open."""
        opened = len(self._channels)
        if self.role is Role.SERVER and 0 < self.channel_max <= opened:
            # RabbitMQ counts channels and lets their numbers be any.
            raise errors.not_allowed(
                f"number of channels opened ({opened}) has reached the negotiated "
                f"channel_max ({self.channel_max})"
            )
        if self.role is Role.CLIENT or not isinstance(method, spec.ChannelOpen):
            raise errors.channel_error("expected 'channel.open'", method.CLASS_ID, method.METHOD_ID)
        self._move(number, Role.CLIENT, method)
        return MethodReceived(number, method)

    def _check_sender(self, method: Method) -> None:
        """Refuse a method on an open channel that this peer may not send now."""
        if isinstance(method, spec.ChannelOpen) and self.role is Role.SERVER:
            raise errors.channel_error(
                "second 'channel.open' seen", method.CLASS_ID, method.METHOD_ID
            )
        allowed = method.FROM_CLIENT if self.role is Role.SERVER else method.FROM_SERVER
        if (
            not allowed
            or method.CLASS_ID == spec.ConnectionOpen.CLASS_ID
            or isinstance(method, spec.ChannelCloseOk)
        ):
            raise spec.unimplemented(method)

    # Content

    def _expect_content(self, number: int, channel: _Channel, assembly: Assembly) -> None:
        channel.content = assembly
        self.unfinished_bytes += BEGUN_BYTES
        self._idle.discard(number)

    def _content(self, kind: int, number: int, channel: _Channel, payload: bytes) -> Event | None:
        assembly = channel.content
        assert assembly is not None
        is_announced = not assembly.header
        whole = assembly.add(kind, payload, message_size_max=self._message_size_max)
        self.unfinished_bytes += len(payload)
        if not whole:
            if self.unfinished_bytes > self._unfinished_max:
                raise errors.resource_error(
                    f"unfinished messages exceed {self._unfinished_max} octets"
                )
            if is_announced and assembly.missing > TOLD_FROM and isinstance(assembly.method, bytes):
                return MethodReceived(number, spec.decode_method(assembly.method))
            return None
        self.unfinished_bytes -= assembly.kept_bytes
        body = assembly.body()
        channel.content = None
        self._idle.add(number)
        if isinstance(assembly.method, bytes):
            publish = parse_publish(assembly.method)
            assert publish is not None, "it was checked when it came"
            return Publish(number, *publish, assembly.header, body)
        return self._content_received(number, assembly.method, assembly.header, body)

    def _content_received(
        self, number: int, method: Method, header: bytes, body: bytes
    ) -> ContentReceived | Delivery:
        """The event for content that came frame by frame; for the roles to refine."""
        return ContentReceived(number, method, header, body)

    # States

    def _enter(self, state: ConnectionState) -> None:
        """Change the connection's state; its end is the end of its channels."""
        self.state = state
        if state in ENDING:
            self._channels.clear()
            self._idle.clear()
            self.unfinished_bytes = 0
            self._is_deaf = self._is_deaf or state is ConnectionState.CLOSED

    def _move(self, number: int, sender: Role, method: Method) -> None:
        """Let `method` change the state of its channel, if it does."""
        channel = self._channels.get(number)
        before = ChannelState.CLOSED if channel is None else channel.state
        after = CHANNEL.get((before, sender, method.ID))
        if after is None or after is before:
            return
        if after is ChannelState.CLOSED:
            del self._channels[number]
            return
        if channel is None:
            channel = self._channels[number] = _Channel()
            self._idle.add(number)
        elif before is ChannelState.OPEN:
            self._idle.discard(number)
            if channel.content is not None:
                self.unfinished_bytes -= channel.content.kept_bytes
                channel.content = None
        channel.state = after

    def _check(self, method: Method) -> None:
        """Refuse what a method of the handshake proposes; for the roles to fill.

        Raises:
            AmqpError: the proposal is not acceptable.
        """

    def _settle(self, method: Method) -> None:
        """Adopt the limits that a tune-ok, sent or received, has settled."""
        if isinstance(method, spec.ConnectionTuneOk):
            self.frame_max = method.frame_max
            # RabbitMQ lets a payload have frame_max octets, eight more than the letter: some
            # clients count so. Without a limit a frame is as large as a message may be.
            self._payload_max = method.frame_max or max(self._message_size_max, FRAME_MAX_INITIAL)
            self.channel_max = method.channel_max

    # Failing

    def fail(self, error: AmqpError, channel: int = 0) -> bytes:
        """Close what `error` closes, the channel or the connection; the octets to write.

        b"" if the connection is not far enough for an answer: then just close the socket. Also
        b"" if we closed it before, or the channel is gone.
        """
        close = (error.reply_code, error.reply_text, error.class_id, error.method_id)
        if channel and error.scope == "channel":
            known = self._channels.get(channel)
            if known is None or (known.state, self.role, spec.ChannelClose.ID) not in CHANNEL:
                return b""
            return self.send_method(channel, _close_of(spec.ChannelClose, *close))
        if self.state not in ANSWERABLE:
            if self.state not in ENDING:
                self._enter(ConnectionState.CLOSED)
            return b""
        return self.send_method(0, _close_of(spec.ConnectionClose, *close))

    # Sending

    def send_method(self, channel: int, method: Method) -> bytes:
        """The frame of a method without content; moves the states.

        Raises:
            ValueError: an argument does not fit its wire type.
        """
        octets = frames.encode_method(channel, method.encode())
        if channel:
            if method.CLASS_ID == spec.ChannelOpen.CLASS_ID:
                self._move(channel, self.role, method)
        else:
            state = CONNECTION.get((self.state, self.role, method.ID))
            # A close may cross the peer's; anything else out of order is our own mistake.
            assert state is not None or self.state in ENDING, (self.state, method)
            if state is not None:
                self._enter(state)
            self._settle(method)
        return octets

    def send_content(
        self, channel: int, method: Method, header: bytes, body: bytes | memoryview
    ) -> bytes:
        """The frames of a method with content, none longer than the negotiated frame_max.

        header: the content header payload, which states the size of `body`.
        """
        return frames.encode_content(channel, method.encode(), header, body, self.frame_max)


def _close_of(
    cls: type[spec.ChannelClose | spec.ConnectionClose],
    reply_code: int,
    reply_text: str,
    class_id: int,
    method_id: int,
) -> Method:
    return cls(reply_code=reply_code, reply_text=reply_text, class_id=class_id, method_id=method_id)
