"""The commands of the stream protocol, and what they do to a stream. Pure.

All of them need format 4. Like the other commands of a shard (see `machine`), they consist of a
head and raw bytes:

=========================================  ===================================================
``(APPEND, uid, entries, messages, size,   raw = a chunk (see `chunks`) whose entries have
crc, reference, ids)``                     `size` bytes. If the publisher has a `reference`,
                                           `ids` are the entries' ascending ids as `>Q`.
``(STORE_OFFSET, uid, reference, offset)``
``(QUERY, uid, reference)``                changes nothing; the reply is a `Facts`
``(JOIN, uid, name, member, partition)``   a subscription joins a group
``(STEP_DOWN, uid, name, member)``         the active member has stopped reading
``(LEAVE, uid, name, member)``
=========================================  ===================================================
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from itertools import islice
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from .chunks import Sender, StoredChunk, entries_in
from .stream_state import Member, remember

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .state import QueueState

FORMAT: Final = 4

APPEND: Final = 16
STORE_OFFSET: Final = 17
QUERY: Final = 18
JOIN: Final = 19
STEP_DOWN: Final = 20
LEAVE: Final = 21
OPERATIONS: Final = frozenset(range(APPEND, LEAVE + 1))

_LENGTH: Final = Struct("<I")
_ID: Final = Struct(">Q")
_pack: Final = msgpack.Packer().pack


class Facts(NamedTuple):
    """What a stream knows about a reference, and about itself."""

    stored_offset: int | None = None
    publishing_id: int | None = None
    first_offset: int = -1
    """-1 if the stream is empty."""
    last_chunk_offset: int = -1


def append(
    uid: int,
    parts: Sequence[bytes],
    *,
    entries: int,
    messages: int,
    crc: int,
    reference: str = "",
    ids: bytes = b"",
    values: Sequence[str | None] = (),
    sender: Sender = False,
) -> bytes:
    """Return the command that appends a chunk, without the entries that the stream already has.

    parts: the bytes of the chunk's entries, in any number of pieces.
    """
    head = _pack((APPEND, uid, entries, messages, sum(map(len, parts)), crc, reference, ids))
    trailer = _pack([sender, *(values or [None] * entries)])
    return b"".join((_LENGTH.pack(len(head)), head, *parts, trailer))


def command(operation: int, uid: int, *arguments: object) -> bytes:
    """Return one of the commands that have no raw bytes."""
    head = _pack((operation, uid, *arguments))
    return b"".join((_LENGTH.pack(len(head)), head))


def apply_append(
    queue: QueueState, head: Sequence[Any], raw: memoryview, place: tuple[int, int], stamp_ms: int
) -> None:
    """Apply `APPEND`. place: the index of the log entry, and where `raw` begins in it."""
    entries, messages, size, crc, reference, ids = head[2:]
    stream, (log_entry, offset) = queue.stream_state(), place
    values_size = len(raw) - size
    if reference:
        last = stream.publishing_ids.get(reference, -1)
        known = bisect_right(range(entries), last, key=lambda at: _ID.unpack_from(ids, 8 * at)[0])
        if known == entries:
            return
        if known:
            skipped = list(islice(entries_in(raw[:size]), known))
            start = skipped[-1][1]
            crc = zlib.crc32(raw[start:size])
            messages -= sum(count for _, _, count in skipped)
            entries, offset, size = entries - known, offset + start, size - start
        remember(stream.publishing_ids, reference, _ID.unpack_from(ids, len(ids) - 8)[0])
    where = log_entry, offset, size, values_size
    name_size = len(reference.encode())
    queue.append_chunk(StoredChunk(queue.next, messages, entries, *where, crc, stamp_ms, name_size))


def apply_other(queue: QueueState, head: Sequence[Any]) -> None:
    """Apply `STORE_OFFSET`, or a command for a group."""
    operation, stream, name = head[0], queue.stream_state(), head[2]
    if operation == STORE_OFFSET:
        remember(stream.offsets, name, head[3])
    elif operation == JOIN:
        stream.join(name, Member(*head[3]), head[4])
    else:
        stream.step_down(name, Member(*head[3]), leaves=operation == LEAVE)


def facts_of(queue: QueueState | None, reference: str) -> Facts:
    """Return the reply to `QUERY`."""
    if queue is None:
        return Facts()
    offsets = (queue.first - 1, queue.first_of_last_entry() - 1) if queue.live else (-1, -1)
    stream = queue.stream
    if stream is None:
        return Facts(None, None, *offsets)
    return Facts(stream.offsets.get(reference), stream.publishing_ids.get(reference), *offsets)
