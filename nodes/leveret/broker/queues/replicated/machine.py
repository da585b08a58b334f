"""The replicated state machine that holds the messages of one shard's queues.

It is deterministic, and handles any input. The same commands give the same state, replies and
effects on every replica. Time comes only from the entry's timestamp. Invalid input gets an error
reply, so an exception here is a bug and stops the node.

A command is the `<I` length of its head, the head (a MessagePack array), and raw bytes. `bounds` is
a flat list of inclusive ranges, [first, last, …]. The heads are:

- ``(ENQUEUE, uid, sizes)``: append the messages in the raw bytes. `sizes` is an array of
  little-endian u32.
- ``(ENQUEUE_DEDUPLICATED, uid, sizes, publishers, origins)``: the same, with deduplication.
  `origins` is a flat list of (index into `publishers`, first number, count). The publisher "" isn't
  deduplicated.
- ``(ENQUEUE_ATTRIBUTES, uid, sizes, publishers, origins, attributes, limit)``: the same, with TTLs,
  delays and priorities (see `message_attributes`). `limit` is the maximum of non-exempt messages
  and body bytes, or None.
- ``(ENQUEUE_STREAM, uid, sizes, publishers, origins)``: like ENQUEUE_DEDUPLICATED, and record the
  arrival time.
- ``(SETTLE, uid, bounds)``: remove acknowledged or dropped messages.
- ``(SETTLE_AND_REPORT, uid, bounds)``: like SETTLE, but reply ("taken", bounds) with the messages
  actually removed. Needs format 5.
- ``(ADVANCE_WATERMARK, uid, sequence)``: advance the delivery watermark, so that messages below
  `sequence` may be delivered.
- ``(ADVANCE_WATERMARK, uid, sequence, sequences)``: also clear these later messages for delivery.
  Needs format 6.
- ``(DROP, uid)``: remove a deleted queue.
- ``(COUNT_REQUEUE, uid, bounds)``: count a requeue of these messages.
- ``(COUNT_REQUEUE, uid, bounds, min, max)``: also delay each by `min` ms per requeue, up to `max`
  ms (None: no limit).
- ``(EXEMPT, uid, count, bytes)``: set how much of the queue doesn't count toward its limit.
- ``(PAUSE, uid, is_paused)``: pause or resume deliveries.
- ``(FENCE, uid, pending_move)``: issue a new fencing token. `pending_move` is the destination's uid
  and the bounds that a successor must finish moving. None keeps the recorded move.
- ``(UNFENCE, uid, token)``: release the fence.
- ``(CANCEL, uid, token, bounds)``: remove these messages, if the token is current.
- ``(MOVE, uid, token, bounds, destination, attributes, limit)``: likewise, and append them to
  another queue of the shard until it is full.
- ``(MEASURE, uid, first, sizes)``: record the unknown body sizes of the messages from `first` on.
- ``(ANNOTATE, uid, [[sequence, note]])``: replace these messages' notes. Needs format 4.
- ``(INDEX_KEYS, uid, stop, [[hash, sequences]])``: extend a stream's key index to the messages
  before `stop`. Needs format 5.
- ``(REMOVE_KEYED, uid, [[hash, sequences]])``: remove these messages from a stream and from its key
  index. Needs format 5.
- ``(SET_GROUPS, uid, [[name, is_paused]])``: turn message groups on, and pause or resume these
  groups. Needs format 6.

The commands of the stream protocol are in `stream_commands`.

Commands produce effects for the leader to act on, which are collected until `take_effects`.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, compress
from operator import ne
from typing import Any, Final

import msgpack

from leveret.broker.queues.features import DelayedRetry, LengthLimit
from leveret.consensus import Command, join_lazily
from leveret.storage import NewerFormat

from . import stream_commands
from .arrivals import ArrivalTimes
from .incoming import IncomingMessages, PublisherRange, move_messages
from .message_attributes import MessageAttributes
from .ranges import to_ranges
from .state import QueueState, Range

PendingMove = tuple[int, list[int]]
"""The uid of a destination queue, and the bounds of the message ranges being moved there."""

SNAPSHOT_VERSION: Final = 8
"""The newest snapshot version. Version 2 added publishers, 3 message attributes, 4 pauses and
fences, 5 streams, 6 the stream protocol and notes, 7 key indexes, and 8 message groups."""

ENQUEUE: Final = 1
SETTLE: Final = 2
ADVANCE_WATERMARK: Final = 3
DROP: Final = 4
ENQUEUE_DEDUPLICATED: Final = 5
ENQUEUE_ATTRIBUTES: Final = 6
COUNT_REQUEUE: Final = 7
EXEMPT: Final = 8
PAUSE: Final = 9
FENCE: Final = 10
UNFENCE: Final = 11
CANCEL: Final = 12
ENQUEUE_STREAM: Final = 13
MOVE: Final = 14
MEASURE: Final = 15
ANNOTATE: Final = 32
ANNOTATE_FORMAT: Final = 4
SETTLE_AND_REPORT: Final = 33
SETTLE_AND_REPORT_FORMAT: Final = 5
INDEX_KEYS: Final = 34
REMOVE_KEYED: Final = 35
SET_GROUPS: Final = 36
SET_GROUPS_FORMAT: Final = 6

OK: Final = "ok"
GONE: Final = "gone"
"""The reply to a command for a queue that has been deleted."""
INVALID: Final = "invalid"
DESTINATION_GONE: Final = "absent"
"""The reply to a move whose destination queue has been deleted."""
STALE: Final = "stale"
"""The reply to a command that was ignored because its fencing token is out of date."""

TIME_MAX_MS: Final = 2**64 - 1
"""The largest time that can be stored. Later due times are clamped to it."""
TOMBSTONE_TTL_MS: Final = 600_000
"""How long a shard remembers a deleted queue, in order to reject late commands for it."""

_HEAD_LENGTH = struct.Struct("<I")
_pack: Final = msgpack.Packer().pack
"""The MessagePack encoder for all commands. It is shared, because creating one is slow."""


class Enqueued:
    """The effect of appending `count` messages, starting at sequence number `first`."""

    __slots__ = ("count", "first", "uid")

    def __init__(self, uid: int, first: int, count: int) -> None:
        self.uid, self.first, self.count = uid, first, count


class Settled:
    """The effect of removing the messages in `ranges`."""

    __slots__ = ("ranges", "uid")

    def __init__(self, uid: int, ranges: list[Range]) -> None:
        self.uid, self.ranges = uid, ranges


class WatermarkAdvanced:
    """The effect of advancing the delivery watermark.

    Messages below `sequence` may be delivered.
    """

    __slots__ = ("sequence", "uid")

    def __init__(self, uid: int, sequence: int) -> None:
        self.uid, self.sequence = uid, sequence


class RequeueCounted:
    """The effect of incrementing the delivery counts of the messages in `ranges`."""

    __slots__ = ("ranges", "uid")

    def __init__(self, uid: int, ranges: list[Range]) -> None:
        self.uid, self.ranges = uid, ranges


class PauseChanged:
    """The effect of pausing or resuming a queue's deliveries."""

    __slots__ = ("uid",)

    def __init__(self, uid: int) -> None:
        self.uid = uid


