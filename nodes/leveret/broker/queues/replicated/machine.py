"""The replicated state machine that holds the messages of one shard's queues.

It is deterministic, and handles any input. The same commands give the same state, replies and
effects on every replica. Time comes only from the entry's timestamp. Invalid input gets an error
reply, so an exception here is a bug. `consensus.state.applier` then logs it, undoes the command and
skips it.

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
- ``(PURGE, uid, bounds, id)``: like SETTLE, but reply how many messages all commands with this ID
  have removed. Needs format 7.
- ``(ADVANCE_WATERMARK, uid, sequence)``: advance the delivery watermark, so that messages below
  `sequence` may be delivered.
- ``(ADVANCE_WATERMARK, uid, sequence, sequences)``: also clear these later messages for delivery.
  Needs format 6.
- ``(DROP, uid)``: remove a deleted queue.
- ``(COUNT_REQUEUE, uid, bounds)``: count a requeue of these messages.
- ``(COUNT_REQUEUE, uid, bounds, min, max)``: also delay each by `min` ms per requeue, up to `max`
  ms (None: no limit).
- ``(RETRY, uid, bounds, delay, RetryState)``: deliver these messages again after `delay` ms.
  They no longer expire. Needs format 9.
- ``(EXEMPT, uid, count, bytes)``: set how much of the queue doesn't count toward its limit.
- ``(PAUSE, uid, is_paused)``: pause or resume deliveries.
- ``(FENCE, uid, pending_move)``: issue a new fencing token. `pending_move` is the destination's uid
  and the bounds that a successor must finish moving, with a label from format 7 on. None keeps the
  recorded move.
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
- ``(LABEL, uid, label, first)``: give this label to all messages that have none, and reply
  ("labels", spans) with the labels from message `first` on (see `labels`). Needs format 7.
- ``(ADMIT, uid, sizes, publishers, origins, attributes, limit, kinds, term)``: like
  ENQUEUE_ATTRIBUTES, but judge each message by itself (see `admission`). Reply ("refused",
  positions) unless all fit. Needs format 7.
- ``(REPORT_ROOM, uid, count, bytes, credit, presumed, term)``: like EXEMPT, with the consumers'
  credit, and the presumptions that the leader has seen. Needs format 7.
- ``(ADVANCE_DUE_WATERMARK, uid, time)``: permit the delivery of delayed messages that are due
  before `time`. Needs format 7.
- ``(SET_DEADLINE, uid, bounds, time)``: replace the expiry time of these messages. Needs format 7.
- ``(SET_VHOST, uid, vhost)``: name the virtual host that inherits the totals. Needs format 8.
- ``(DROP, uid, vhost)``: like SET_VHOST followed by DROP. Needs format 8.
- ``(SET_INTAKE, uid, intake)``: open, block or seal the queue (see `admission`). Needs format 8.
- ``(FORGET_VHOST, 0, vhost)``: forget the totals of a deleted virtual host. Needs format 8.
- ``(ENQUEUE_TRANSIENT, uid, sizes, term, …)``: like ENQUEUE, or with further fields like
  ADMIT, for messages that may be delivered before their sync. `term` is the
  one in which they were submitted (see `speculation`). Needs format 9.
- ``(ADMIT, …, term, False, [id, ttl])``: like ADMIT, and mark the deadline, which comes from this
  TTL, as provisional (see `provisional_ttl`). Needs format 9.
- ``(FINALIZE_DEADLINES, uid, ids, ttl)``: make these deadlines final. Postpone those from a shorter
  TTL, or clear them if `ttl` is None. Needs format 9.

These commands are for `owners`, and need format 9. They reply STALE to anybody but the owner:

- ``(CLAIM, uid, key, name, grace)``: reply ("owner", number, takeovers, recent takeovers),
  or ("wait", ms) during the grace period. Without a name, only check that the key has no owner.
- ``(RENEW_OWNER, uid, number)``: reply like a granted CLAIM.
- ``(RELEASE_OWNER, uid, number)``, ``(EVICT_OWNER, uid)``: leave the queue without an owner.
- ``(ENQUEUE_AS_OWNER, uid, sizes, number, …)``: with the further fields of ENQUEUE_ATTRIBUTES.

From format 8 on, each head that removes messages ends with their outcome (see `balance`).

The commands of the stream protocol are in `stream_commands`.

Commands produce effects for the leader to act on, which are collected until `take_effects`.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush
from io import BytesIO
from itertools import chain, compress
from operator import ne, sub
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgpack
import msgspec

from leveret.actors.pacing import Steps, run_at_once
from leveret.broker.queues.features import DelayedRetry, LengthLimit
from leveret.consensus import Command, join_lazily
from leveret.consensus.errors import StateChanged
from leveret.storage import NewerFormat

from . import stream_commands
from .admission import Intake, Kinds, Presumed
from .arrivals import ArrivalTimes
from .balance import Totals
from .incoming import IncomingMessages, PublisherRange, move_messages
from .labels import add_span, span_index
from .live_parts import LivePart, live_parts
from .message_attributes import MessageAttributes
from .owners import Owner, Owners
from .ranges import to_ranges
from .snapshot import SnapshotWriter
from .speculation import Speculation
from .state import ProvisionalDeadline, QueueState, Range, RetryState

if TYPE_CHECKING:
    from .key_index import SequencesByHash

PendingMove = tuple[int, list[int]] | tuple[int, list[int], str]
"""The uid of a destination queue, the bounds of the ranges being moved there, and any label."""

SNAPSHOT_VERSION: Final = 11
"""The newest snapshot version. Version 2 added publishers, 3 message attributes, 4 pauses and
fences, 5 streams, 6 the stream protocol and notes, 7 key indexes, 8 message groups, 9
labels, the consumers' credit, purge counts and the watermark of delayed messages, 10
balances, and 11 the state for transient messages, provisional deadlines and owners."""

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
SETTLE_AND_REPORT: Final = 33
INDEX_KEYS: Final = 34
REMOVE_KEYED: Final = 35
SET_GROUPS: Final = 36
ADMIT: Final = 37
REPORT_ROOM: Final = 38
ADVANCE_DUE_WATERMARK: Final = 39
SET_DEADLINE: Final = 45
LABEL: Final = 48
PURGE: Final = 49
SET_VHOST: Final = 56
FORGET_VHOST: Final = 57
SET_INTAKE: Final = 58
ENQUEUE_TRANSIENT: Final = 59
FINALIZE_DEADLINES: Final = 60
RETRY: Final = 61

CLAIM: Final = 70
RENEW_OWNER: Final = 71
RELEASE_OWNER: Final = 72
EVICT_OWNER: Final = 73
ENQUEUE_AS_OWNER: Final = 74

_ENQUEUES: Final = frozenset(
    {ENQUEUE, ENQUEUE_DEDUPLICATED, ENQUEUE_ATTRIBUTES, ENQUEUE_STREAM, ADMIT, ENQUEUE_AS_OWNER}
)
_INDEPENDENT: Final = frozenset(
    {
        SETTLE,
        SETTLE_AND_REPORT,
        RETRY,
        ADVANCE_WATERMARK,
        EXEMPT,
        REPORT_ROOM,
        SET_VHOST,
        CLAIM,
        ENQUEUE_TRANSIENT,
        FINALIZE_DEADLINES,
    }
)
"""With `_ENQUEUES`, the commands whose loss doesn't affect messages that were deliverable before.

