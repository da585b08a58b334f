"""Turns a client's bytes into `frames`, and the server's answers into bytes. Pure.

A frame is `>I` size, `>H` key, `>H` version and the fields. All numbers are big-endian.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class
from typing import Any, Final, get_args, get_origin, get_type_hints

from leveret.broker.queues.leader.unpacking import UNCOMPRESSED_BYTES_MAX
from leveret.broker.queues.replicated.chunks import BATCH, IS_BATCH, SIZE

from . import frames
from .frames import Code, Frame, OffsetSpec, Publish, Refused, Request, Start

try:
    from leveret.protocols.stream._entries import crc32, take_entries
except ImportError:  # this installation has no compiled module
    from zlib import crc32

    take_entries = None  # type: ignore[assignment]

FRAME_MAX: Final = 1 << 20
"""What the server proposes."""
FRAME_BYTES_MAX: Final = 8 << 20
"""What it accepts. RabbitMQ 4.0 doesn't enforce the agreed size, so clients may exceed it."""
LOGIN_FRAME_BYTES_MAX: Final = 8_192
ID_BYTES: Final = 8
"""Of a publishing id."""
ITEMS_MAX: Final = 10_000
"""Of a list or map in a request."""
ENTRIES_MAX: Final = FRAME_MAX // 12
"""Of a publish frame: as many as fit into a frame of the proposed size."""

u8: Final = Struct(">B").pack
u16: Final = Struct(">H").pack
u32: Final = SIZE.pack
u64: Final = Struct(">Q").pack
i64: Final = Struct(">q").pack

_HEAD: Final = Struct(">IHH")
_PUBLISHER: Final = Struct(">BI")
_LENGTH: Final = Struct(">h")
_NUMBERS: Final[dict[object, Struct]] = {
    frames.U8: Struct(">B"),
    frames.U16: Struct(">H"),
    frames.I16: _LENGTH,
    frames.U32: SIZE,
    frames.U64: Struct(">Q"),
    int: Struct(">q"),
}
_DELIVER: Final = Struct(">IHHB")
_DELIVER_2: Final = Struct(">IHHBQ")
_CHUNK: Final = Struct(">BBHIQQQIIII")
_MAGIC: Final = 0x50


class _Fields:
    """Reads the fields of one frame; raises `ValueError` or `struct.error` if they are cut off."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def read(self, kind: Any) -> Any:  # noqa: ANN401 - the annotation decides the type
        number = _NUMBERS.get(kind)
        if number is not None:
            self._at += number.size
            return number.unpack_from(self._data, self._at - number.size)[0]
        if kind is str:
            return self._take(max(self.read(frames.I16), 0)).decode()
        if kind is bytes:
            size = self.read(frames.U32)
            return self._take(0 if size == 0xFFFFFFFF else size)
        if kind is OffsetSpec:
            start = Start(self.read(frames.U16))
            if start < Start.OFFSET:
                return OffsetSpec(start)
            return OffsetSpec(start, self.read(frames.U64 if start is Start.OFFSET else int))
        origin, parts = get_origin(kind), get_args(kind)
        if origin is tuple:
            return tuple(map(self.read, parts))
        if origin is dict and self._at == len(self._data):
            return {}  # old clients leave out the properties of a subscription
        count = self.read(frames.U32)
        if count > ITEMS_MAX:
            raise ValueError(f"a list has more than {ITEMS_MAX} items")
        if origin is dict:
            return {self.read(str): self.read(str) for _ in range(count)}
        return [self.read(parts[0]) for _ in range(count)]

    def _take(self, size: int) -> bytes:
        self._at += size
        if self._at > len(self._data):
            raise ValueError("the frame ends in the middle of a field")
        return self._data[self._at - size : self._at]


@cache
def field_types(kind: type[Frame]) -> tuple[object, ...]:
    """Return the annotations of a frame's fields, in their order."""
    hints = get_type_hints(kind)
    return tuple(hints[name] for name in kind.__struct_fields__)