class GroupPauseChanged:
    """The effect of pausing or resuming the message group `name`."""

    __slots__ = ("name", "uid")

    def __init__(self, uid: int, name: bytes) -> None:
        self.uid, self.name = uid, name


class BodySizesMeasured:
    """The effect of recording the body sizes of more messages."""

    __slots__ = ("uid",)

    def __init__(self, uid: int) -> None:
        self.uid = uid


class ConsumerGroupChanged:
    """The effect of a change to one of a stream's consumer groups."""

    __slots__ = ("uid",)

    def __init__(self, uid: int) -> None:
        self.uid = uid


Effect = (
    Enqueued
    | Settled
    | WatermarkAdvanced
    | RequeueCounted
    | PauseChanged
    | GroupPauseChanged
    | BodySizesMeasured
    | ConsumerGroupChanged
)


def full_reply(accepted_count: int) -> tuple[str, int]:
    """Return the reply for a full queue that accepted only the first `accepted_count` messages."""
    return "full", accepted_count


def enqueue(uid: int, records: Sequence[bytes]) -> Command:
    """Return the command that appends `records` to queue `uid`."""
    return _encode_enqueue(ENQUEUE, uid, records)


def enqueue_deduplicated(
    uid: int, records: Sequence[bytes], publisher_ranges: Iterable[PublisherRange]
) -> Command:
    """Return the command that appends `records` to queue `uid`, skipping duplicates.

    publisher_ranges: the records' publishers and sequence numbers, in order. Records without a
        publisher are always appended.
    """
    origins = _pack_publisher_ranges(publisher_ranges)
    return _encode_enqueue(ENQUEUE_DEDUPLICATED, uid, records, *origins)


