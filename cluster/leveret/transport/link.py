"""One established connection to one other node: its queue, writer, reader and pulse.

Owns: the order of bytes, the bound of the queue, the silence of the other side. Must not know:
who dials, what other links there are, who listens.

A large frame goes in parts, one at a time and between those of other channels; what is small
passes them. So nobody waits for the megabytes of another: a heartbeat least of all. Within a
channel the order stands: what is behind a large frame goes after its last part.

Each way is watched by itself: a side that has nothing to send sends an empty frame now and then,
and a side that hears no byte for long enough gives the link up. So a large payload under way,
however slow, is a sign of life; pings queued behind it need not arrive.

Between nodes that know `RESUME_FORMAT`, a link can move to another connection without losing or
reordering a byte. Each side acknowledges what it has received, and keeps what it has sent until
that is acknowledged. On the new connection, it first says at which offset it continues.
"""

from __future__ import annotations

import logging
import math
import struct
from collections import OrderedDict, deque
from typing import TYPE_CHECKING

import trio

from leveret.actors import this_turn

from . import envelope
from .errors import EnvelopeError
from .opening import REFUSED, read_exactly, refusal, say_refused
from .wire import WIRE_ERRORS, describe

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from .config import TransportConfig
    from .handshake import Hello
    from .identity import Address, NodeId
    from .wire import Wire

    Handler = Callable[[NodeId, object], None]

__all__ = ["RESUME_FORMAT", "Link", "tick_s"]

log = logging.getLogger("leveret.transport")


RESUME_FORMAT = 5
"""The first format in which nodes resume links and relay them."""

STALLED_TICKS = 2
"""A link is stalled if nothing got through in one direction for so many ticks."""

_ACK = "#ack"
_ACK_BYTES = 1 << 20
"""Received bytes are acknowledged with each tick, and whenever there are so many."""
_OFFSET = struct.Struct("<Q")
_STREAMS = 1 << 32


class _Lane:
    """What one channel has to send: the bodies of a large frame and of those behind it, in order.

    stream, offset: of the first one: its number, and how much of it has gone.
    """

    __slots__ = ("frames", "offset", "stream")

    def __init__(self) -> None:
        self.frames: deque[memoryview] = deque()
        self.offset = 0
        self.stream = 0


def tick_s(config: TransportConfig) -> float:
    """Return the seconds between two calls of `Link.tick`."""
    return config.ping_idle_s / 2