class Decoder:
    """Reads the frames of one connection."""

    def __init__(self, message_size_max: int) -> None:
        self._message_size_max = message_size_max
        self._frame_bytes_max = LOGIN_FRAME_BYTES_MAX
        self._unfinished = bytearray()
        self._needed_bytes = 0
        self._has_failed = False
        self.unfinished_bytes = 0

    def receive(self, data: bytes) -> list[Frame | Refused]:
        """Return the frames that `data` completes. After a `Refused`, all input is ignored."""
        if self._has_failed:
            return []
        found: list[Frame | Refused] = []
        at = 0
        try:
            # Only the frame that was begun is copied; the others are read where they are.
            while self.unfinished_bytes:
                part = data[at : at + self._needed_bytes - self.unfinished_bytes]
                at += len(part)
                self._unfinished += part
                self.unfinished_bytes += len(part)
                if self.unfinished_bytes < self._needed_bytes:
                    return found
                self._take(bytes(self._unfinished), 0, found)
            self._take(data, at, found)
        except Refused as error:
            found.append(error)
            self._has_failed, self.unfinished_bytes = True, 0
        return found

    def _take(self, data: bytes, at: int, found: list[Frame | Refused]) -> None:
        """Add the whole frames from `at` on to `found`, and keep the rest."""
        self._needed_bytes = SIZE.size
        while at + SIZE.size <= len(data):
            (size,) = SIZE.unpack_from(data, at)
            if size > self._frame_bytes_max:
                raise self._too_large(size)
            end = at + SIZE.size + size
            if end > len(data):
                self._needed_bytes = end - at
                break
            found.append(self._frame(data, at, end))
            at = end
        self.unfinished_bytes = len(data) - at
        self._unfinished = bytearray(memoryview(data)[at:])

    def _too_large(self, size: int) -> Refused:
        reason = f"frame too large: it has {size} bytes, and the limit is {self._frame_bytes_max}"
        return Refused(Code.FRAME_TOO_LARGE, reason)

    def _frame(self, data: bytes, at: int, end: int) -> Frame:
        if end - at < _HEAD.size:
            raise Refused(
                Code.UNKNOWN_FRAME, "the frame is too short to contain a command key and a version"
            )
        _, key, version = _HEAD.unpack_from(data, at)
        kind = frames.FRAMES.get(key)
        if kind is None or not 1 <= version <= (2 if kind is Publish else 1):
            raise Refused(Code.UNKNOWN_FRAME, f"unknown frame: key {key}, version {version}")
        try:
            if kind is Publish:
                return self._publish(data, at + _HEAD.size, end, has_values=version == 2)
            fields = _Fields(data[at + _HEAD.size : end])
            frame = kind(*map(fields.read, field_types(kind)))
        except (ValueError, StructError):
            reason = f"unknown frame: the fields of {kind.__name__} are malformed"
            raise Refused(Code.UNKNOWN_FRAME, reason) from None
        if kind is frames.Open:
            self._frame_bytes_max = FRAME_BYTES_MAX
        return frame

    def _publish(self, data: bytes, at: int, end: int, *, has_values: bool) -> Publish:
        """Separate the entries from their ids: the only loop over published messages."""
        publisher, count = _PUBLISHER.unpack_from(data, at)
        size_bytes, size_max = end - at, self._message_size_max
        at += _PUBLISHER.size
        if ENTRIES_MAX < count <= size_bytes // (ID_BYTES + SIZE.size):
            reason = f"frame too large: it has {count} messages, and the limit is {ENTRIES_MAX}"
            raise Refused(Code.FRAME_TOO_LARGE, reason)
        if take_entries is not None and not has_values:
            taken = take_entries(data, at, end, count, size_max, UNCOMPRESSED_BYTES_MAX)
            if taken is not None:
                return Publish(publisher, *taken, [], b"", size_bytes)
        if count * (ID_BYTES + SIZE.size) > end - at:
            raise ValueError("the publish frame contains too many messages")
        ids, entries, invalid = [], [], []
        values: list[str | None] = []
        value: str | None = None
        size_at, batched = SIZE.unpack_from, 0
        for _ in range(count):
            start = at + ID_BYTES
            publishing_id = data[at:start]
            if has_values:
                (length,) = _LENGTH.unpack_from(data, start)
                start += 2 + max(length, 0)
                value = None if length < 0 else data[start - length : start].decode()
            (size,) = size_at(data, start)
            at = start + 4 + size
            if size > size_max:  # also every batch, whose first bit is set
                messages = 0
                if data[start] & IS_BATCH:
                    _, messages, uncompressed, size = BATCH.unpack_from(data, start)
                    at = start + BATCH.size + size
                    if uncompressed > UNCOMPRESSED_BYTES_MAX:
                        messages = 0
                if at > end:
                    break
                if not messages:
                    invalid.append(publishing_id)
                    continue
                batched += messages - 1
            ids.append(publishing_id)
            entries.append(data[start:at])
            if has_values:
                values.append(value)
        if at != end:
            raise ValueError("the size of the publish frame does not match the messages in it")
        taken = b"".join(ids), b"".join(entries), len(entries) + batched
        return Publish(publisher, *taken, values, b"".join(invalid), size_bytes)


