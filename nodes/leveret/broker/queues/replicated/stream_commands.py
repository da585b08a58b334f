"""The commands of the stream protocol, and what they do to a stream. No I/O.

All of them need format 4. Like the other commands of a shard (see `machine`), they consist of a
head and raw bytes:

=========================================  ===================================================
``(APPEND, uid, entries, messages, size,   raw = a chunk (see `chunks`) whose entries have
crc, reference, ids)``                     `size` bytes. If the publisher has a `reference`,
                                           `ids` are the entries' ascending ids as `>Q`.
``(STORE_OFFSET, uid, reference, offset)``
``(QUERY, uid, reference)``                changes nothing; replies `QueryResult`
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

from .chunks import AllowedUserId, StoredChunk, iter_chunk_entries
from .stream_state import GroupMember, store_reference

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .state import QueueState


APPEND: Final = 16
STORE_OFFSET: Final = 17
QUERY: Final = 18
JOIN: Final = 19
STEP_DOWN: Final = 20
LEAVE: Final = 21
OPERATIONS: Final = frozenset(range(APPEND, LEAVE + 1))

_HEAD_LENGTH: Final = Struct("<I")
_PUBLISHING_ID: Final = Struct(">Q")
_pack: Final = msgpack.Packer().pack


class QueryResult(NamedTuple):
    """A client's stored offset and last publishing ID, and the stream's offset range."""

    stored_offset: int | None = None
    publishing_id: int | None = None
    first_offset: int = -1
    """The offset of the stream's first message, or -1 if the stream is empty."""
    last_chunk_offset: int = -1


def append_chunk(
    uid: int,
    parts: Sequence[bytes],
    *,
    entries: int,
    messages: int,
    crc: int,
    reference: str = "",
    ids: bytes = b"",
    values: Sequence[str | None] = (),
    sender: AllowedUserId = False,
) -> bytes:
    """Return the command that appends a chunk, skipping duplicate entries.

    parts: the bytes of the chunk's entries, in any number of pieces.
    """
    head = _pack((APPEND, uid, entries, messages, sum(map(len, parts)), crc, reference, ids))
    trailer = _pack([sender, *(values or [None] * entries)])
    return b"".join((_HEAD_LENGTH.pack(len(head)), head, *parts, trailer))


def encode_command(operation: int, uid: int, *arguments: object) -> bytes:
    """Encode a stream command that carries no message data."""
    head = _pack((operation, uid, *arguments))
    return b"".join((_HEAD_LENGTH.pack(len(head)), head))


def apply_append(
    queue: QueueState,
    head: Sequence[Any],
    raw: memoryview,
    position: tuple[int, int],
    timestamp_ms: int,
) -> None:
    """Apply `APPEND`. `position` is the log entry's index and the offset of `raw` in it."""
    entries, messages, size, crc, reference, ids = head[2:]
    stream, (log_entry, offset) = queue.get_or_create_stream_state(), position
    values_size = len(raw) - size
    if reference:
        last = stream.publishing_ids.get(reference, -1)
        duplicate_count = bisect_right(
            range(entries), last, key=lambda at: _PUBLISHING_ID.unpack_from(ids, 8 * at)[0]
        )
        if duplicate_count == entries:
            return
        if duplicate_count:
            skipped = list(islice(iter_chunk_entries(raw[:size]), duplicate_count))
            start = skipped[-1][1]
            crc = zlib.crc32(raw[start:size])
            messages -= sum(count for _, _, count in skipped)
            entries, offset, size = entries - duplicate_count, offset + start, size - start
        store_reference(
            stream.publishing_ids, reference, _PUBLISHING_ID.unpack_from(ids, len(ids) - 8)[0]
        )
    where = log_entry, offset, size, values_size
    name_size = len(reference.encode())
    queue.append_chunk(
        StoredChunk(queue.next_sequence, messages, entries, *where, crc, timestamp_ms, name_size)
    )


def apply_offset_or_group(queue: QueueState, head: Sequence[Any]) -> None:
    """Apply a command that stores a consumer's offset or changes a consumer group."""
    operation, stream, name = head[0], queue.get_or_create_stream_state(), head[2]
    if operation == STORE_OFFSET:
        store_reference(stream.offsets, name, head[3])
    elif operation == JOIN:
        stream.join_group(name, GroupMember(*head[3]), head[4])
    else:
        stream.step_down(name, GroupMember(*head[3]), leaves=operation == LEAVE)


def query(queue: QueueState | None, reference: str) -> QueryResult:
    """Return the reply to `QUERY`."""
    if queue is None:
        return QueryResult()
    offsets = (
        (queue.first_sequence - 1, queue.first_of_last_entry() - 1)
        if queue.live_count
        else (-1, -1)
    )
    stream = queue.stream
    if stream is None:
        return QueryResult(None, None, *offsets)
    return QueryResult(
        stream.offsets.get(reference), stream.publishing_ids.get(reference), *offsets
    )
