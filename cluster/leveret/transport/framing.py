"""The frames between nodes: a `<I` length, then MessagePack `[channel, payload]`.

An empty frame is a keepalive. Payloads consist of None, bool, int, float, str, bytes, sequences and
maps. Sequences and `array_like` structs arrive as tuples. Decoding can't run code or build other
types.

Large frames are split into fragments, so that other frames can pass between them. A fragment is a
`<I` length with `FRAGMENT_FLAG`, a `<I` stream number, and a piece of the body.
`LAST_FRAGMENT_FLAG` ends the stream. Streams may be interleaved.

Encoding uses msgspec, whose `encode_into` copies a body only once and is about twice as fast as
msgpack. Decoding uses msgpack, because it has size limits and returns tuples.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import cast

import msgpack
import msgspec

from .errors import FrameError

__all__ = [
    "FRAME_BYTES_MAX",
    "KEEPALIVE_FRAME",
    "FrameDecoder",
    "append_fragment",
    "append_frame",
    "body_size",
    "decode_body",
]

ChannelMessage = tuple[str, object]

LENGTH_PREFIX = struct.Struct("<I")
KEEPALIVE_FRAME = LENGTH_PREFIX.pack(0)

FRAGMENT_FLAG, LAST_FRAGMENT_FLAG = 1 << 31, 1 << 30
FRAME_BYTES_MAX = LAST_FRAGMENT_FLAG - 1
_FRAGMENT_HEADER = struct.Struct("<II")
_STREAM_OVERHEAD_BYTES = 256  # the memory that a stream needs besides its bytes

CONTAINER_ITEMS_MAX = 131_072
"""The maximum number of items in one decoded array or map. The decoder allocates eight bytes per
announced item in advance, so the frame's size is used as a limit too."""

_encoder = msgspec.msgpack.Encoder()


def append_frame(out: bytearray, channel: str, payload: object, *, frame_max_bytes: int) -> None:
    """Append the frame of one message to `out`; on an error, `out` is unchanged.

    Raises:
        FrameError: MessagePack cannot hold the payload, or it exceeds `frame_max_bytes`.
    """
    start = len(out)
    out += KEEPALIVE_FRAME  # room for the length
    try:
        _encoder.encode_into((channel, payload), out, -1)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        del out[start:]
        raise FrameError(
            f"a message between nodes ({channel!r}) cannot be written as MessagePack: {error}"
        ) from error
    size = len(out) - start - 4
    if size > frame_max_bytes:
        del out[start:]
        raise FrameError(
            f"a message between nodes ({channel!r}) has {size} bytes, but the limit is "
            f"{frame_max_bytes}"
        )
    LENGTH_PREFIX.pack_into(out, start, size)


def append_fragment(out: bytearray, stream: int, fragment: memoryview, *, is_last: bool) -> None:
    """Append one fragment of a frame's body to `out`."""
    out += _FRAGMENT_HEADER.pack(
        FRAGMENT_FLAG | (LAST_FRAGMENT_FLAG if is_last else 0) | len(fragment), stream
    )
    out += fragment


def body_size(header: bytes | bytearray | memoryview, *, frame_max_bytes: int) -> int:
    """Return the body size in a frame's header, or raise `FrameError` if it is too large."""
    size: int = LENGTH_PREFIX.unpack_from(header)[0]
    if size > frame_max_bytes:
        raise FrameError(f"a frame has {size} bytes, but the limit is {frame_max_bytes}")
    return size


def decode_body(body: bytes | bytearray | memoryview) -> ChannelMessage:
    """Decode a frame's body into its channel and payload. Byte strings are copied.

    Raises:
        FrameError: the body isn't a valid MessagePack `[channel, payload]`, or exceeds a limit.
    """
    size = len(body)
    items_max = min(CONTAINER_ITEMS_MAX, size)
    try:
        message = msgpack.unpackb(
            body,
            use_list=False,
            strict_map_key=False,
            max_str_len=size,
            max_bin_len=size,
            max_array_len=items_max,
            max_map_len=items_max,
            max_ext_len=0,
        )
    # MemoryError comes from deeply nested large headers, whose arrays are freed by now.
    except (ValueError, TypeError, OverflowError, RecursionError, MemoryError) as error:
        raise FrameError(
            f"a frame is not valid MessagePack: {error or type(error).__name__}"
        ) from error
    if type(message) is not tuple or len(message) != 2 or type(message[0]) is not str:
        raise FrameError("a frame from another node is malformed")
    return cast("ChannelMessage", message)