After any other command, a queue's deliveries wait for its sync."""

OK: Final = "ok"
GONE: Final = "gone"
"""The reply to a command for a queue that has been deleted."""
INVALID: Final = "invalid"
DESTINATION_GONE: Final = "absent"
"""The reply to a move whose destination queue has been deleted."""
STALE: Final = "stale"
"""The reply to a command that was ignored because its fencing token or owner is out of date."""

TIME_MAX_MS: Final = 2**64 - 1
"""The largest time that can be stored. Later due times are clamped to it."""
TOMBSTONE_TTL_MS: Final = 600_000
"""How long a shard remembers a deleted queue, in order to reject late commands for it."""
PURGE_COUNTS_MAX: Final = 8
"""How many purges a queue remembers. Those that removed nothing don't count."""

_HEAD_LENGTH = struct.Struct("<I")
_pack: Final[Callable[[object], bytes]] = msgpack.Packer().pack
"""The MessagePack encoder for all commands. It is shared, because creating one is slow."""


class Effect(msgspec.Struct):
    """A change to queue `uid` that its leader has to act on."""

    uid: int


class Enqueued(Effect):
    """The effect of appending `count` messages, starting at sequence number `first`."""

    first: int
    count: int


class Settled(Effect):
    """The effect of removing the messages in `ranges`."""

    ranges: list[Range]


class WatermarkAdvanced(Effect):
    """The effect of advancing the delivery watermark.

    Messages below `sequence` may be delivered.
    """

    sequence: int


class RequeueCounted(Effect):
    """The effect of incrementing the delivery counts of the messages in `ranges`."""

    ranges: list[Range]


class PauseChanged(Effect):
    """The effect of pausing or resuming a queue's deliveries."""


class GroupPauseChanged(Effect):
    """The effect of pausing or resuming the message group `name`."""

    name: bytes


class RoomChanged(Effect):
    """The effect of recording the body sizes of more messages, or of setting the intake."""


class ConsumerGroupChanged(Effect):
    """The effect of a change to one of a stream's consumer groups."""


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


def enqueue_bounded(
    uid: int,
    records: Sequence[bytes],
    publisher_ranges: Iterable[PublisherRange],
    attributes: MessageAttributes | None,
    bound: LengthLimit,
) -> Command:
    """Return the command that appends `records` until all stored messages reach `bound`.

    attributes: None for a stream.
    """
    origins = _pack_publisher_ranges(publisher_ranges)
    operation, wire = (
        (ENQUEUE_STREAM, None) if attributes is None else (ENQUEUE_ATTRIBUTES, attributes.to_wire())
    )
    return _encode_enqueue(operation, uid, records, *origins, wire, bound, None, 0, True)


def admit(
    uid: int,
    records: Sequence[bytes],
    publisher_ranges: Iterable[PublisherRange],
    attributes: MessageAttributes,
    limit: LengthLimit | None,
    kinds: Kinds | None,
    term: int,
    provisional: tuple[bytes, int] | None = None,
) -> Command:
    """Return the command that appends those of `records` that fit.

    provisional: a unique ID and the TTL of all these messages, if that TTL isn't proven yet.
    """
    origins = _pack_publisher_ranges(publisher_ranges)
    optional = (False, provisional) if provisional else ()
    fields = attributes.to_wire(), limit, kinds, term, *optional
    return _encode_enqueue(ADMIT, uid, records, *origins, *fields)


