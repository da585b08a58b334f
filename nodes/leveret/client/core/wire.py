"""The way to the broker, whichever transport it is now: all channels of a connection write here.

What is written gathers until the face takes it, and leaves in one piece.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from leveret.amqp import ClientConnection, Delivery, Method, spec
from leveret.amqp.frames import encode_method
from leveret.client.errors import ClientError, ConnectionLost

MESSAGE_SIZE_MAX: Final = 512 * 1024 * 1024
"""Octets of a body that we accept from a broker: the most that any version of RabbitMQ lets be."""


class Wire:
    """What is to be written, and what the broker takes. `wake` is called when there is something.

    is_robust: another transport follows one that is lost.
    out: what is to be written, gathered; out_bytes: its size, about.
    """

    def __init__(self, *, is_robust: bool, wake: Callable[[], None]) -> None:
        self.is_robust = is_robust
        self.wake = wake
        self.lock: AbstractContextManager[object] = nullcontext()
        """What a face with threads holds whenever it calls the core."""
        self.protocol = ClientConnection()
        self.failure: ClientError | None = None
        """Why the transport is of no use any more; None while it is."""
        self.out: list[bytes] = []
        self.out_bytes = 0
        self.payload_max = 0
        """Octets of a body that one frame takes."""
        self.body_max = MESSAGE_SIZE_MAX
        """Octets of a body that the broker takes, as far as is known."""
        self.removes_duplicates = False
        """The broker stores a message once that is published again with its number."""
        self.resent_header: str | None = None
        """The header that unconfirmed messages get when the transport is lost."""
        self._unflushed: dict[int, Callable[[], None]] = {}
        self._is_woken = False

    def attach(self, delivery_type: type[Delivery]) -> None:
        """A transport is there: greet the broker on it; deliveries are to be of this type."""
        self.failure = None
        self.protocol = ClientConnection(
            message_size_max=MESSAGE_SIZE_MAX, delivery_type=delivery_type
        )
        self.put(self.protocol.begin())

    def detach(self) -> None:
        """The transport has gone, and what was to be written on it."""
        self.out = []
        self.out_bytes = 0
        self._unflushed.clear()

    def broken(self, reason: str) -> None:
        """Give the transport up for something that the broker should not have sent."""
        if self.failure is None:
            self.failure = ConnectionLost(f"{reason}, so the client closed the connection")

    def write(self, channel: int, method: Method) -> None:
        """Have a method written."""
        if channel and method.CLASS_ID != spec.ChannelOpen.CLASS_ID:
            # The states have nothing to do with it, so it need not go through them.
            self.put(encode_method(channel, method.encode()))
        else:
            self.put(self.protocol.send_method(channel, method))

    def put(self, octets: bytes) -> None:
        """Have whole frames written."""
        if octets:
            self.out.append(octets)
            self.wrote(len(octets))

    def wrote(self, size: int) -> None:
        """Note that about `size` octets were added to `out`."""
        self.out_bytes += size
        if not self._is_woken:
            self._is_woken = True
            self.wake()

    def flush_later(self, channel: int, flush: Callable[[], None]) -> None:
        """Have `flush` add what a channel gathers, before anything is taken."""
        self._unflushed[channel] = flush
        if not self._is_woken:
            self._is_woken = True
            self.wake()

    def take_output(self) -> bytes:
        """What is to be written now, all in one piece; b"" if nothing."""
        self._is_woken = False
        if self._unflushed:
            unflushed, self._unflushed = self._unflushed, {}
            for flush in unflushed.values():
                flush()
        out = self.out
        if not out:
            return b""
        self.out = []
        self.out_bytes = 0
        return out[0] if len(out) == 1 else b"".join(out)