def enqueue_stream(
    uid: int, records: Sequence[bytes], publisher_ranges: Iterable[PublisherRange]
) -> Command:
    """Return the command that appends `records` to stream `uid`, skipping duplicates."""
    return _encode_enqueue(ENQUEUE_STREAM, uid, records, *_pack_publisher_ranges(publisher_ranges))


def enqueue_with_attributes(
    uid: int,
    records: Sequence[bytes],
    publisher_ranges: Iterable[PublisherRange],
    attributes: MessageAttributes,
    limit: LengthLimit | None = None,
) -> Command:
    """Return the command that appends new `records` with attributes, up to a limit.

    limit: None if the queue accepts any number of messages.
    """
    origins = _pack_publisher_ranges(publisher_ranges)
    return _encode_enqueue(ENQUEUE_ATTRIBUTES, uid, records, *origins, attributes.to_wire(), limit)


def _encode_enqueue(operation: int, uid: int, records: Sequence[bytes], *fields: object) -> Command:
    sizes = array("I", map(len, records))
    size = sum(sizes)
    head = _pack((operation, uid, _to_little_endian(sizes), *fields))
    return join_lazily((_HEAD_LENGTH.pack(len(head)), head, *records), 4 + len(head) + size)


def _pack_publisher_ranges(
    publisher_ranges: Iterable[PublisherRange],
) -> tuple[list[str], list[int]]:
    indexes: dict[str, int] = {}
    flat: list[int] = []
    for publisher, first, stop in publisher_ranges:
        flat += indexes.setdefault(publisher, len(indexes)), first, stop - first
    return list(indexes), flat


def _to_little_endian(sizes: array[int]) -> bytes:
    if sys.byteorder == "big":
        sizes.byteswap()
    return sizes.tobytes()


def _unpack_sizes(packed: bytes) -> array[int]:
    sizes = array("I")
    sizes.frombytes(packed)
    if sys.byteorder == "big":
        sizes.byteswap()
    return sizes


def settle(uid: int, ranges: Iterable[Range]) -> bytes:
    """Return the command that removes the messages in `ranges`."""
    return _encode_command((SETTLE, uid, list(chain.from_iterable(ranges))))


def settle_and_report(uid: int, ranges: Iterable[Range]) -> bytes:
    """Return the command that removes messages, and replies which of them still existed."""
    return _encode_command((SETTLE_AND_REPORT, uid, [bound for pair in ranges for bound in pair]))


def count_requeue(uid: int, ranges: Iterable[Range], retry: DelayedRetry | None = None) -> bytes:
    """Return the command that counts a requeue of the messages in `ranges`.

    retry: the delay before their redelivery, or None.
    """
    wait = () if retry is None else (retry.min_ms, retry.max_ms)
    return _encode_command(
        (COUNT_REQUEUE, uid, [bound for pair in ranges for bound in pair], *wait)
    )


def annotate(uid: int, notes: Mapping[int, bytes]) -> bytes:
    """Return the command that replaces the encoded annotations of messages."""
    return _encode_command((ANNOTATE, uid, list(notes.items())))