def enqueue_transient(
    uid: int,
    records: Sequence[bytes],
    term: int,
    attributes: MessageAttributes | None = None,
    admission: tuple[LengthLimit, Kinds] | None = None,
) -> Command:
    """Return the command that appends `records`, which may be delivered before their sync."""
    if attributes is None:
        return _encode_enqueue(ENQUEUE_TRANSIENT, uid, records, term)
    origins = _pack_publisher_ranges([PublisherRange("", 0, len(records))])
    fields = *origins, attributes.to_wire(), *(admission or (None, None)), term
    return _encode_enqueue(ENQUEUE_TRANSIENT, uid, records, term, *fields)


def enqueue_as_owner(
    uid: int,
    records: Sequence[bytes],
    publisher_ranges: Iterable[PublisherRange],
    attributes: MessageAttributes | None,
    limit: LengthLimit | None,
    *,
    number: int,
    is_bound: bool,
) -> Command:
    """Return the command that appends `records` if `number` is that of the queue's owner.

    is_bound: all stored messages count toward the limit, as in `enqueue_bounded`.
    """
    fields = *_pack_publisher_ranges(publisher_ranges), attributes and attributes.to_wire(), limit
    return _encode_enqueue(ENQUEUE_AS_OWNER, uid, records, number, *fields, None, 0, is_bound)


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


def settle(uid: int, ranges: Iterable[Range], purge_id: str = "", outcome: int = 0) -> bytes:
    """Return the command that removes the messages in `ranges`.

    purge_id: the purge that counts them, if any. The reply is then its count so far.
    """
    bounds = list(chain.from_iterable(ranges))
    head = (PURGE, uid, bounds, purge_id) if purge_id else (SETTLE, uid, bounds)
    return _encode_command(head, outcome)


def settle_and_report(uid: int, ranges: Iterable[Range], outcome: int = 0) -> bytes:
    """Return the command that removes messages, and replies which of them still existed."""
    return _encode_command((SETTLE_AND_REPORT, uid, [*chain.from_iterable(ranges)]), outcome)


def count_requeue(
    uid: int, ranges: Iterable[Range], retry: DelayedRetry | None = None, margin_ms: int = 0
) -> bytes:
    """Return the command that counts a requeue of the messages in `ranges`.

    retry: the delay before their redelivery, or None. It is lengthened by `margin_ms`.
    """
    wait = () if retry is None else [ms and ms + margin_ms for ms in (retry.min_ms, retry.max_ms)]
    return _encode_command(
        (COUNT_REQUEUE, uid, [bound for pair in ranges for bound in pair], *wait)
    )


def retry(uid: int, ranges: Iterable[Range], delay_ms: int, state: RetryState) -> bytes:
    """Return the command that lets messages wait for their next attempt."""
    return _encode_command((RETRY, uid, [*chain.from_iterable(ranges)], delay_ms, state))


def annotate(uid: int, notes: Mapping[int, bytes]) -> bytes:
    """Return the command that replaces the encoded annotations of messages."""
    return _encode_command((ANNOTATE, uid, list(notes.items())))


def index_keys(uid: int, stop: int, added: Mapping[int, Sequence[int]]) -> bytes:
    """Return the command that extends a stream's key index to the messages before `stop`.

    added: the ascending sequence numbers of the new messages, by the hash of their key.
    """
    return _encode_command((INDEX_KEYS, uid, stop, [pair for pair in added.items() if pair[1]]))


def remove_keyed(uid: int, removed: Mapping[int, Sequence[int]], outcome: int = 0) -> bytes:
    """Return the command that removes a stream's messages, given by the hash of their key."""
    pairs = [(key_hash, sorted(sequences)) for key_hash, sequences in removed.items()]
    return _encode_command((REMOVE_KEYED, uid, pairs), outcome)


def exempt_from_limit(uid: int, count: int, body_bytes: int) -> bytes:
    """Return the command that sets how much of a queue doesn't count toward its limit."""
    return _encode_command((EXEMPT, uid, count, body_bytes))


def report_room(
    uid: int, count: int, body_bytes: int, credit: int, seen: Presumed, term: int
) -> bytes:
    """Return the command that sets what is exempt from the limit, and the consumers' credit."""
    return _encode_command((REPORT_ROOM, uid, count, body_bytes, credit, seen, term))


def advance_due_watermark(uid: int, time_ms: int) -> bytes:
    """Return the command that permits the delivery of messages that are due before `time_ms`."""
    return _encode_command((ADVANCE_DUE_WATERMARK, uid, time_ms))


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


def remove_fenced(uid: int, fencing_token: int, ranges: Iterable[Range], outcome: int = 0) -> bytes:
    """Return the command that removes messages if `fencing_token` is still current.

    The reply is ("done", count).
    """
    return _encode_command((CANCEL, uid, fencing_token, [*chain.from_iterable(ranges)]), outcome)


def move_fenced(
    uid: int,
    fencing_token: int,
    ranges: Iterable[Range],
    destination: int,
    attributes: MessageAttributes,
    limit: LengthLimit,
    outcome: int = 0,
) -> bytes:
    """Return the command that moves messages if `fencing_token` is still current.

    The reply is ("done", count).

    attributes: the attributes that the messages in `ranges` will have in `destination`.
    """
    bounds = [bound for pair in ranges for bound in pair]
    return _encode_command(
        (MOVE, uid, fencing_token, bounds, destination, attributes.to_wire(), limit), outcome
    )


def claim(uid: int, key: str, name: str, grace_ms: int | None) -> bytes:
    """Return the command that makes `name` an owner. It takes over only after a grace period."""
    return _encode_command((CLAIM, uid, key, name, grace_ms))


def renew_owner(uid: int, number: int) -> bytes:
    """Return the command that checks the number of a queue's owner, and ends any contest."""
    return _encode_command((RENEW_OWNER, uid, number))


