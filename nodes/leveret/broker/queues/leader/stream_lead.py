"""The leader's side of a stream: every consumer reads all of it, from where it likes.

Nothing leaves a stream by being consumed, so nothing is held, marked or given back here: each
reader has a position, and an acknowledgement is room for one more message.  Readers are soft
state.  After a change of leader their channels attach them again, with the position behind what
they have written to their clients: nothing is left out, and nothing comes twice.

What retention ends goes through the log, oldest first, in steps.  A reader that has fallen behind
goes on with the first message that there is.

Clients count from 0 (offsets), the log from 1 (sequences).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from leveret.actors import is_slice_over, tell
from leveret.broker.queues import protocol
from leveret.broker.queues.messages import Wake
from leveret.broker.queues.replicated import machine
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.queues.seams import read_record
from leveret.consensus import Durability

from .chores import AlarmClock
from .consumer import WINDOW_BYTES, Consumer, Delivery
from .filters import FilterValues
from .outlet import Outlet, read_records
from .unpacking import STEP_BYTES, Cursor, Unpacking

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from leveret.actors import Ref
    from leveret.broker.queues.features import QueueFeatures
    from leveret.broker.queues.messages import ForLead
    from leveret.broker.queues.replicated.chunks import Sender
    from leveret.broker.queues.seams import QueueContext, QueueLog
    from leveret.broker.stream_arguments import Filter, Start

    from .consumer import ConsumerKey
    from .outlet import Answer, HandOn, Parcel

LOOKED_AT_MAX: Final = 1_000
"""Messages at which a turn looks for a consumer with a filter; others wait meanwhile."""

UNPACKED_BYTES_MAX: Final = 4 << 20
"""Bytes of chunks that a turn unpacks; after that, each reader gets only one more step."""

TIMED_BYTES_MIN: Final = 16 << 10
"""A turn that has unpacked so much also ends when its slice of time is over."""

ROUND: Final = 4_000
"""Messages, and KiB of them, that a turn hands out to all readers; others wait meanwhile."""

RETENTION_STEP: Final = 20_000
"""Messages or chunks that one command ends at most, so that it doesn't hold up the node."""


class Unfinished(Exception):
    """The first message isn't unpacked yet, so the operator's request has to be tried again."""

    def __init__(self, cursor: Cursor) -> None:
        super().__init__()
        self.cursor = cursor


class Reader(Consumer):
    """A consumer of the stream."""

    __slots__ = ("cursor", "is_deferred", "position", "wanted")

    def __init__(
        self,
        key: ConsumerKey,
        position: int,
        *,
        prefetch: int,
        attachment: int,
        wanted: Filter | None,
    ) -> None:
        super().__init__(
            key, prefetch=prefetch, no_ack=False, exclusive=False, attachment=attachment
        )
        self.position = position
        """The message that it gets next, or the first one that there is behind that."""
        self.wanted = wanted
        """Which messages it gets; None: all."""
        self.cursor = Cursor()
        self.is_deferred = False
        """Its messages are expensive to find, and it waits for its next slice."""


