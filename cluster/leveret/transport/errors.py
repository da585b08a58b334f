"""The exceptions of the transport package."""

from __future__ import annotations

__all__ = ["FrameError", "HandshakeRefused", "TransportError"]


class TransportError(Exception):
    """Base class for transport errors. Raised directly for a setup that an operator must fix."""


class FrameError(TransportError):
    """A received frame is malformed, or a payload can't be encoded as a frame."""


class HandshakeRefused(TransportError):
    """One node refused the other's connection, for the reason in the message.

    `by_peer` is True if the other node refused, and False if this node did.
    """

    def __init__(self, reason: str, *, by_peer: bool = False) -> None:
        super().__init__(reason)
        self.by_peer = by_peer