def release_owner(uid: int, number: int) -> bytes:
    """Return the command with which an owner gives up its queue."""
    return _encode_command((RELEASE_OWNER, uid, number))


def evict_owner(uid: int) -> bytes:
    """Return the command that takes a queue from whoever owns it."""
    return _encode_command((EVICT_OWNER, uid))


def advance_watermark(uid: int, sequence: int, cleared: Sequence[int] = ()) -> bytes:
    """Return the command that permits deliveries below `sequence`, and of those in `cleared`."""
    if cleared:
        return _encode_command((ADVANCE_WATERMARK, uid, sequence, cleared))
    return _encode_command((ADVANCE_WATERMARK, uid, sequence))


def set_deadline(uid: int, ranges: Iterable[Range], time_ms: int) -> bytes:
    """Return the command that replaces the expiry time of messages."""
    return _encode_command((SET_DEADLINE, uid, [*chain.from_iterable(ranges)], time_ms))


def finalize_deadlines(uid: int, ids: Sequence[bytes], ttl_ms: int | None) -> bytes:
    """Return the command that makes provisional deadlines final, given the proven TTL."""
    return _encode_command((FINALIZE_DEADLINES, uid, ids, ttl_ms))


def label(uid: int, text: str, first: int) -> bytes:
    """Return the command that labels the newest messages, and reports the labels from `first`."""
    return _encode_command((LABEL, uid, text, first))


def drop_queue(uid: int, vhost: str = "") -> bytes:
    """Return the command that removes queue `uid` with its messages."""
    return _encode_command((DROP, uid, vhost) if vhost else (DROP, uid))


def set_vhost(uid: int, vhost: str) -> bytes:
    """Return the command that names the virtual host that inherits a queue's totals."""
    return _encode_command((SET_VHOST, uid, vhost))


def set_intake(uid: int, intake: Intake) -> bytes:
    """Return the command that opens, blocks or seals a queue. The reply is OK if it has."""
    return _encode_command((SET_INTAKE, uid, intake))


def forget_vhost(vhost: str) -> bytes:
    """Return the command that forgets the totals of a deleted virtual host."""
    return _encode_command((FORGET_VHOST, 0, vhost))


def record_body_sizes(uid: int, first: int, sizes: array[int]) -> bytes:
    """Return the command that records the body sizes of the messages from `first` on."""
    return _encode_command((MEASURE, uid, first, _to_little_endian(sizes)))


def _encode_command(head: tuple[object, ...], outcome: int = 0) -> bytes:
    packed = _pack(head + (outcome,) if outcome else head)  # noqa: RUF005 - faster
    return _HEAD_LENGTH.pack(len(packed)) + packed


_Origin = tuple[int, int, int]
"""The log entry of a command, the offset of its raw bytes in that entry, and its timestamp."""


def _pairs(bounds: Sequence[int]) -> list[Range]:
    return list(zip(bounds[::2], bounds[1::2], strict=True))


def _renewed_owner(queue: QueueState, number: int) -> Owner | None:
    """Return the queue's owner, if it has this number."""
    return queue.owners.of_queue if queue.owners and queue.owners.of_queue.renew(number) else None


def _owner_reply(owner: Owner) -> object:
    return "owner", owner.number, owner.takeovers, len(owner.replaced_claims_ms)


