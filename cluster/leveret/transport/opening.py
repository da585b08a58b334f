"""The frames before a link: bounded, read to the byte, and every word of a stranger doubted.

What a handshake says is made of these; which frames, in which order and with which proofs, is
`handshake.py`'s between members, and `join_frames.py`'s between a newcomer (`joining.py`) and the
member that admits it (`admitting.py`). Either side may say `#refused` with its reason in place of
any frame.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import NamedTuple

import trio

from . import envelope
from .errors import EnvelopeError, Refused
from .identity import Address
from .wire import WIRE_ERRORS, Wire

__all__ = [
    "MAGIC",
    "NONCE_BYTES",
    "OLDEST",
    "REFUSED",
    "VERSION",
    "Fields",
    "Opening",
    "SpeaksTls",
    "check_format",
    "frame",
    "read_exactly",
    "read_opening",
    "refusal",
    "say",
    "say_last",
    "say_refused",
]

MAGIC = "leveret-peer"
VERSION = 1
"""The newest protocol between nodes that this program speaks."""
OLDEST = 1
"""The oldest one; a cluster is upgraded node by node, so both are said and the overlap is used."""

REFUSED = "#refused"

FRAME_MAX_BYTES = 64 * 1024
NONCE_BYTES = 32
REASON_CHARS = 200
TEXT_MAX_BYTES = 255
LAST_WORDS_S = 1.0
"""How long a side that closes waits for the other to have read what was said last."""

TLS_HANDSHAKE, TLS_ALERT = b"\x16\x03", b"\x15\x03"
"""How the two TLS records begin that come first to one who does not speak it."""
AMQP = b"AMQP"
"""What a port for clients answers to anything that it does not understand."""


class SpeaksTls(Refused):
    """The other side answers in TLS; a link or join without it cannot be."""


class Opening(NamedTuple):
    """One frame as it was read."""

    channel: str
    payload: object
    body: bytes
    """Channel and payload as sent, which proofs cover. It is one MessagePack array and so ends
    itself: bodies joined are joined in one way only."""


async def read_opening(wire: Wire, channels: Collection[str], *, max_bytes: int) -> Opening:
    """Return the next frame, which is on one of `channels`; not a byte more is read.

    Raises:
        Refused: it is another one or none, is above `max_bytes` (and then unread), or is the
            other side's refusal.
        OSError: the connection broke.
    """
    header = await read_exactly(wire, 4)
    if not wire.is_tls and header[:2] == TLS_HANDSHAKE:
        raise SpeaksTls(
            "the other node uses TLS, but this node has no certificate for connections between "
            "nodes"
        )
    if header == AMQP:
        raise Refused(
            "wrong port: the other side speaks AMQP, but this connection is only for cluster "
            "nodes. By default, clients use port 5672, and nodes use port 25672"
        )
    if not wire.is_tls and header[:2] == TLS_ALERT:
        raise SpeaksTls("the other node accepts only TLS connections")
    try:
        size = envelope.body_size(header, frame_max_bytes=max_bytes)
        body = await read_exactly(wire, size)
        channel, payload = envelope.decode_body(body)
    except EnvelopeError as error:
        raise Refused(
            f"the other side is not a Leveret node, or sent invalid data: {error}"
        ) from error
    if channel == REFUSED:
        raise refusal(payload)
    if channel not in channels:
        raise Refused(
            "unexpected message while two nodes were connecting: expected "
            f"{' or '.join(channels)}, but received {_printable(channel)}"
        )
    return Opening(channel, payload, body)


async def say(wire: Wire, channel: str, payload: object) -> bytes:
    """Send one frame; return its body, which proofs cover.

    Raises:
        EnvelopeError: the payload is too large.
        OSError: the connection broke.
    """
    data = frame(channel, payload)
    await wire.send_all(data)
    return data[4:]


def frame(channel: str, payload: object) -> bytes:
    """Return the bytes that `say` sends."""
    data = bytearray()
    envelope.append_frame(data, channel, payload, frame_max_bytes=FRAME_MAX_BYTES)
    return bytes(data)


async def say_last(wire: Wire, channel: str, payload: object) -> None:
    """Send one frame as far as the other side still listens, and wait until it was read.

    Takes a second at most, whatever the other side does.
    """
    with trio.move_on_after(LAST_WORDS_S), contextlib.suppress(*WIRE_ERRORS):
        await say(wire, channel, payload)
        # Closing a socket with unread bytes makes the kernel send a reset, which may overtake and
        # destroy what was sent last.
        await wire.finish()
        while await wire.receive(65536):
            pass


async def say_refused(wire: Wire, reason: str) -> None:
    """Tell the other side why, as `say_last` does."""
    await say_last(wire, REFUSED, reason[:REASON_CHARS])


def refusal(payload: object) -> Refused:
    """Return what a `#refused` frame says."""
    return Refused(_printable(payload), by_peer=True)


def check_format(software: str, newest: int, agreed: int) -> None:
    """Raise Refused if the other side's program is older than what the cluster agreed on.

    Both sides log the text.
    """
    if newest < agreed:
        raise Refused(
            f"{software} is too old for this cluster: it supports only data format {newest}, but "
            f"the cluster uses format {agreed}. Upgrade the outdated node"
        )


class Fields:
    """The members of a payload, each checked for type and bounds when it is taken.

    Members that are not asked for are those of later versions.
    """

    def __init__(self, payload: object, what: str) -> None:
        """Take a payload; `what` names it in refusals, such as `hello`.

        Raises:
            Refused: it is no map.
        """
        if not isinstance(payload, dict):
            raise Refused("the other side is not a Leveret node")
        self._payload = payload
        self._what = what

    def versions(self) -> tuple[int, int]:
        """Return the newest and the oldest version spoken by the other side.

        Raises:
            Refused: it is not this protocol, or there is no version that both speak.
        """
        if self._payload.get("magic") != MAGIC:
            raise Refused("the other side is not a Leveret node")
        version, oldest = self.integer("version"), self.integer("oldest")
        if oldest > VERSION or version < OLDEST:
            raise Refused(
                "the two nodes have no protocol version in common. The older node supports "
                f"versions up to {min(version, VERSION)}, but the newer node needs at least "
                f"version {max(oldest, OLDEST)}. Upgrade Leveret on the older node"
            )
        return version, oldest

    def integer(self, key: str, *, low: int = 0, below: int = 2**63) -> int:
        """Return an integer within bounds; Refused otherwise, as all below."""
        value = self._payload.get(key)
        if type(value) is not int:
            raise self._malformed(key)
        if not low <= value < below:
            raise Refused(
                f"the other node sent an invalid {self._what} message: the field {key} is out of "
                "range"
            )
        return value

    def format(self) -> int:
        """Return the newest format that the other side's program knows.

        The first release does not say: it knows format 1.
        """
        return self.integer("format", low=1) if "format" in self._payload else 1

    def optional(self, key: str) -> int:
        """Return an integer that older programs don't send; 0 if it is missing."""
        return self.integer(key) if key in self._payload else 0

    def text(self, key: str, *, may_be_empty: bool = False) -> str:
        """Return a printable text of at most 255 bytes."""
        value = self._payload.get(key)
        if not (isinstance(value, str) and value.isprintable()):
            raise self._malformed(key)
        if not (0 if may_be_empty else 1) <= len(value.encode()) <= TEXT_MAX_BYTES:
            raise self._malformed(key)
        return value

    def octets(self, key: str, *, low: int, high: int) -> bytes:
        """Return a byte string of `low` to `high` bytes."""
        value = self._payload.get(key)
        if not (isinstance(value, bytes) and low <= len(value) <= high):
            raise self._malformed(key)
        return value

    def nonce(self) -> bytes:
        """Return the nonce."""
        return self.octets("nonce", low=NONCE_BYTES, high=NONCE_BYTES)

    def address(self) -> Address:
        """Return the address in `host` and `port`."""
        return Address(self.text("host"), self.integer("port", low=1, below=65536))

    def maps(self, key: str, *, high: int) -> list[Fields]:
        """Return the maps of a sequence of at most `high`."""
        value = self._payload.get(key)
        if not (isinstance(value, tuple) and len(value) <= high):
            raise self._malformed(key)
        return [Fields(entry, self._what) for entry in value]

    def _malformed(self, key: str) -> Refused:
        return Refused(f"the field {key} in the other node's {self._what} message is malformed")


async def read_exactly(wire: Wire, size: int) -> bytes:
    """Return the next `size` bytes; raise OSError if the connection ends before."""
    data = b""
    while len(data) < size:
        chunk = await wire.receive(size - len(data))
        if not chunk:
            raise ConnectionResetError(
                "the other side closed the connection before the two nodes had identified "
                "themselves"
            )
        data += chunk
    return data


def _printable(payload: object) -> str:
    """Return a stranger's text so that it cannot forge lines or fill the log."""
    text = payload if isinstance(payload, str) else "no reason"
    return "".join(c if c.isprintable() else "?" for c in text[:REASON_CHARS])