def index_keys(uid: int, stop: int, added: Mapping[int, Sequence[int]]) -> bytes:
    """Return the command that extends a stream's key index to the messages before `stop`.

    added: the ascending sequence numbers of the new messages, by the hash of their key.
    """
    return _encode_command((INDEX_KEYS, uid, stop, [pair for pair in added.items() if pair[1]]))


def remove_keyed(uid: int, removed: Mapping[int, Sequence[int]]) -> bytes:
    """Return the command that removes a stream's messages, given by the hash of their key."""
    pairs = [(key_hash, sorted(sequences)) for key_hash, sequences in removed.items()]
    return _encode_command((REMOVE_KEYED, uid, pairs))


def exempt_from_limit(uid: int, count: int, body_bytes: int) -> bytes:
    """Return the command that sets how much of a queue doesn't count toward its limit."""
    return _encode_command((EXEMPT, uid, count, body_bytes))


def pause(uid: int, *, is_paused: bool) -> bytes:
    """Return the command that pauses or resumes a queue's deliveries."""
    return _encode_command((PAUSE, uid, is_paused))


def set_groups(uid: int, is_paused: Mapping[bytes, bool]) -> bytes:
    """Return the command that turns message groups on, and pauses or resumes the given ones."""
    return _encode_command((SET_GROUPS, uid, list(is_paused.items())))


def acquire_fencing_token(uid: int, pending_move: PendingMove | None) -> bytes:
    """Return the command that issues a new fencing token.

    pending_move: a move that the next leader must finish if this one fails. The reply is ("held",
        token, number of messages moved earlier).
    """
    return _encode_command((FENCE, uid, pending_move))


def release_fence(uid: int, fencing_token: int) -> bytes:
    """Return the command that releases a fencing token."""
    return _encode_command((UNFENCE, uid, fencing_token))


def remove_fenced(uid: int, fencing_token: int, ranges: Iterable[Range]) -> bytes:
    """Return the command that removes messages if `fencing_token` is still current.

    The reply is ("done", count).
    """
    return _encode_command(
        (CANCEL, uid, fencing_token, [bound for pair in ranges for bound in pair])
    )


def move_fenced(
    uid: int,
    fencing_token: int,
    ranges: Iterable[Range],
    destination: int,
    attributes: MessageAttributes,
    limit: LengthLimit,
) -> bytes:
    """Return the command that moves messages if `fencing_token` is still current.

    The reply is ("done", count).

    attributes: the attributes that the messages in `ranges` will have in `destination`.
    """
    bounds = [bound for pair in ranges for bound in pair]
    return _encode_command(
        (MOVE, uid, fencing_token, bounds, destination, attributes.to_wire(), limit)
    )


def advance_watermark(uid: int, sequence: int, cleared: Sequence[int] = ()) -> bytes:
    """Return the command that permits deliveries below `sequence`, and of those in `cleared`."""
    if cleared:
        return _encode_command((ADVANCE_WATERMARK, uid, sequence, cleared))
    return _encode_command((ADVANCE_WATERMARK, uid, sequence))


def drop_queue(uid: int) -> bytes:
    """Return the command that removes queue `uid` with its messages."""
    return _encode_command((DROP, uid))


def record_body_sizes(uid: int, first: int, sizes: array[int]) -> bytes:
    """Return the command that records the body sizes of the messages from `first` on."""
    return _encode_command((MEASURE, uid, first, _to_little_endian(sizes)))


def _encode_command(head: tuple[object, ...]) -> bytes:
    packed = _pack(head)
    return bytes(_HEAD_LENGTH.pack(len(packed)) + packed)