class FrameDecoder:
    """Splits a link's byte stream into messages. It is unusable after a `FrameError`.

    Only incomplete frames are buffered, and only as their bytes arrive.

    unfinished_max_bytes: the maximum total size of all incomplete fragmented frames.
    """

    def __init__(self, *, frame_max_bytes: int, unfinished_max_bytes: int) -> None:
        self._frame_max_bytes = frame_max_bytes
        self._unfinished_max_bytes = unfinished_max_bytes
        self._partial_frame = bytearray()
        self._fragment_streams: dict[int, bytearray] = {}
        self._streams_bytes = 0

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes of incomplete frames."""
        return len(self._partial_frame) + self._streams_bytes

    def feed(self, chunk: bytes) -> Sequence[ChannelMessage]:
        """Return the messages that `chunk` completes, oldest first.

        Raises:
            FrameError: a frame is malformed or too large, or too many frames are incomplete. The
                chunk's messages are then lost.
        """
        messages: list[ChannelMessage] = []
        start = self._continue_partial_frame(chunk, messages) if self._partial_frame else 0
        end = len(chunk)
        view = memoryview(chunk)
        unpack, frame_max_bytes = LENGTH_PREFIX.unpack_from, self._frame_max_bytes
        while end - start >= 4:
            (size,) = unpack(chunk, start)
            if size > frame_max_bytes:
                if end - start < _FRAGMENT_HEADER.size and size & FRAGMENT_FLAG:
                    break
                stop = start + self._frame_size(view[start:])
                if stop > end:
                    break
                self._add_fragment(view[start:stop], messages)
            else:
                stop = start + 4 + size
                if stop > end:
                    break
                if size:
                    messages.append(decode_body(view[start + 4 : stop]))
            start = stop
        if start < end:
            self._partial_frame += view[start:]
        return messages

    def _frame_size(self, head: bytearray | memoryview) -> int:
        """Return the total size of the frame or fragment that starts with `head`.

        Raises:
            FrameError: it is above `frame_max_bytes`.
        """
        size: int = LENGTH_PREFIX.unpack_from(head)[0]
        if not size & FRAGMENT_FLAG:
            return 4 + body_size(head, frame_max_bytes=self._frame_max_bytes)
        part = LENGTH_PREFIX.pack(size & ~(FRAGMENT_FLAG | LAST_FRAGMENT_FLAG))
        return _FRAGMENT_HEADER.size + body_size(part, frame_max_bytes=self._frame_max_bytes)

    def _continue_partial_frame(self, chunk: bytes, messages: list[ChannelMessage]) -> int:
        """Continue the incomplete frame, and return how many bytes of `chunk` that used."""
        partial = self._partial_frame
        start = max(0, 4 - len(partial))
        partial += chunk[:start]
        if len(partial) < 4:
            return len(chunk)
        size = self._frame_size(partial)
        stop = start + size - len(partial)
        partial += memoryview(chunk)[start:stop]
        if len(partial) < size:
            return len(chunk)
        self._partial_frame = bytearray()
        if partial[3] & (FRAGMENT_FLAG >> 24):
            self._add_fragment(memoryview(partial), messages)
        elif size > 4:
            messages.append(decode_body(memoryview(partial)[4:]))
        return stop

    def _add_fragment(self, part: memoryview, messages: list[ChannelMessage]) -> None:
        """Add a fragment to its stream, and decode the body after the last fragment."""
        size, number = _FRAGMENT_HEADER.unpack_from(part)
        stream = self._fragment_streams.setdefault(number, bytearray())
        stream += part[_FRAGMENT_HEADER.size :]
        self._streams_bytes += len(part) - _FRAGMENT_HEADER.size
        if len(stream) > self._frame_max_bytes:
            # This call raises the error for a frame that is too large.
            body_size(LENGTH_PREFIX.pack(len(stream)), frame_max_bytes=self._frame_max_bytes)
        if size & LAST_FRAGMENT_FLAG:
            del self._fragment_streams[number]
            self._streams_bytes -= len(stream)
            messages.append(decode_body(stream))
        elif (
            self._streams_bytes + _STREAM_OVERHEAD_BYTES * len(self._fragment_streams)
            > self._unfinished_max_bytes
        ):
            unfinished = len(self._fragment_streams)
            raise FrameError(
                f"another node has sent too many incomplete messages ({unfinished}); together, "
                f"they exceed the limit of {self._unfinished_max_bytes} bytes"
            )
