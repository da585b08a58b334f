"""What a message becomes on its way over a link between nodes."""

from __future__ import annotations

from leveret.transport import framing

_ENCODER = framing.FrameEncoder(frame_max_bytes=1 << 27)


def carried(payload: object) -> object:
    """Return what the other node gets of `payload`: plain values, and bytes of their own."""
    (body,), _ = _ENCODER.encode("queue", payload)
    return framing.decode_body(body)[1]
