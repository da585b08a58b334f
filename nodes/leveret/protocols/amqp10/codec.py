"""Frames in octets, and messages out of them. Pure.

Whole messages come out: parts of one are kept here, by the link that they came on.

Spec: AMQP 1.0, 2.3 and 2.6.14.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

from .errors import FRAMING, INTERNAL, Failure
from .performatives import Composite, Detach, End, Transfer, read
from .states import TRANSITIONS, Heading, State

FRAME_MIN: Final = 512
"""What every party must take."""
FRAME_MAX: Final = 131_072
"""What we take."""
FRAME_MAX_AT_FIRST: Final = 8_192
"""What we take before `open`."""
HEADING_BYTES: Final = 8
UNFINISHED_MAX: Final = 256
"""Messages of which a part is here; each is of another link."""
PART_BYTES_MIN: Final = 4_096
"""Smaller parts of a message are joined at once: each part takes memory, even an empty one."""

_HEAD: Final = Struct(">IBBH")
_SASL: Final = 1
EMPTY_FRAME: Final = _HEAD.pack(8, 2, 0, 0)
"""Says that somebody is there."""


class Said(NamedTuple):
    """What a client said on a channel."""

    channel: int
    what: Composite


class Message(NamedTuple):
    """A message of a client, or the news that a part of one came (`payload` is None).

    first: what its first transfer said. is_too_large: its octets are not kept.
    """

    channel: int
    first: Transfer
    payload: bytes | None
    is_too_large: bool = False
    is_aborted: bool = False


class Failed(NamedTuple):
    """Nothing more can be understood of this client."""

    error: Failure


Event = Heading | Said | Message | Failed


class _Unfinished:
    """A message of which a part is here."""

    __slots__ = ("first", "parts", "size_bytes")

    def __init__(self, first: Transfer) -> None:
        self.first = first
        self.parts: list[bytes] = []
        self.size_bytes = 0


class Decoder:
    """Makes a client's octets into events."""

    def __init__(self, message_size_max: int) -> None:
        self.message_size_max = message_size_max
        self._data = bytearray()
        self._unfinished: dict[tuple[int, int], _Unfinished] = {}
        """By channel and handle."""
        self._kept_bytes = 0
        self.state = State.NEW

    @property
    def unfinished_bytes(self) -> int:
        """What is here of frames and messages that are not whole yet."""
        return len(self._data) + self._kept_bytes

    def receive(self, data: bytes) -> list[Event]:
        """Return what `data` ends, in order; never raises."""
        self._data += data
        events: list[Event] = []
        at = 0
        try:
            while self.state is not State.CLOSED:
                if self.state in {State.NEW, State.AGAIN}:
                    size = HEADING_BYTES
                    if len(self._data) - at < size:
                        break
                    events.append(self._heading(bytes(self._data[at : at + size])))
                else:
                    if len(self._data) - at < 4:
                        break
                    size = int.from_bytes(self._data[at : at + 4], "big")
                    self._check_size(size)
                    if len(self._data) - at < size:
                        break
                    event = self._frame(bytes(self._data[at : at + size]))
                    if event is not None:
                        events.append(event)
                at += size
        except Failure as error:
            self.state = State.CLOSED
            events.append(Failed(error.ending("connection")))
        if self.state is State.CLOSED:
            self._data.clear()
            self._unfinished.clear()
            self._kept_bytes = 0
        else:
            del self._data[:at]
        return events

    def _move(self, said: object, name: str) -> None:
        after = TRANSITIONS[self.state].get(said)
        if after is None:
            raise Failure(INTERNAL, f"unexpected {name}")
        self.state = after

    def _heading(self, octets: bytes) -> Heading:
        try:
            heading = Heading(octets)
        except ValueError:
            raise Failure(FRAMING, f"the protocol header {octets!r} is not supported") from None
        self._move(heading, f"protocol header {octets!r}")
        return heading

    def _check_size(self, size: int) -> None:
        size_max = FRAME_MAX if self.state is State.RUNNING else FRAME_MAX_AT_FIRST
        if size > size_max:
            raise Failure(
                FRAMING, f"frame size ({size} bytes) > maximum frame size ({size_max} bytes)"
            )
        if size < _HEAD.size:
            raise Failure(FRAMING, f"frame size ({size} bytes) < 8 bytes")

    def _frame(self, frame: bytes) -> Event | None:
        size, offset, kind, channel = _HEAD.unpack_from(frame)
        start = 4 * offset
        if not _HEAD.size <= start <= size:
            raise Failure(FRAMING, f"the frame's data offset {offset} lies outside the frame")
        if kind != (_SASL if self.state is State.SASL else 0):
            raise Failure(FRAMING, f"unexpected frame type {kind}")
        if start == size:
            return None
        said, end = read(frame, start)
        self._move(type(said), type(said).__name__.lower())
        if type(said) is Transfer:
            return self._transfer(channel, said, frame[end:])
        if type(said) is Detach:
            self._drop((channel, said.handle))
        elif type(said) is End:
            for place in [place for place in self._unfinished if place[0] == channel]:
                self._drop(place)
        return Said(channel, said)

    def _transfer(self, channel: int, said: Transfer, payload: bytes) -> Message:
        place = channel, said.handle
        message = self._unfinished.get(place)
        if message is None:
            if not said.more and not said.aborted and len(payload) <= self.message_size_max:
                return Message(channel, said, payload)
            if len(self._unfinished) >= UNFINISHED_MAX:
                raise Failure(
                    FRAMING,
                    f"the client has more than {UNFINISHED_MAX} unfinished message transfers at "
                    "the same time",
                )
            message = self._unfinished[place] = _Unfinished(said)
            self._kept_bytes += said.size_bytes
        message.size_bytes += len(payload)
        if message.size_bytes <= self.message_size_max:
            if message.parts and len(message.parts[-1]) < PART_BYTES_MIN:
                message.parts[-1] += payload
            else:
                message.parts.append(payload)
            self._kept_bytes += len(payload)
        elif message.parts:
            self._kept_bytes -= sum(map(len, message.parts))
            message.parts.clear()
        is_too_large = message.size_bytes > self.message_size_max
        if said.aborted:
            self._drop(place)
            return Message(channel, message.first, b"", is_aborted=True)
        if said.more:
            return Message(channel, message.first, None)
        whole = b"".join(message.parts)
        self._drop(place)
        message.first.settled = message.first.settled or said.settled
        return Message(channel, message.first, whole, is_too_large=is_too_large)

    def _drop(self, place: tuple[int, int]) -> None:
        message = self._unfinished.pop(place, None)
        if message is not None:
            self._kept_bytes -= message.first.size_bytes + sum(map(len, message.parts))


def frame_of(
    channel: int, said: Composite, payload: bytes = b"", *, is_sasl: bool = False
) -> bytes:
    """Return the frame that says something."""
    octets = said.encode()
    head = _HEAD.pack(8 + len(octets) + len(payload), 2, is_sasl, channel)
    return b"".join((head, octets, payload))