class StreamLead:
    """See the module."""

    unacked: Final = 0
    """Messages that are not ready because consumers hold them."""

    def __init__(
        self,
        uid: int,
        features: QueueFeatures,
        *,
        log: QueueLog,
        context: QueueContext,
        ref: Ref[ForLead],
        hand_on: HandOn,
        answer: Answer,
    ) -> None:
        """Lead stream `uid`, by what its log has now.  ref: the queue's actor."""
        self.uid = uid
        assert features.stream is not None
        self._retention = features.stream
        self._log = log
        self._context = context
        self._ref = ref
        self._outlet = Outlet(uid, context=context, ref=ref, hand_on=hand_on, answer=answer)
        self.reign = log.reign
        self._readers: dict[ConsumerKey, Reader] = {}
        self._wanted: dict[ConsumerKey, Filter] = {}
        """What was said of consumers that are to follow."""
        self._messages = Unpacking(log, partial(_convert, context, features.name))
        self._values = FilterValues(self._messages)
        self._cut = 0
        """What retention ends last, as far as it is on its way through the log."""
        self._alarm = AlarmClock(context, ref)

    @property
    def state(self) -> QueueState:
        """What the log says of the stream."""
        return self._log.state(self.uid) or QueueState(self.uid)

    def submit(self, command: bytes, done: Callable[[object], None]) -> None:
        """Have the log apply `command`."""
        self._log.submit(command, done)

    def records_from(self, position: int, cursor: Cursor) -> Iterator[tuple[int, memoryview]]:
        """Yield sequence numbers and stored messages; the oldest message has `position` 0.

        It may stop early, but not before the first message.

        Raises:
            Unfinished: `retry` the request, with the same cursor.
        """
        state, passed, has_yielded = self.state, 0, False
        if state.stream is not None and cursor.pacer.must_wait(STEP_BYTES):
            raise Unfinished(cursor)
        start = max(state.first + position, cursor.sequence)
        with cursor.pacer.timing(STEP_BYTES):
            for sequence, location in self._messages.messages_from(state, start, cursor):
                if location is not None:
                    has_yielded = True
                    yield sequence, read_record(self._messages, location)
                else:
                    passed += 1
                if passed == LOOKED_AT_MAX or self._has_unpacked_enough(16 * STEP_BYTES):
                    if has_yielded:
                        return
                    raise Unfinished(cursor)

    def retry(self, request: object, cursor: Cursor) -> None:
        """Send an operator's request to the queue again, once others have had their turn."""
        resume = partial(tell, cast("Ref[Any]", self._ref), request)
        cursor.pacer.defer(STEP_BYTES, resume, cursor.since_s)

    def _has_unpacked_enough(self, timed_bytes_min: int) -> bool:
        size_bytes = self._messages.unpacked_bytes
        return size_bytes > UNPACKED_BYTES_MAX or (size_bytes > timed_bytes_min and is_slice_over())

    @property
    def is_current(self) -> bool:
        """Whether the log still says what it said when this lead was taken."""
        return self.reign == self._log.reign

    def applied(self, effects: Iterable[machine.Effect]) -> None:
        """Note that the log applied something; `flush` looks at the state itself."""

    def change(self, features: QueueFeatures) -> None:
        """Go by another retention from now on; `flush` follows."""
        assert features.stream is not None
        self._retention = features.stream
        self._alarm.stop()

    def woken(self) -> None:
        """Note that the time came which this lead wanted to be woken at; `flush` follows."""
        self._alarm.rang()

    def ask_again(self) -> None:
        """Note that a node that was congested may take deliveries now; `flush` follows."""
        self._outlet.ask_again()

    def flush(self) -> None:
        """Hand out what is new to its readers, and end what is at its end."""
        state = self.state
        if not state.is_paused:
            self._deliver(state)
        self._messages.forget()
        self._values.forget()
        self._retain(state)

    def _deliver(self, state: QueueState) -> None:
        """Hand a round of messages to readers with room, in turns."""
        left, served = ROUND, []
        for reader in self._readers.values():
            if not self._outlet.takes(reader.key[0]):
                continue
            deliveries = self._next_of(reader, state)
            if deliveries:
                self._outlet.deliver(reader, deliveries, self._parcel)
                served.append(reader)
                left -= len(deliveries) + sum(one.location.size for one in deliveries) // 1024
                if left <= 0:
                    self._ref.tell(Wake())  # behind what waits for this queue's actor meanwhile
                    break
        if len(self._readers) > len(served):
            for reader in served:
                self._readers[reader.key] = self._readers.pop(reader.key)

    def serve(self, node: int, said: protocol.ToLeader) -> None:
        """Do what the queue's actor on `node` asks."""
        match said:
            case protocol.Credit():
                reader = self._readers.get((node, said.consumer))
                if reader is not None:
                    for sequence in said.sequences:
                        reader.held.pop(sequence, None)
            case protocol.Written():
                reader = self._readers.get((node, said.consumer))
                if reader is not None and reader.attachment == said.attachment:
                    reader.unwritten -= said.count
                    reader.unwritten_bytes -= said.size_bytes
            case protocol.Filter():
                self._wanted[node, said.consumer] = tuple(said.values), said.matches_unfiltered
            case protocol.Follow():
                self._follow(node, said)
            case protocol.Cancel():
                self._readers.pop((node, said.consumer), None)
                self._outlet.reply(node, said.request, protocol.Done())
            case protocol.Detach():
                self._readers.pop((node, said.consumer), None)
            case protocol.Known():
                known = set(said.consumers)
                for key in [k for k in self._readers if k[0] == node and k[1] not in known]:
                    del self._readers[key]
            case protocol.Count():
                counts = protocol.QueueCounts(self.state.live, 0, len(self._readers))
                self._outlet.reply(node, said.request, counts)
            case protocol.Purge():
                self._purge(node, said.request)

    def forget_node(self, node: int) -> None:
        """Take out the readers of a node that is not there any more."""
        for key in [key for key in self._readers if key[0] == node]:
            del self._readers[key]

    # Reading

    def _follow(self, node: int, said: protocol.Follow) -> None:
        key = node, said.consumer
        self._readers.pop(key, None)
        wanted = self._wanted.pop(key, None)
        position = self._resolve(said.start)
        if said.takes_turns:  # one that is cancelled gets no room for what it settles
            reader = self._readers[key] = Reader(
                key, position, prefetch=said.prefetch, attachment=said.request, wanted=wanted
            )
            reader.held.update(dict.fromkeys(said.held, 0))
        self._outlet.reply(node, said.request, protocol.Following(position))

    def _resolve(self, start: Start) -> int:
        """Return the position that a reader means by `start` (see `stream_arguments`)."""
        state = self.state
        found: int | None = state.next
        match start:
            case ("first", _):
                found = state.first
            case ("last", _):
                found = state.first_of_last_entry()
            case ("offset", offset):
                found = max(offset, 0) + 1
            case ("sequence", sequence):
                found = sequence
            case ("time", time_ms) if state.arrivals is not None:
                found = state.arrivals.since(time_ms)
            case ("ago", span_ms) if state.arrivals is not None:
                found = state.arrivals.since(max(self._log.now_ms() - span_ms, 0))
        return state.next if found is None else found

    def _parcel(self, deliveries: Sequence[Delivery]) -> Parcel:
        return (
            [delivery.sequence for delivery in deliveries],
            [False] * len(deliveries),
            read_records(self._messages, deliveries),
        )

    def _next_of(self, reader: Reader, state: QueueState) -> list[Delivery]:
        """Take for `reader` what it has room for."""
        room = reader.room()
        if room <= 0 or reader.position >= state.next or reader.is_deferred:
            return []
        if state.stream is None and reader.wanted is None:
            return self._take(reader, state, room)
        if reader.cursor.pacer.must_wait(STEP_BYTES):
            self._defer(reader)
            return []
        with reader.cursor.pacer.timing(STEP_BYTES):
            return self._take(reader, state, room)

    def _take(self, reader: Reader, state: QueueState, room: int) -> list[Delivery]:
        deliveries: list[Delivery] = []
        passed, wanted, messages = 0, reader.wanted, self._messages
        for sequence, location in messages.messages_from(state, reader.position, reader.cursor):
            reader.position = sequence + 1
            if location is None or (
                wanted is not None and not self._values.wants(wanted, sequence, location)
            ):
                passed += 1
                if passed == LOOKED_AT_MAX:
                    # Behind what waits for this queue's actor meanwhile.
                    self._ref.tell(Wake())
                    break
            else:
                deliveries.append(Delivery(sequence, location, redelivered=False))
                reader.held[sequence] = 0
                reader.unwritten += 1
                reader.unwritten_bytes += location.size
                if len(deliveries) == room or reader.unwritten_bytes >= WINDOW_BYTES:
                    break
            if (wanted is not None and is_slice_over()) or (
                messages.unpacked_bytes and self._has_unpacked_enough(TIMED_BYTES_MIN)
            ):
                self._defer(reader)
                break
        return deliveries

    def _defer(self, reader: Reader) -> None:
        def resume() -> None:
            reader.is_deferred = False
            tell(self._ref, Wake())

        reader.is_deferred = True
        reader.cursor.pacer.defer(STEP_BYTES, resume, reader.cursor.since_s)

    # Retention

    def _retain(self, state: QueueState) -> None:
        """Have the log end what is too old, or too much."""
        if self._cut >= state.first or not state.live:
            return
        behind = max(self._behind_too_old(state), self._behind_too_much(state))
        if behind > state.first:
            self._cut = _end_of_step(state, behind) - 1
            command = machine.settle(self.uid, [(state.first, self._cut)])
            self._log.submit(command, _nothing, Durability.SYNCED_DEFERRED)
        elif self._retention.max_age_ms is not None and state.arrivals is not None:
            over_ms = state.arrivals.over_ms(state.first) + self._retention.max_age_ms
            self._alarm.set(over_ms, self._log.now_ms())

    def _behind_too_old(self, state: QueueState) -> int:
        if self._retention.max_age_ms is None or state.arrivals is None:
            return 0
        until = state.arrivals.until(self._log.now_ms() - self._retention.max_age_ms)
        return state.next if until is None else until

    def _behind_too_much(self, state: QueueState) -> int:
        """Return the first message that the limit of bytes leaves: the newest one in any case."""
        if self._retention.max_bytes is None:
            return 0
        excess = state.size_bytes - self._retention.max_bytes
        behind = state.first
        for count, (sequence, part) in enumerate(state.parts_from(behind) if excess > 0 else ()):
            behind = sequence
            if excess <= 0 or count == RETENTION_STEP:
                break
            excess -= part.size
        return behind

    def _purge(self, node: int, request: int) -> None:
        """End all there is; an operator's order, since no client may."""
        state = self.state
        count = state.live
        if not count:
            self._outlet.reply(node, request, protocol.Purged(0))
            return
        self._log.submit(
            machine.settle(self.uid, [(state.first, state.next - 1)]),
            lambda _: self._outlet.reply(node, request, protocol.Purged(count)),
        )


def _end_of_step(state: QueueState, behind: int) -> int:
    """Return the first message that remains after one step of retention towards `behind`."""
    if state.stream is None:
        return min(behind, state.first + RETENTION_STEP)
    for count, (sequence, _) in enumerate(state.parts_from(state.first)):
        if sequence >= behind or count == RETENTION_STEP:
            return sequence
    return behind


def _convert(
    context: QueueContext, stream: str, message: bytes, value: str | None, sender: Sender
) -> bytes:
    return context.record_of(stream, message, value, sender)


def _nothing(_: object) -> None:
    pass
