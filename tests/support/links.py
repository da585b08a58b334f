"""What a message becomes on its way over a link between nodes."""

from __future__ import annotations

from leveret.transport import framing


def carried(payload: object) -> object:
    """Return what the other node gets of `payload`: plain values, and bytes of their own."""
    frame = bytearray()
    framing.append_frame(frame, "queue", payload, frame_max_bytes=1 << 27)
    return framing.decode_body(frame[4:])[1]