class ShardMachine:
    """The state machine of one shard. A queue's state is created by its first command."""

    poison_reply: Final = INVALID

    def __init__(self) -> None:
        self.term = 1
        """The Raft term of the entry that is being applied."""
        self.queues: dict[int, QueueState] = {}
        self.deleted: dict[str, Totals] = {}
        """The totals of the deleted queues, by virtual host."""
        self.tombstones: dict[int, int] = {}
        """The deletion time (ms) of each recently deleted queue, so that a late message can't
        recreate it.

        If a message arrives after `TOMBSTONE_TTL_MS`, the shard's leader drops the queue again
        later."""
        self._tombstone_heap: list[tuple[int, int]] = []
        """The time and uid of each tombstone. A queue that was dropped twice has a stale entry."""
        self.streams_with_groups: set[int] = set()
        """The uids of the streams that have consumer groups. This index isn't part of the
        snapshot."""
        self._effects: list[Effect] = []
        self._move_count = 0
        self._snapshot_writers: list[SnapshotWriter] = []

    def apply(
        self, index: int, timestamp_ms: int, command: bytes | memoryview, offset: int
    ) -> object:
        """Apply one command of log entry `index`, found at byte `offset` of that entry."""
        (length,) = _HEAD_LENGTH.unpack_from(command)
        head = msgpack.unpackb(memoryview(command)[4 : 4 + length], use_list=False)
        operation, uid = head[0], head[1]
        origin = index, offset + 4 + length, timestamp_ms
        if self._snapshot_writers:
            self._save_before_change(head)
        if operation == DROP:
            return self._drop(uid, timestamp_ms, *head[2:])
        if operation == FORGET_VHOST:
            self.deleted.pop(head[2], None)
            return OK
        known = self._COMMANDS.get(operation)
        if known is None and operation not in stream_commands.OPERATIONS:
            return INVALID
        if uid in self.tombstones:
            return GONE
        if known is None:
            return self._apply_to_stream(head, memoryview(command)[4 + length :], origin)
        handler, creates_queue = known
        queue = self.queues.get(uid)
        if queue is None:
            if not creates_queue:
                return GONE
            queue = self.queues[uid] = QueueState(uid)
        if operation in _ENQUEUES:
            queue.synced_entry = index
            if queue.speculation is not None:
                queue.skip_lost_sequences(self.term)
        elif operation not in _INDEPENDENT:
            queue.changed_entry = index
        return handler(self, queue, origin, *head[2:])

    def _drop(self, uid: int, timestamp_ms: int, vhost: str = "") -> object:
        queue = self.queues.pop(uid, None)
        if queue is not None and (vhost := vhost or queue.vhost):
            self.deleted[vhost] = (
                queue.totals().after_deletion().plus(self.deleted.get(vhost, Totals()))
            )
        self.streams_with_groups.discard(uid)
        heap = self._tombstone_heap
        while heap and heap[0][0] < timestamp_ms - TOMBSTONE_TTL_MS:
            at_ms, old = heappop(heap)
            if self.tombstones.get(old) == at_ms:
                del self.tombstones[old]
        if (queue and queue.intake == Intake.SEALED) or self.tombstones.get(uid) == TIME_MAX_MS:
            timestamp_ms = TIME_MAX_MS  # A seal holds however late a message comes.
        self.tombstones[uid] = timestamp_ms
        heappush(heap, (timestamp_ms, uid))
        return OK if queue is None else queue.live_count

    def _set_vhost(self, queue: QueueState, _: _Origin, vhost: str) -> object:
        queue.vhost = sys.intern(vhost)
        return OK

    # Adding messages

    def _enqueue(self, queue: QueueState, origin: _Origin, packed_sizes: bytes) -> object:
        sizes = _unpack_sizes(packed_sizes)
        first = queue.append(origin[0], origin[1], sizes)
        self._effects.append(Enqueued(queue.uid, first, len(sizes)))
        return OK

    def _enqueue_checked(
        self,
        queue: QueueState,
        origin: _Origin,
        packed_sizes: bytes,
        publishers: Sequence[str],
        flat: Sequence[int],
        attributes: Iterable[bytes] | None = None,
        limit: LengthLimit | None = None,
        kinds: Kinds | None = None,
        term: int = 0,
        counts_all: bool = False,  # noqa: FBT001, FBT002 - a field of the command
        provisional: tuple[bytes, int] | None = None,
    ) -> object:
        """Append the messages that aren't duplicates, and that fit."""
        if queue.intake == Intake.SEALED:
            return GONE
        index, offset, timestamp_ms = origin
        sizes, first = _unpack_sizes(packed_sizes), queue.next_sequence
        if sum(flat[2::3]) != len(sizes):
            return INVALID
        ranges = [
            PublisherRange(publishers[publisher_index], number, number + count)
            for publisher_index, number, count in zip(
                flat[::3], flat[1::3], flat[2::3], strict=True
            )
        ]
        incoming = IncomingMessages(index, offset, sizes, timestamp_ms)
        if attributes is not None:
            incoming.attributes = MessageAttributes.from_wire(attributes).to_columns(timestamp_ms)
            if any(len(column) != len(sizes) for column in incoming.attributes.values()):
                return INVALID
        reply: object = OK
        taken = len(sizes)
        if limit is None:
            incoming.append_to(queue, ranges)
        elif kinds is None:
            taken = incoming.append_until_full(queue, ranges, limit, counts_all=counts_all)
            if taken < len(sizes):
                reply = full_reply(taken)
        elif refused := incoming.admit(queue, ranges, limit, kinds, term):
            reply, taken = ("refused", tuple(refused)), taken - len(refused)
        queue.duplicate_count += taken - (queue.next_sequence - first)
        if queue.next_sequence > first:
            self._effects.append(Enqueued(queue.uid, first, queue.next_sequence - first))
            if provisional and (deadlines := incoming.attributes.get("deadline")):
                id_, ttl_ms = provisional
                queue.provisional[id_] = ProvisionalDeadline(
                    first, queue.next_sequence, max(deadlines), ttl_ms
                )
        return reply

    def _enqueue_transient(
        self,
        queue: QueueState,
        origin: _Origin,
        packed_sizes: bytes,
        term: int,
        *fields: Any,  # noqa: ANN401
    ) -> object:
        queue.skip_lost_sequences(self.term)
        speculation = queue.speculation = queue.speculation or Speculation(self.term)
        first, queue.transient_entry = queue.next_sequence, origin[0]
        if fields:
            reply = self._enqueue_checked(queue, origin, packed_sizes, *fields)
        else:
            reply = self._enqueue(queue, origin, packed_sizes)
        if term != self.term and queue.next_sequence > first:
            speculation.add_resubmitted(first, queue.next_sequence - 1)
        return reply

    def _enqueue_stream(self, queue: QueueState, origin: _Origin, *fields: Any) -> object:  # noqa: ANN401
        first = queue.next_sequence
        reply = self._enqueue_checked(queue, origin, *fields)
        if reply != INVALID:
            if queue.arrivals is None:
                queue.arrivals = ArrivalTimes()
            if queue.next_sequence > first:
                queue.arrivals.record(first, origin[2])
        return reply

    # Delivering and removing messages

    def _advance_watermark(
        self,
        queue: QueueState,
        origin: _Origin,
        sequence: int,
        cleared: Sequence[int] | None = None,
    ) -> object:
        queue.changed_entry = max(queue.changed_entry, queue.watermark_entry)
        queue.watermark_entry, queue.previous_watermark = origin[0], queue.delivery_watermark
        queue.delivery_watermark = max(queue.delivery_watermark, sequence)
        if cleared is not None:
            queue.changed_entry = origin[0]
            queue.clear_for_delivery(cleared)
        self._effects.append(WatermarkAdvanced(queue.uid, queue.delivery_watermark))
        return OK

    def _advance_due_watermark(self, queue: QueueState, _: _Origin, time_ms: int) -> object:
        queue.due_watermark_ms = max(queue.due_watermark_ms, time_ms)
        return OK

    def _settle(
        self, queue: QueueState, _: _Origin, bounds: Sequence[int], outcome: int = 0
    ) -> object:
        # This is `_remove`, inlined because it runs for each acknowledgement.
        removed = queue.settle(
            [(bounds[0], bounds[1])] if len(bounds) == 2 else _pairs(bounds), outcome
        )
        if removed:
            self._effects.append(Settled(queue.uid, removed))
        return OK

    def _settle_and_report(
        self, queue: QueueState, _: _Origin, bounds: Sequence[int], outcome: int = 0
    ) -> object:
        return "taken", tuple(chain.from_iterable(self._remove(queue, _pairs(bounds), outcome)))

    def _purge(
        self, queue: QueueState, _: _Origin, bounds: Sequence[int], purge_id: str, outcome: int = 0
    ) -> object:
        if removed := sum(
            high - low + 1 for low, high in self._remove(queue, _pairs(bounds), outcome)
        ):
            counts = dict(queue.purge_counts)
            counts[purge_id] = counts.pop(purge_id, 0) + removed
            queue.purge_counts = tuple(counts.items())[-PURGE_COUNTS_MAX:]
        return queue.purge_count(purge_id)

    def _remove(self, queue: QueueState, ranges: Iterable[Range], outcome: int) -> list[Range]:
        removed = queue.settle(ranges, outcome)
        if removed:
            self._effects.append(Settled(queue.uid, removed))
        return removed

    def _count_requeue(
        self,
        queue: QueueState,
        origin: _Origin,
        bounds: Sequence[int],
        min_ms: int | None = None,
        max_ms: int | None = None,
    ) -> object:
        ranges = [live for pair in _pairs(bounds) for live in queue.live_ranges(*pair)]
        for low, high in ranges:
            for sequence in range(low, high + 1):
                count = queue.requeue_counts[sequence] = queue.requeue_counts.get(sequence, 0) + 1
                if min_ms is not None:
                    wait_ms = min_ms * count if max_ms is None else min(min_ms * count, max_ms)
                    queue.set_attribute("due", sequence, min(origin[2] + wait_ms, TIME_MAX_MS))
        if ranges:
            self._effects.append(RequeueCounted(queue.uid, ranges))
        return OK

    def _retry(
        self,
        queue: QueueState,
        origin: _Origin,
        bounds: Sequence[int],
        delay_ms: int,
        state: tuple[int, bytes, bool],
    ) -> object:
        for low, high in [live for pair in _pairs(bounds) for live in queue.live_ranges(*pair)]:
            for sequence in range(low, high + 1):
                queue.retry(sequence, min(origin[2] + delay_ms, TIME_MAX_MS), RetryState(*state))
        return OK

    def _set_deadline(
        self, queue: QueueState, _: _Origin, bounds: Sequence[int], time_ms: int
    ) -> object:
        for low, high in [live for pair in _pairs(bounds) for live in queue.live_ranges(*pair)]:
            for sequence in range(low, high + 1):
                queue.set_attribute("deadline", sequence, time_ms)
        return OK

    def _finalize_deadlines(
        self, queue: QueueState, _: _Origin, ids: Iterable[bytes], ttl_ms: int | None
    ) -> object:
        for id_ in ids:
            old = queue.provisional.pop(id_, None)
            # A shorter TTL may be newer than the messages, so it doesn't apply.
            if old is None or (ttl_ms is not None and ttl_ms <= old.ttl_ms):
                continue
            time_ms = 0 if ttl_ms is None else old.time_ms + ttl_ms - old.ttl_ms
            for sequence in range(old.first, old.stop):
                if queue.attribute("deadline", sequence) == old.time_ms:
                    queue.set_attribute("deadline", sequence, min(time_ms, TIME_MAX_MS))
        return OK

    def _annotate(
        self, queue: QueueState, _: _Origin, notes: Iterable[tuple[int, bytes]]
    ) -> object:
        queue.notes.update(pair for pair in notes if queue.is_live(pair[0]))
        return OK

    def _label(self, queue: QueueState, _: _Origin, text: str, first: int) -> object:
        spans = queue.labels = queue.labels or []
        add_span(spans, queue.next_sequence, text)
        del spans[: span_index(spans, queue.first_sequence)]
        return "labels", tuple(spans[span_index(spans, first) :])

    # Length limits

    def _exempt(self, queue: QueueState, _: _Origin, count: int, body_bytes: int) -> object:
        queue.exempt_count, queue.exempt_bytes = count, body_bytes
        return OK

    def _report_room(
        self,
        queue: QueueState,
        _: _Origin,
        count: int,
        body_bytes: int,
        credit: int,
        seen: Sequence[int],
        term: int,
    ) -> object:
        queue.presumed = queue.presumed or Presumed()
        unseen = Presumed(*map(sub, queue.presumed, seen))
        queue.exempt_count = count + unseen.messages
        queue.exempt_bytes = body_bytes + unseen.body_bytes
        queue.credit, queue.credit_term = max(credit - unseen.credit, 0), term
        return OK

    def _set_intake(self, queue: QueueState, _: _Origin, intake: int) -> object:
        if queue.intake != Intake.SEALED and not (intake == Intake.SEALED and queue.live_count):
            queue.intake = Intake(intake)
            self._effects.append(RoomChanged(queue.uid))
        return OK if queue.intake == intake else STALE

    def _measure(self, queue: QueueState, _: _Origin, first: int, packed_sizes: bytes) -> object:
        queue.set_body_sizes(first, _unpack_sizes(packed_sizes))
        self._effects.append(RoomChanged(queue.uid))
        return OK

    # Operator actions

    def _pause(self, queue: QueueState, _: _Origin, is_paused: bool) -> object:  # noqa: FBT001
        queue.is_paused = is_paused
        self._effects.append(PauseChanged(queue.uid))
        return OK

    def _set_groups(
        self, queue: QueueState, _: _Origin, changes: Iterable[tuple[bytes, bool]]
    ) -> object:
        paused = queue.paused_groups = queue.paused_groups or set()
        for name, is_paused in changes:
            (paused.add if is_paused else paused.discard)(name)
            self._effects.append(GroupPauseChanged(queue.uid, name))
        return OK

    def _fence(
        self,
        queue: QueueState,
        _: _Origin,
        pending_move: tuple[int, tuple[int, ...]] | tuple[int, tuple[int, ...], str] | None,
    ) -> object:
        queue.last_fencing_token += 1
        queue.fencing_token = queue.last_fencing_token
        before = queue.moved_count
        if pending_move is not None:
            destination, bounds = pending_move[:2]
            queue.move_intent = (destination, before, *pending_move[1:])
            queue.moved_count += sum(bounds[1::2]) - sum(bounds[::2]) + len(bounds) // 2
        return "held", queue.fencing_token, before

    def _unfence(self, queue: QueueState, _: _Origin, token: int) -> object:
        if token != queue.fencing_token:
            return STALE
        queue.fencing_token, queue.move_intent = 0, None
        return OK

    def _cancel(
        self, queue: QueueState, _: _Origin, token: int, bounds: Sequence[int], outcome: int = 0
    ) -> object:
        if token != queue.fencing_token:
            return STALE
        return "done", sum(
            high - low + 1 for low, high in self._remove(queue, _pairs(bounds), outcome)
        )

    def _move(
        self,
        queue: QueueState,
        origin: _Origin,
        token: int,
        bounds: Sequence[int],
        destination: int,
        attributes: Iterable[bytes],
        limit: LengthLimit,
        outcome: int = 0,
    ) -> object:
        if token != queue.fencing_token:
            return STALE
        if destination in self.tombstones:
            return DESTINATION_GONE
        self._move_count += 1
        target = self._get_or_create_queue(destination)
        target.changed_entry = origin[0]
        target.skip_lost_sequences(self.term)
        target.vhost = target.vhost or queue.vhost
        first = target.next_sequence
        columns = MessageAttributes.from_wire(attributes).to_columns(origin[2])
        moved = move_messages(queue, target, _pairs(bounds), columns, limit)
        if moved:
            self._effects.append(Enqueued(destination, first, target.next_sequence - first))
        return "done", sum(high - low + 1 for low, high in self._remove(queue, moved, outcome))

    # Owners

    def _claim(
        self, queue: QueueState, origin: _Origin, key: str, name: str, grace_ms: int | None
    ) -> object:
        if not name:
            return STALE if queue.owners and queue.owners.is_claimed(key) else _owner_reply(Owner())
        queue.owners = queue.owners or Owners()
        owner = queue.owners.get_or_create(key)
        if (wait_ms := owner.claim(name, grace_ms, origin[2], queue.next_sequence)) is None:
            return STALE
        return ("wait", wait_ms) if wait_ms else _owner_reply(owner)

    def _renew_owner(self, queue: QueueState, _: _Origin, number: int) -> object:
        owner = _renewed_owner(queue, number)
        return STALE if owner is None else _owner_reply(owner)

    def _release_owner(self, queue: QueueState, _: _Origin, number: int) -> object:
        if (owner := _renewed_owner(queue, number)) is None:
            return STALE
        owner.release()
        return OK

    def _evict_owner(self, queue: QueueState, _: _Origin) -> object:
        if queue.owners is not None:
            queue.owners.of_queue.evict()
        return OK

    def _enqueue_as_owner(
        self,
        queue: QueueState,
        origin: _Origin,
        packed_sizes: bytes,
        number: int,
        *fields: Any,  # noqa: ANN401
    ) -> object:
        if (owner := _renewed_owner(queue, number)) is None:
            return STALE
        owner.replaced_claims_ms = ()
        return self._enqueue_checked(queue, origin, packed_sizes, *fields)

    # Streams

    def _index_keys(
        self, queue: QueueState, _: _Origin, stop: int, added: SequencesByHash
    ) -> object:
        queue.get_or_create_key_index().extend(stop, added)
        return OK

    def _remove_keyed(
        self, queue: QueueState, _: _Origin, removed: SequencesByHash, outcome: int = 0
    ) -> object:
        queue.get_or_create_key_index().remove(removed)
        self._remove(
            queue, to_ranges(one for _, sequences in removed for one in sequences), outcome
        )
        return OK

    def _apply_to_stream(self, head: Sequence[Any], raw: memoryview, origin: _Origin) -> object:
        operation, uid = head[0], head[1]
        if operation == stream_commands.QUERY:
            return tuple(stream_commands.query(self.queues.get(uid), head[2]))
        queue = self._get_or_create_queue(uid)
        queue.changed_entry = origin[0]
        if operation == stream_commands.APPEND:
            first = queue.next_sequence
            stream_commands.apply_append(queue, head, raw, origin[:2], origin[2])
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

    _COMMANDS: ClassVar[dict[int, tuple[Callable[..., object], bool]]] = {
        ENQUEUE: (_enqueue, True),
        ENQUEUE_DEDUPLICATED: (_enqueue_checked, True),
        ENQUEUE_ATTRIBUTES: (_enqueue_checked, True),
        ENQUEUE_TRANSIENT: (_enqueue_transient, True),
        ADMIT: (_enqueue_checked, True),
        ENQUEUE_STREAM: (_enqueue_stream, True),
        ADVANCE_WATERMARK: (_advance_watermark, True),
        ADVANCE_DUE_WATERMARK: (_advance_due_watermark, False),
        SETTLE: (_settle, False),
        SETTLE_AND_REPORT: (_settle_and_report, False),
        PURGE: (_purge, False),
        COUNT_REQUEUE: (_count_requeue, False),
        RETRY: (_retry, False),
        SET_DEADLINE: (_set_deadline, False),
        FINALIZE_DEADLINES: (_finalize_deadlines, False),
        ANNOTATE: (_annotate, False),
        SET_VHOST: (_set_vhost, False),
        LABEL: (_label, False),
        EXEMPT: (_exempt, False),
        REPORT_ROOM: (_report_room, True),
        SET_INTAKE: (_set_intake, True),
        MEASURE: (_measure, False),
        PAUSE: (_pause, True),
        SET_GROUPS: (_set_groups, True),
        FENCE: (_fence, True),
        UNFENCE: (_unfence, True),
        CANCEL: (_cancel, True),
        MOVE: (_move, True),
        CLAIM: (_claim, True),
        RENEW_OWNER: (_renew_owner, False),
        RELEASE_OWNER: (_release_owner, False),
        EVICT_OWNER: (_evict_owner, False),
        ENQUEUE_AS_OWNER: (_enqueue_as_owner, False),
        INDEX_KEYS: (_index_keys, True),
        REMOVE_KEYED: (_remove_keyed, True),
    }
    """Each op code's method, and whether the command creates a queue that has no state yet.

    The method gets the queue, the command's origin, and the rest of the command's head."""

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

    def live_bytes(self) -> Steps[int]:
        """Return the stored size of all live messages."""
        total = 0
        for queue in list(self.queues.values()):
            total += queue.size_bytes
            yield
        return total

    def live_parts(self) -> Iterator[list[LivePart]]:
        """Yield where the live messages are, a few at a time. Commands may come between.

        Raises:
            StateChanged: a message may have moved to a queue that was already listed.
        """
        queues, move_count = self.queues, self._move_count
        for queue in list(queues.values()):
            yield from live_parts(queue)
            if queues is not self.queues or move_count != self._move_count:
                raise StateChanged

    def snapshot(self) -> bytes:
        """Return the whole state; equal states give equal bytes."""
        return run_at_once(SnapshotWriter(self.queues, self.tombstones, self.deleted).encode())

    def live_entries_in_steps(self) -> Steps[array[int]]:
        """Return `live_entries` as of the first step. Commands may come between."""
        writer = SnapshotWriter(self.queues, {}, {}, encodes=False)
        self._snapshot_writers.append(writer)
        try:
            yield
            return (yield from writer.live_entries())
        finally:
            self._snapshot_writers.remove(writer)

    def snapshot_in_steps(self) -> Steps[tuple[array[int], bytes]]:
        """Return `live_entries` and `snapshot` as of the first step. Commands may come between."""
        writer = SnapshotWriter(self.queues, self.tombstones, self.deleted)
        self._snapshot_writers.append(writer)
        try:
            yield
            state = yield from writer.encode()
        finally:
            self._snapshot_writers.remove(writer)
        return (yield from writer.live_entries()), state

    def _save_before_change(self, head: Sequence[Any]) -> None:
        """Let the snapshots in progress encode the queues that a command may change."""
        uids = (head[1], head[4]) if head[0] == MOVE else (head[1],)
        for writer in self._snapshot_writers:
            for uid in uids:
                writer.save_queue(uid)

    def restore(self, state: bytes) -> None:
        """Replace the state with a snapshot."""
        run_at_once(self.prepare_restore(state))()

    def prepare_restore(self, state: bytes) -> Steps[Callable[[], None]]:
        """Decode a snapshot, and return the function that replaces the state with it.

        Raises:
            NewerFormat: a later release wrote it.
        """
        reader = msgpack.Unpacker(BytesIO(state), use_list=False, max_buffer_size=len(state))
        has_deleted = reader.read_array_header() > 3
        if (version := reader.unpack()) > SNAPSHOT_VERSION:
            raise NewerFormat(
                "a snapshot of queues is too new for this version of Leveret",
                version,
                SNAPSHOT_VERSION,
            )
        new = ShardMachine()
        for _ in range(reader.read_array_header()):
            uid, at_ms = reader.unpack()
            new.tombstones[uid] = at_ms
            heappush(new._tombstone_heap, (at_ms, uid))
            yield
        for _ in range(reader.read_array_header()):
            queue = yield from QueueState.from_wire(reader.unpack())
            new.queues[queue.uid] = queue
            if queue.stream and queue.stream.groups:
                new.streams_with_groups.add(queue.uid)
            yield
        for vhost, totals in reader.unpack() if has_deleted else ():
            new.deleted[vhost] = Totals(*totals)

        def restore() -> None:
            self.deleted = new.deleted
            self.tombstones, self._tombstone_heap = new.tombstones, new._tombstone_heap
            self.queues, self.streams_with_groups = new.queues, new.streams_with_groups
            self._effects = []

        return restore