class Link:
    """A connection after its handshake. `run` until it fails; then it stays failed.

    session: the dial number of the link's first connection; 0 if the link can't be resumed.
    dial: the dial number of its present connection.
    welcome: the rest of the handshake, which is sent first.
    via: the node that relays the link; None if it is direct.
    """

    def __init__(
        self,
        wire: Wire,
        hello: Hello,
        handlers: Mapping[str, Handler],
        config: TransportConfig,
        *,
        dial: int,
        can_resume: bool,
        welcome: bytes,
    ) -> None:
        self.dial = dial
        self.session = dial if can_resume else 0
        self.via: NodeId | None = wire.via
        self.hello = hello
        self.node: NodeId = hello.identity.node
        self.remote: Address = wire.remote
        self.failure: str | None = None
        """Why the link is of no more use. Once set, nothing is queued or handed on."""
        self._wire = wire
        self._handlers = handlers
        self._config = config
        self._scope = trio.CancelScope()

        self._out = bytearray()
        self._lanes: OrderedDict[str, _Lane] = OrderedDict()
        """Channels with a large frame under way; the first one sends the next part."""
        self._lanes_bytes = 0
        self._streams = 0
        self._sending_bytes = len(welcome)  # of the batch with the socket; a frame may be cut
        self._rest = memoryview(welcome)  # of a batch that went in part
        self._writer = trio.lowlevel.ParkingLot()
        self._turn = this_turn()

        self._heard = True
        self._silent_ticks = 0
        self._silent_ticks_max = math.ceil(config.silence_s / tick_s(config))
        self._has_queued = True
        self._last_words: str | None = None
        self._has_warned = False
        self._decoder = envelope.Decoder(
            frame_max_bytes=config.frame_max_bytes, unfinished_max_bytes=config.queue_limit_bytes
        )

        self._unacked = bytearray()
        self._acked_bytes = 0
        self._received_bytes = 0
        self._ack_at_bytes = _ACK_BYTES if can_resume else math.inf
        self._has_stale_ack = False
        self._stale_ticks = 0
        """Ticks in which the other side said that it had received nothing new."""
        self._next: tuple[Wire, bytes] | None = None
        self._previous: list[Wire] = []
        """Kept open until the other side has moved too, or it would take the link for closed."""

    @property
    def is_stalled(self) -> bool:
        """Whether the connection has stopped carrying data, in one direction or in both."""
        is_silent = not self._heard and self._silent_ticks >= STALLED_TICKS
        return is_silent or self._stale_ticks >= STALLED_TICKS

    @property
    def can_relay(self) -> bool:
        """Whether the link is direct and working, so that a tunnel may use it."""
        return self.via is None and self.failure is None and not self.is_stalled

    def resume(self, wire: Wire, *, dial: int, welcome: bytes) -> None:
        """Move to another connection, on which the handshake has named this link's session."""
        if self._next is not None:
            self._next[0].close()
        self._next = wire, welcome
        self.dial = dial
        self.via = wire.via
        self._silent_ticks = self._stale_ticks = 0
        self._has_stale_ack = False
        self._scope.cancel()

    @property
    def queued_bytes(self) -> int:
        """Bytes that the socket has not taken yet; the batch under way counts whole."""
        return len(self._out) + self._lanes_bytes + self._sending_bytes

    def queue(self, channel: str, payload: object, *, is_urgent: bool = True) -> bool:
        """Encode now, send with whatever else is queued by then; False if the link has failed.

        is_urgent: False if it may wait for something that is, or for `tick`.

        Raises:
            EnvelopeError: the payload cannot be sent at all (see `envelope.append_frame`).
        """
        if self.failure is not None:
            return False
        out, config = self._out, self._config
        start = len(out)
        envelope.append_frame(out, channel, payload, frame_max_bytes=config.frame_max_bytes)
        if len(out) - start > config.whole_bytes_max or (self._lanes and channel in self._lanes):
            self._set_aside(channel, start)
        if is_urgent:
            self._has_queued = True
            if self._writer and not self._turn.at_end(self._write_now):
                self._writer.unpark()
        queued_bytes = len(self._out) + self._lanes_bytes + self._sending_bytes
        if queued_bytes > config.queue_limit_bytes:
            self.fail(
                f"the other node reads too slowly: more than {config.queue_limit_bytes} bytes "
                "are waiting for it"
            )
            return False
        return True

    def _set_aside(self, channel: str, start: int) -> None:
        """Have the frame that was appended last go in the channel's lane."""
        out, body_start = self._out, start + envelope.LENGTH.size
        # What is smaller is copied: a frame may have 100 MB, and what is before it would stay in
        # memory as long as a frame that refers to it.
        if start < len(out) - start:
            self._out, body = out[:start], memoryview(out)[body_start:]
        else:
            body = memoryview(out[body_start:])
            del out[start:]
        self._lanes.setdefault(channel, _Lane()).frames.append(body)
        self._lanes_bytes += len(body)

    def fail(self, reason: str) -> None:
        """Give the link up; the first reason stands. `run` returns soon."""
        if self.failure is None:
            self.failure = reason
            self._out, self._unacked = bytearray(), bytearray()
            self._lanes.clear()
            self._lanes_bytes = 0
            self._scope.cancel()

    def tick(self) -> None:
        """Count silence and show life. Called every `tick_s`.

        Ticks are counted, not seconds: after a pause of this very process (a stop, a long
        collection) one tick has passed, and what came meanwhile is read before the next.
        """
        self._silent_ticks = 0 if self._heard else self._silent_ticks + 1
        self._heard = False
        if self._silent_ticks >= self._silent_ticks_max:
            self.fail(f"the other node sent nothing for {self._config.silence_s:g} s")
            return
        if self.session:
            self._stale_ticks += self._has_stale_ack
            self._has_stale_ack = False
            self._send_ack()
        elif not self._has_queued and not self._sending_bytes and self.failure is None:
            self._out += envelope.SIGN_OF_LIFE
            self._writer.unpark()
        self._has_queued = False

    async def run(self) -> None:
        """Send and receive until the link fails; then `failure` has the reason."""
        while self.failure is None:
            if self._next is not None:
                self._previous.append(self._wire)
                (self._wire, welcome), self._next = self._next, None
                self._rest = memoryview(welcome + _OFFSET.pack(self._acked_bytes) + self._unacked)
                self._sending_bytes = len(self._rest)
            with trio.CancelScope() as self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write)
                    # In a task of its own: all that is between a task's first call and its wait is
                    # gone through each time that it goes on.
                    nursery.start_soon(self._read)

    async def say_last_words(self) -> None:
        """Tell the other side of its mistake, if it made one and the stream allows."""
        if self._last_words is not None and not self._sending_bytes:
            await say_refused(self._wire, self._last_words)

    def close(self) -> None:
        """Close the connection."""
        self._wire.close()
        self._close_previous()
        if self._next is not None:
            self._next[0].close()

    def _close_previous(self) -> None:
        while self._previous:
            self._previous.pop().close()

    def _send_ack(self) -> None:
        self._ack_at_bytes = self._received_bytes + _ACK_BYTES
        self.queue(_ACK, self._received_bytes)

    def _receive_ack(self, offset: object) -> None:
        if not isinstance(offset, int) or not 0 <= offset - self._acked_bytes <= len(self._unacked):
            self.fail("the other node acknowledged data that this node has not sent")
            return
        self._has_stale_ack = offset == self._acked_bytes
        if not self._has_stale_ack:
            del self._unacked[: offset - self._acked_bytes]
            self._acked_bytes, self._stale_ticks = offset, 0

    def _write_now(self) -> None:
        """Send what a turn had to say at once, and wake the writer only if it does not all go."""
        if not self._writer or self.failure is not None:
            return
        if self._out and not self._lanes:
            batch, self._out = self._out, bytearray()
            if self.session:
                self._unacked += batch
            try:
                sent = self._wire.send_now(batch)
            except WIRE_ERRORS as error:
                self.fail(describe(error))
                return
            if sent == len(batch):
                return
            self._rest = memoryview(batch)[sent:]
            self._sending_bytes = len(self._rest)
        self._writer.unpark()

    async def _write(self) -> None:
        wire = self._wire
        try:
            while True:
                if not self._out and not self._lanes and not self._rest:
                    await self._writer.park()
                if self._rest:
                    rest, self._rest = self._rest, memoryview(b"")
                    await wire.send_all(rest)
                batch, self._out = self._out, bytearray()
                if self._lanes:
                    self._add_part(batch)
                if self.session:
                    self._unacked += batch
                self._sending_bytes = len(batch)
                await wire.send_all(batch)
                self._sending_bytes = 0
        except WIRE_ERRORS as error:
            self.fail(describe(error))

    def _add_part(self, batch: bytearray) -> None:
        """Append the next part of the lane whose turn it is."""
        channel, lane = self._lanes.popitem(last=False)
        frame = lane.frames[0]
        if not lane.offset:
            self._streams = lane.stream = (self._streams + 1) % _STREAMS
        end = min(lane.offset + self._config.part_bytes, len(frame))
        is_last = end == len(frame)
        envelope.append_part(batch, lane.stream, frame[lane.offset : end], is_last=is_last)
        self._lanes_bytes -= end - lane.offset
        lane.offset = 0 if is_last else end
        if is_last:
            lane.frames.popleft()
            self._add_whole(batch, lane.frames)
        if lane.frames:
            self._lanes[channel] = lane  # behind the others

    def _add_whole(self, batch: bytearray, frames: deque[memoryview]) -> None:
        """Append what waited behind a large frame, up to the next one.

        In parts it would take a turn for each frame, and a lane that gets more than that meanwhile
        would never come to its end.
        """
        small_max = self._config.whole_bytes_max - envelope.LENGTH.size
        while frames and len(frames[0]) <= small_max:
            body = frames.popleft()
            self._lanes_bytes -= len(body)
            batch += envelope.LENGTH.pack(len(body))
            batch += body

    async def _read(self) -> None:
        wire, config = self._wire, self._config
        size_max, turn, decoder = config.receive_bytes, this_turn(), self._decoder
        try:
            if self._previous:
                await self._skip_received()
            while chunk := await wire.receive(size_max):
                self._heard = True
                size = len(chunk)
                self._received_bytes += size
                if self._received_bytes >= self._ack_at_bytes:
                    self._send_ack()
                # A large buffer costs time even if little arrives, so its size follows the traffic.
                size_max = config.receive_bytes * (1 if size < config.receive_bytes else 4)
                messages = decoder.feed(chunk)
                with turn:
                    self._hand_on(messages)
            self.fail("the other node closed the connection")
        except EnvelopeError as error:
            self._last_words = str(error)
            self.fail(f"the other node sent invalid data: {error}")
        except WIRE_ERRORS as error:
            self.fail(describe(error))

    async def _skip_received(self) -> None:
        """Skip the bytes of a new connection that have already arrived on an earlier one."""
        (offset,) = _OFFSET.unpack(await read_exactly(self._wire, _OFFSET.size))
        self._close_previous()
        if offset > self._received_bytes:
            raise EnvelopeError("it resumed the connection after a gap")
        while offset < self._received_bytes:
            size = min(self._received_bytes - offset, self._config.receive_bytes)
            offset += len(await read_exactly(self._wire, size))
            self._heard = True

    def _hand_on(self, messages: Sequence[envelope.Message]) -> None:
        handlers, node = self._handlers, self.node
        for channel, payload in messages:
            # A handler may have made the link fail: by what it sent, or by removing the peer.
            if self.failure is not None:
                return
            handler = handlers.get(channel)
            if handler is not None:
                handler(node, payload)
            else:
                self._unhandled(channel, payload)

    def _unhandled(self, channel: str, payload: object) -> None:
        if channel == _ACK:
            self._receive_ack(payload)
        elif channel == REFUSED:
            self.fail(f"the other node refused this node: {refusal(payload)}")
        elif not self._has_warned:  # another version may have channels that this one lacks
            self._has_warned = True
            log.warning(
                "ignoring messages of an unknown type from another node, which probably runs a "
                "different version",
                extra={"peer": self.node, "channel": channel[:64]},
            )