def text(value: str) -> bytes:
    """Encode a string."""
    data = value.encode(errors="replace")[:0x7FFF]
    return u16(len(data)) + data


def listed(items: Iterable[bytes]) -> bytes:
    """Encode a list of encoded items."""
    parts = list(items)
    return u32(len(parts)) + b"".join(parts)


def mapped(values: Mapping[str, Any], encode: Callable[[Any], bytes] = text) -> bytes:
    """Encode a map with string keys."""
    return listed(text(name) + encode(value) for name, value in values.items())


def frame(key: int, *fields: bytes, version: int = 1) -> bytes:
    """Encode a frame from its encoded fields."""
    content = b"".join(fields)
    return _HEAD.pack(len(content) + 4, key, version) + content


def response(request: Request, code: Code = Code.OK, *fields: bytes) -> bytes:
    """Encode the response to a request. Clients expect its fields even after an error."""
    fields = fields or (_EMPTY_FIELDS.get(type(request), b""),)
    return frame(frames.RESPONSE | request.KEY, u32(request.correlation), u16(code), *fields)


_EMPTY_FIELDS: Final[dict[type[Request], bytes]] = {
    frames.QueryPublisherSequence: u64(0),
    frames.QueryOffset: u64(0),
    frames.Open: u32(0),
    frames.Route: u32(0),
    frames.Partitions: u32(0),
    frames.StreamStats: u32(0),
    frames.ResolveOffsetSpec: u16(0) + u64(0),
}


def close(code: Code, reason: str) -> bytes:
    """Encode the server's request to end the connection."""
    return frame(frames.Close.KEY, u32(0), u16(code), text(reason))


def confirm(publisher: int, ids: bytes) -> bytes:
    """Encode the confirm for publishing ids, which are joined as they were on the wire."""
    return frame(frames.CONFIRM, _PUBLISHER.pack(publisher, len(ids) // ID_BYTES), ids)


def publish_error(publisher: int, ids: bytes, code: Code) -> bytes:
    """Encode the refusal of publishing ids."""
    refusals = (ids[at : at + ID_BYTES] + u16(code) for at in range(0, len(ids), ID_BYTES))
    return frame(frames.PUBLISH_ERROR, u8(publisher), listed(refusals))


def checksum(parts: Iterable[bytes]) -> int:
    """Return the CRC-32 of a chunk's entries."""
    value = 0
    for part in parts:
        value = crc32(part, value)
    return value


def deliver_head(
    subscription: int,
    *,
    offset: int,
    messages: int,
    entries: int,
    size: int,
    crc: int,
    stamp_ms: int,
    reference_size: int,
    committed: int | None,
) -> bytes:
    """Encode a delivery up to its entries, which have `size` bytes.

    committed: the offset of the stream's last chunk for version 2 of the frame, or None.
    """
    # RabbitMQ reports the size of its record of a named publisher, but doesn't send the record.
    trailer = reference_size and reference_size + 10
    chunk = _CHUNK.pack(_MAGIC, 0, entries, messages, stamp_ms, 1, offset, crc, size, trailer, 0)
    rest = _CHUNK.size + size - SIZE.size
    if committed is None:
        return _DELIVER.pack(_DELIVER.size + rest, frames.DELIVER, 1, subscription) + chunk
    head = _DELIVER_2.pack(_DELIVER_2.size + rest, frames.DELIVER, 2, subscription, committed)
    return head + chunk


HEARTBEAT: Final = frame(frames.Heartbeat.KEY)
COMMAND_VERSIONS: Final = listed(
    u16(key) + u16(1) + u16(2 if kind is Publish else 1)
    for key, kind in sorted(frames.FRAMES.items())
    if key < frames.RESPONSE
    and kind not in {frames.PeerProperties, frames.SaslHandshake, frames.SaslAuthenticate}
    and kind not in {frames.Tune, frames.Open, frames.ExchangeCommandVersions}
)
"""The keys and versions that the server accepts on an open connection."""