class ShardMachine:
    """The state machine of one shard. A queue's state is created by its first command."""

    poison_reply: Final = INVALID

    def __init__(self) -> None:
        self.queues: dict[int, QueueState] = {}
        self.tombstones: dict[int, int] = {}
        """The deletion time (ms) of each recently deleted queue, so that a late message can't
        recreate it.

        If a message arrives after `TOMBSTONE_TTL_MS`, the shard's leader drops the queue again
        later."""
        self.streams_with_groups: set[int] = set()
        """The uids of the streams that have consumer groups. This index isn't part of the
        snapshot."""
        self._effects: list[Effect] = []

    def apply(
        self, index: int, timestamp_ms: int, command: bytes | memoryview, offset: int
    ) -> object:
        """Apply one command of log entry `index`, found at byte `offset` of that entry."""
        (length,) = _HEAD_LENGTH.unpack_from(command)
        head = msgpack.unpackb(memoryview(command)[4 : 4 + length], use_list=False)
        operation, uid = head[0], head[1]
        if operation == ENQUEUE:
            if uid in self.tombstones:
                return GONE
            sizes = _unpack_sizes(head[2])
            first = self._get_or_create_queue(uid).append(index, offset + 4 + length, sizes)
            self._effects.append(Enqueued(uid, first, len(sizes)))
            return OK
        if operation in {SETTLE, SETTLE_AND_REPORT}:
            queue = self.queues.get(uid)
            if queue is None:
                return GONE
            bounds = head[2]
            removed = queue.settle(
                (bounds,) if len(bounds) == 2 else zip(bounds[::2], bounds[1::2], strict=True)
            )
            if removed:
                self._effects.append(Settled(uid, removed))
            return OK if operation == SETTLE else ("taken", tuple(chain.from_iterable(removed)))
        if operation in {ENQUEUE_DEDUPLICATED, ENQUEUE_ATTRIBUTES, ENQUEUE_STREAM}:
            if uid in self.tombstones:
                return GONE
            sizes, publishers, flat = _unpack_sizes(head[2]), head[3], head[4]
            if sum(flat[2::3]) != len(sizes):
                return INVALID
            target_queue = self._get_or_create_queue(uid)
            first = target_queue.next_sequence
            publisher_ranges = [
                PublisherRange(publishers[publisher_index], number, number + count)
                for publisher_index, number, count in zip(
                    flat[::3], flat[1::3], flat[2::3], strict=True
                )
            ]
            incoming = IncomingMessages(index, offset + 4 + length, sizes, timestamp_ms)
            taken = len(sizes)
            if operation == ENQUEUE_ATTRIBUTES:
                incoming.attributes = MessageAttributes.from_wire(head[5]).to_columns(timestamp_ms)
                if any(len(column) != taken for column in incoming.attributes.values()):
                    return INVALID
                if head[6] is not None:
                    taken = incoming.append_until_full(target_queue, publisher_ranges, head[6])
                else:
                    incoming.append_to(target_queue, publisher_ranges)
            else:
                incoming.append_to(target_queue, publisher_ranges)
            if operation == ENQUEUE_STREAM:
                if target_queue.arrivals is None:
                    target_queue.arrivals = ArrivalTimes()
                if target_queue.next_sequence > first:
                    target_queue.arrivals.record(first, timestamp_ms)
            if target_queue.next_sequence > first:
                self._effects.append(Enqueued(uid, first, target_queue.next_sequence - first))
            return OK if taken == len(sizes) else full_reply(taken)
        if operation == COUNT_REQUEUE:
            queue = self.queues.get(uid)
            if queue is None:
                return GONE
            bounds = head[2]
            ranges = [
                pair
                for low, high in zip(bounds[::2], bounds[1::2], strict=True)
                for pair in queue.live_ranges(low, high)
            ]
            for low, high in ranges:
                for sequence in range(low, high + 1):
                    count = queue.requeue_counts[sequence] = (
                        queue.requeue_counts.get(sequence, 0) + 1
                    )
                    if len(head) > 3:
                        wait_ms = (
                            head[3] * count if head[4] is None else min(head[3] * count, head[4])
                        )
                        queue.set_attribute(
                            "due", sequence, min(timestamp_ms + wait_ms, TIME_MAX_MS)
                        )
            if ranges:
                self._effects.append(RequeueCounted(uid, ranges))
            return OK
        if operation == EXEMPT:
            queue = self.queues.get(uid)
            if queue is None:
                return GONE
            queue.exempt_count, queue.exempt_bytes = head[2], head[3]
            return OK
        if operation == MEASURE:
            queue = self.queues.get(uid)
            if queue is None:
                return GONE
            queue.set_body_sizes(head[2], _unpack_sizes(head[3]))
            self._effects.append(BodySizesMeasured(uid))
            return OK
        if operation in {PAUSE, FENCE, UNFENCE, CANCEL, MOVE}:
            if uid in self.tombstones:
                return GONE
            return self._apply_operator_command(
                self._get_or_create_queue(uid), operation, head[2:], timestamp_ms
            )
        if operation == ADVANCE_WATERMARK:
            if uid in self.tombstones:
                return GONE
            watermark_queue = self._get_or_create_queue(uid)
            watermark_queue.delivery_watermark = max(watermark_queue.delivery_watermark, head[2])
            if len(head) > 3:
                watermark_queue.clear_for_delivery(head[3])
            self._effects.append(WatermarkAdvanced(uid, watermark_queue.delivery_watermark))
            return OK
        if operation == DROP:
            queue = self.queues.pop(uid, None)
            self.streams_with_groups.discard(uid)
            for old in [
                u for u, at in self.tombstones.items() if at < timestamp_ms - TOMBSTONE_TTL_MS
            ]:
                del self.tombstones[old]
            self.tombstones[uid] = timestamp_ms
            return OK if queue is None else queue.live_count
        if operation == ANNOTATE:
            queue = self.queues.get(uid)
            if queue is None:
                return GONE
            queue.notes.update(pair for pair in head[2] if queue.is_live(pair[0]))
            return OK
        if operation in stream_commands.OPERATIONS:
            if uid in self.tombstones:
                return GONE
            raw = memoryview(command)[4 + length :]
            return self._apply_to_stream(head, raw, (index, offset + 4 + length), timestamp_ms)
        if operation in {INDEX_KEYS, REMOVE_KEYED}:
            if uid in self.tombstones:
                return GONE
            self._apply_to_key_index(self._get_or_create_queue(uid), head)
            return OK
        if operation == SET_GROUPS:
            if uid in self.tombstones:
                return GONE
            self._set_groups(self._get_or_create_queue(uid), head[2])
            return OK
        return INVALID

    def _set_groups(self, queue: QueueState, changes: Iterable[tuple[bytes, bool]]) -> None:
        paused = queue.paused_groups = queue.paused_groups or set()
        for name, is_paused in changes:
            (paused.add if is_paused else paused.discard)(name)
            self._effects.append(GroupPauseChanged(queue.uid, name))

    def _apply_to_key_index(self, queue: QueueState, head: Sequence[Any]) -> None:
        keys = queue.get_or_create_key_index()
        if head[0] == INDEX_KEYS:
            keys.extend(head[2], head[3])
            return
        keys.remove(head[2])
        removed = queue.settle(to_ranges(one for _, sequences in head[2] for one in sequences))
        if removed:
            self._effects.append(Settled(queue.uid, removed))

    def _apply_to_stream(
        self, head: Sequence[Any], raw: memoryview, position: tuple[int, int], timestamp_ms: int
    ) -> object:
        operation, uid = head[0], head[1]
        if operation == stream_commands.QUERY:
            return tuple(stream_commands.query(self.queues.get(uid), head[2]))
        queue = self._get_or_create_queue(uid)
        if operation == stream_commands.APPEND:
            first = queue.next_sequence
            stream_commands.apply_append(queue, head, raw, position, timestamp_ms)
            if queue.next_sequence > first:
                self._effects.append(Enqueued(uid, first, queue.next_sequence - first))
            return OK
        stream_commands.apply_offset_or_group(queue, head)
        if operation != stream_commands.STORE_OFFSET:
            (
                self.streams_with_groups.add
                if queue.get_or_create_stream_state().groups
                else self.streams_with_groups.discard
            )(uid)
            self._effects.append(ConsumerGroupChanged(uid))
        return OK

    def _apply_operator_command(
        self, queue: QueueState, operation: int, values: Sequence[Any], timestamp_ms: int
    ) -> object:
        """Apply a command that belongs to an operator action."""
        if operation == PAUSE:
            queue.is_paused = values[0]
            self._effects.append(PauseChanged(queue.uid))
            return OK
        if operation == FENCE:
            queue.last_fencing_token += 1
            queue.fencing_token = queue.last_fencing_token
            before = queue.moved_count
            if values[0] is not None:
                destination, bounds = values[0]
                queue.move_intent = destination, before, bounds
                queue.moved_count += sum(bounds[1::2]) - sum(bounds[::2]) + len(bounds) // 2
            return "held", queue.fencing_token, before
        if values[0] != queue.fencing_token:
            return STALE
        if operation == UNFENCE:
            queue.fencing_token, queue.move_intent = 0, None
            return OK
        bounds = values[1]
        ranges = list(zip(bounds[::2], bounds[1::2], strict=True))
        if operation == MOVE:
            uid = values[2]
            if uid in self.tombstones:
                return DESTINATION_GONE
            target = self._get_or_create_queue(uid)
            first = target.next_sequence
            attributes = MessageAttributes.from_wire(values[3]).to_columns(timestamp_ms)
            ranges = move_messages(queue, target, ranges, attributes, values[4])
            if ranges:
                self._effects.append(Enqueued(uid, first, target.next_sequence - first))
        removed = queue.settle(ranges)
        if removed:
            self._effects.append(Settled(queue.uid, removed))
        return "done", sum(high - low + 1 for low, high in removed)

    def _get_or_create_queue(self, uid: int) -> QueueState:
        queue = self.queues.get(uid)
        if queue is None:
            queue = self.queues[uid] = QueueState(uid)
        return queue

    def take_effects(self) -> list[Effect]:
        """Return the effects since the last call, in order."""
        effects, self._effects = self._effects, []
        return effects

    def live_entries(self) -> list[int]:
        """Return the indexes of the log entries that hold a live message, ascending."""
        entries: list[int] = []
        for queue in self.queues.values():
            entries += queue.live_entries()
        # The list consists of ascending runs, so sorting is much cheaper than building a set.
        entries.sort()
        # Drop adjacent duplicates. There is no entry 0.
        return list(compress(entries, map(ne, entries, chain((0,), entries))))

    def snapshot(self) -> bytes:
        """Return the whole state; equal states give equal bytes."""
        queues = self.queues.values()
        version = 1
        if any(queue.paused_groups is not None or queue.cleared for queue in queues):
            version = SNAPSHOT_VERSION
        elif any(queue.keys is not None for queue in queues):
            version = 7
        elif any(queue.stream is not None or queue.notes for queue in queues):
            version = 6
        elif any(queue.arrivals is not None for queue in queues):
            version = 5
        elif any(queue.has_operator_state for queue in queues):
            version = 4
        elif any(
            queue.has_attributes or queue.requeue_counts or queue.exempt_count for queue in queues
        ):
            version = 3
        elif any(queue.deduplication is not None for queue in queues):
            version = 2
        return bytes(
            msgpack.packb(
                [
                    version,
                    sorted(self.tombstones.items()),
                    [self.queues[uid].to_wire() for uid in sorted(self.queues)],
                ]
            )
        )

    def restore(self, state: bytes) -> None:
        """Replace the state with a snapshot.

        Raises:
            NewerFormat: a later release wrote it.
        """
        version, dropped, queues = msgpack.unpackb(state, use_list=False)
        if version > SNAPSHOT_VERSION:
            raise NewerFormat(
                "a snapshot of queues is too new for this version of Leveret",
                version,
                SNAPSHOT_VERSION,
            )
        self.tombstones = dict(dropped)
        self.queues = {wire[0]: QueueState.from_wire(wire) for wire in queues}
        self.streams_with_groups = {
            uid for uid, one in self.queues.items() if one.stream and one.stream.groups
        }
        self._effects = []
