"""Tracks the delivery state of each message of a queue, on the queue's leader.

This state is only in memory. A new leader rebuilds it from the replicated state.

Every message in the queue is in exactly one state. It is *fresh* if it is at or after the cursor
and this leader hasn't delivered it. It is *returned* if it was delivered and then requeued. It can
also be *held* by a consumer, *delayed*, or *settling*, which means that its removal or requeue has
been submitted to the log. Fresh messages aren't stored here but read from the replicated state,
which may be ahead of the effects that the leader has handled.

A priority queue has no fresh messages. New messages go straight into the heap of returned ones.

A consumer with a selector takes messages out of order (see `selection`). It doesn't move the
cursor, so the messages that it skips stay fresh. In a queue with message groups, all consumers do
this, in the order that `groups` chooses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from heapq import heappop, heappush, nsmallest
from itertools import repeat
from typing import Final

from leveret.broker.queues.features import GroupSettings, QueueFeatures
from leveret.broker.queues.replicated.ranges import to_ranges
from leveret.broker.queues.replicated.state import QueueState, Range

from .consumer import Consumer, Delivery, new_delivery
from .groups import GroupScheduler
from .incremental import STEP_MESSAGES_MAX
from .limits import BodySizes
from .selection import SelectorMatches, SelectorRegistry

TAKEN_AHEAD_MAX: Final = 100
WATERMARK_MARGIN: Final = 500
"""The delivery watermark is advanced when the cursor comes this close to it."""

WATERMARK_STEP: Final = 1_000
"""How far ahead of the cursor the watermark is set. After a leader change, at most this many
undelivered messages are flagged as redelivered."""

GROUPS_WATERMARK_STEP: Final = 32
"""The step in a queue with message groups, and the longest backlog that the watermark passes there.

It is small, because workers pause before each redelivery, and a limited group's pauses add up."""

SETTLED_BY_LEADER: Final = 0
"""The placeholder node ID for a message whose removal the leader submits itself."""


class MessageTracker:
    """Knows which messages are ready, held, delayed or settling, and which one is next."""

    def __init__(self, state: QueueState, *, features: QueueFeatures) -> None:
        self.state = state
        self.features = features
        self._scanned_until = 1
        """Messages below this number have been scanned for a TTL, delay or priority."""
        self._is_scan_incomplete = self._is_group_scan_incomplete = False
        self._has_overdue_timers = False
        self.is_catching_up = False
        """Whether deliveries must wait because unscanned messages or overdue timers remain.

        Both are handled in steps of `STEP_MESSAGES_MAX`."""
        self._timers: list[tuple[int, int, bool]] = []
        """A heap of (time in ms, sequence number, whether it is an expiry rather than the end of a
        delay)."""
        self._delayed: set[int] = set()
        self.cursor = next((sequence for sequence, _ in state.live_from(1)), state.next_sequence)
        """The sequence number from which messages haven't been delivered by this leader.

        The exceptions are listed in `_taken_after_cursor`."""
        self._taken_after_cursor: set[int] = set()
        """The messages at or after the cursor that aren't ready, but held, delayed or settling."""
        self._redelivered_after_cursor = set(state.cleared)
        """The messages at or after the cursor that count as redelivered, because they were
        requeued, or cleared by an earlier leader."""
        self._selectors_reached = 0
        """Selectors and groups take messages ahead of `cursor`. They have taken no message at or
        above this sequence number."""
        self.selections = SelectorRegistry()
        self.groups: GroupScheduler | None = None
        self.read_entry: Callable[[int], memoryview] | None = None
        """Returns an entry of the log. Message groups need it."""
        self.can_clear: Callable[[], bool] = lambda: False
        """Returns whether all nodes know the command that clears messages for delivery."""
        self._maybe_delivered_below = min(state.delivery_watermark, state.next_sequence)
        """The sequence number below which an earlier leader may have delivered messages.

        These are flagged as redelivered. Messages that arrived after that leader's term are
        excluded, even if they are below the watermark."""
        self._returned: dict[int, bool] = {}
        """The ready messages before the cursor, each with its redelivered flag."""
        self.returned_heap: list[tuple[int, int]] = []
        """A heap of (priority rank, sequence number) for the ready messages before the cursor.

        It may contain stale entries."""
        self._returned_undelivered: set[int] = set()
        """The requeued messages that were assigned to a consumer but never reached its client."""
        self._holders: dict[int, Consumer] = {}
        self._held_redelivered: set[int] = set()
        """Held messages that were sent with the redelivered flag."""
        self._settling: dict[int, int] = {}
        """For each message whose removal is pending, the node that is submitting the removal."""
        self._pending_requeues: dict[int, Consumer] = {}
        """For each message whose requeue is pending, the consumer whose prefetch slot it still
        uses."""
        self._unready_sizes: BodySizes | None = None
        """The sizes of the held, delayed and settling messages, once a limit has needed them."""
        self.now_ms = 0
        """The leader's current time, which is recorded with each delivery."""

    def set_state(self, state: QueueState) -> None:
        """Switch to the replicated state, which the log creates with the queue's first command."""
        self.state = state
        self._scanned_until = 1
        self.forget_body_sizes()

    def set_features(self, features: QueueFeatures) -> None:
        """Apply new features. Existing messages and consumers keep their priorities."""
        if features.groups != self.features.groups:
            self.groups = None  # the next scan starts over
            self.is_catching_up = self._is_scan_incomplete or self._has_overdue_timers
        self.features = features
        self.forget_body_sizes()

    def forget_body_sizes(self) -> None:
        """Read the body sizes from the replicated state again, because they have changed."""
        self._unready_sizes = None

    # Queries

    @property
    def ready_count(self) -> int:
        """The number of ready messages. The cost is one step per thousand messages."""
        fresh = self.state.live_count_from(self.cursor) - len(self._taken_after_cursor)
        return max(fresh, 0) + len(self._returned)

    @property
    def ready_bytes(self) -> int:
        """The total body size of the ready messages, if the queue tracks body sizes."""
        return self.state.body_bytes - self.unready_bytes()

    def unready_bytes(self, without: AbstractSet[int] = frozenset()) -> int:
        """Return the body bytes of the messages that aren't ready."""
        if self._unready_sizes is None:
            self._unready_sizes = BodySizes(self.state)
            self._unready_sizes.add((*self._holders, *self._settling, *self._delayed))
        return self._unready_sizes.total_without(without)

    @property
    def unacked(self) -> int:
        """The number of unacknowledged messages."""
        return len(self._holders)

    def is_ready(self, sequence: int) -> bool:
        """Return whether a live message is ready for delivery."""
        if sequence >= self.cursor:
            return sequence not in self._taken_after_cursor
        return sequence in self._returned

    def holder_of(self, sequence: int) -> Consumer | None:
        """Return the consumer that holds a message, or None."""
        return self._holders.get(sequence)

    def is_settling(self, sequence: int) -> bool:
        """Return whether a message's removal or requeue is pending in the log."""
        return sequence in self._settling

    def awaited_removals(self, node: int) -> list[int]:
        """Return the messages that were acknowledged on `node`, and still hold up their groups."""
        if (groups := self.groups) is None:
            return []
        acked = (sequence for sequence, owner in self._settling.items() if owner == node)
        return [sequence for sequence in acked if groups.awaits_removal((sequence,))]

    def is_redelivered(self, sequence: int) -> bool:
        """Return whether a ready message will be delivered with the redelivered flag."""
        maybe_delivered = (
            sequence < self._maybe_delivered_below or sequence in self._redelivered_after_cursor
        )
        return self._returned.get(sequence, maybe_delivered)

    def ready_in_order(self) -> Iterator[int]:
        """Yield all ready messages in the order in which they would be delivered."""
        order, last = self.returned_heap.copy(), (0, 0)
        while order:  # pop lazily: callers often need only the first few
            heap_key = heappop(order)
            sequence = heap_key[1]
            if heap_key != last and sequence in self._returned and self.state.is_live(sequence):
                yield sequence
            last = heap_key
        for sequence, _ in self.state.live_from(self.cursor):
            if self._is_scan_incomplete and sequence >= self._scanned_until:
                return  # it may be delayed
            if sequence not in self._taken_after_cursor:
                yield sequence

    def purge_candidates(self) -> list[Sequence[int]]:
        """Return ranges and lists of sequence numbers that together cover all ready messages."""
        return [list(self._returned), range(self.cursor, self.state.next_sequence)]

    def ready_among(self, sequences: Sequence[int]) -> list[int]:
        """Return which of these messages are ready."""
        is_live = self.state.is_live
        return [s for s in sequences if self.is_ready(s) and is_live(s)]

    # Delays, expiry and priorities

    @property
    def has_attributes(self) -> bool:
        """Whether a message may expire, be delayed, or have a priority or a group."""
        state, features = self.state, self.features
        has_groups = features.groups or state.paused_groups is not None
        return bool(state.attribute_names or features.max_priority or self._timers or has_groups)

    @property
    def scanned_until(self) -> int:
        """The sequence number below which all messages have been checked for a delay."""
        return self._scanned_until if self._is_scan_incomplete else self.state.next_sequence

    def scan_new_messages(self, now_ms: int) -> None:
        """Register the delays, expiry times, priorities and groups of newly arrived messages."""
        state, features = self.state, self.features
        scan_end = state.next_sequence
        if self._scanned_until < state.next_sequence and (
            state.attribute_names or features.max_priority
        ):
            rows = state.times_from(self._scanned_until)
            for count, (sequence, deadline, due) in enumerate(rows):
                if count == STEP_MESSAGES_MAX:
                    scan_end = sequence
                    break
                if deadline and not features.ignores_deadlines:
                    heappush(self._timers, (deadline, sequence, True))
                if due > now_ms:
                    heappush(self._timers, (due, sequence, False))
                    self._delayed.add(sequence)
                    self._taken_after_cursor.add(sequence)
                    if self._unready_sizes is not None:
                        self._unready_sizes.add((sequence,))
                elif features.max_priority and sequence not in self._taken_after_cursor:
                    self._add_to_returned(sequence, delivered=False)
        self._scanned_until = scan_end
        self._is_scan_incomplete = scan_end < state.next_sequence
        self.is_catching_up = self._is_scan_incomplete or self._has_overdue_timers
        if features.max_priority:
            self._advance_cursor(scan_end)
        if features.groups or state.paused_groups is not None:
            self._scan_groups(now_ms)

    def _scan_groups(self, now_ms: int) -> None:
        self.now_ms = now_ms
        if self.groups is None:
            # Read nothing yet, because a leader that is being created can't handle a damaged entry.
            assert self.read_entry is not None
            settings = self.features.groups or GroupSettings()
            self.groups = GroupScheduler(self, settings, self.read_entry)
        elif self.groups.scanned_until < self._scanned_until:
            self.groups.scan(self._scanned_until)
        self._is_group_scan_incomplete = self.groups.scanned_until < self._scanned_until
        self.is_catching_up |= self._is_group_scan_incomplete

    def fire_timers(self, now_ms: int) -> list[int]:
        """Make delayed messages that are due ready.

        Take expired ones out of delivery and return them.
        """
        expired = []
        left = STEP_MESSAGES_MAX
        while left and self._timers and self._timers[0][0] <= now_ms:
            left -= 1
            _, sequence, expires = heappop(self._timers)
            if self.state.locate(sequence) is None:
                self._delayed.discard(sequence)
            elif not expires:
                if sequence in self._delayed and self.state.attribute("due", sequence) <= now_ms:
                    self._delayed.remove(sequence)
                    self._make_ready(sequence, delivered=sequence in self.state.requeue_counts)
            elif self.is_ready(sequence):
                # Withdraw it at once, because the message may have several timers.
                self.withdraw((sequence,))
                expired.append(sequence)
        self._has_overdue_timers = not left
        self.is_catching_up = self._is_scan_incomplete or self._has_overdue_timers
        if self.groups is not None:
            self.groups.fire_timers()
            self.is_catching_up |= self._is_group_scan_incomplete
        return expired

    @property
    def next_timer_ms(self) -> int | None:
        """When `fire_timers` should be called next, or None if there are no timers."""
        next_ms = self._timers[0][0] if self._timers else None
        if self.groups is not None and (start_ms := self.groups.next_timer_ms) is not None:
            return min(start_ms, next_ms or start_ms)
        return next_ms

    @property
    def delayed_count(self) -> int:
        """The number of delayed messages that aren't due yet."""
        return len(self._delayed)

    def next_delayed(self, count: int) -> list[int]:
        """Return the `count` delayed messages that will be due first.

        The timers form a heap, so this is fast unless many expiry timers come before them.
        """
        timers, delayed, state = self._timers, self._delayed, self.state
        found: dict[int, None] = {}
        ahead = [(timers[0], 0)] if timers else []
        steps = 0
        while ahead and len(found) < min(count, len(delayed)):
            steps += 1
            if steps > len(delayed):
                return nsmallest(count, delayed, key=lambda s: (state.attribute("due", s), s))
            (due, sequence, expires), heap_index = heappop(ahead)
            if not expires and sequence in delayed and due == state.attribute("due", sequence):
                found[sequence] = None
            for below in range(2 * heap_index + 1, min(2 * heap_index + 3, len(timers))):
                heappush(ahead, (timers[below], below))
        return list(found)

    def is_delayed(self, sequence: int) -> bool:
        """Return whether a live message is delayed and not yet due."""
        return sequence in self._delayed

    # The redelivery watermark

    @property
    def first_undelivered(self) -> int:
        """The sequence number from which no message has ever been delivered."""
        return max(self.cursor, self._maybe_delivered_below, self._selectors_reached)

    def lower_watermark(self, first_undelivered: int) -> None:
        """Record that the previous leader delivered nothing from `first_undelivered` on."""
        self._maybe_delivered_below = min(self._maybe_delivered_below, first_undelivered)

    def should_advance_watermark(self, *, soon: bool = False) -> bool:
        """Return whether deliveries are about to reach the delivery watermark."""
        if (groups := self.groups) is not None:
            if groups.has_skipped:
                return True
            if self._clears_messages():
                sequence = groups.next_sequence()
                return sequence is not None and not self.may_deliver(sequence)
            reached = max(self.cursor, self._selectors_reached)
            return reached > self.state.delivery_watermark - GROUPS_WATERMARK_STEP // 2
        near = self.state.delivery_watermark - (
            (WATERMARK_MARGIN + WATERMARK_STEP) // 2 if soon else WATERMARK_MARGIN
        )
        return self.cursor > near or self._selectors_reached > near

    def next_watermark(self) -> int:
        """Return the sequence number to which the delivery watermark should advance."""
        if self._clears_messages():
            return self.state.first_sequence + 1
        step = WATERMARK_STEP if self.groups is None else GROUPS_WATERMARK_STEP
        return max(self.cursor, self._selectors_reached) + step

    def next_to_clear(self) -> list[int]:
        """Return the messages beyond the watermark that should be cleared for delivery."""
        if self.groups is None or not self._clears_messages():
            return []
        watermark, cleared = self.state.delivery_watermark, self.state.cleared
        upcoming = self.groups.upcoming(WATERMARK_STEP)
        return [one for one in upcoming if one >= watermark and one not in cleared]

    def may_deliver(self, sequence: int) -> bool:
        """Return whether a later leader would know that this message may have been delivered."""
        return sequence < self.state.delivery_watermark or sequence in self.state.cleared

    def _clears_messages(self) -> bool:
        """Return whether to clear single messages, so that the watermark passes no backlog."""
        if self.groups is None or self.selections:
            return False
        backlog = self.state.live_count - len(self._holders) - len(self._settling)
        return backlog > GROUPS_WATERMARK_STEP and self.can_clear()

    # Assigning ready messages to consumers

    def iter_deliverable(self) -> Iterator[Delivery]:
        """Yield ready messages in order. Each stays ready until it is passed to `assign`."""
        if self.groups is not None:
            yield from self._iter_group_turns(self.groups)
            return
        while self.returned_heap:
            sequence = self.returned_heap[0][1]
            redelivered = self._returned.get(sequence)
            if redelivered is None:
                heappop(self.returned_heap)
                continue
            location = self.state.locate(sequence)
            if location is None:
                # Already removed, but the effect is still in the mailbox.
                heappop(self.returned_heap)
                continue
            if sequence >= self.state.delivery_watermark:
                # This happens only in a priority queue. Wait until the watermark has advanced.
                return
            yield Delivery(sequence, location, redelivered=redelivered)
        for sequence, location in self.state.live_from(self.cursor):
            if sequence in self._taken_after_cursor:
                continue
            if sequence >= self.state.delivery_watermark:
                # All earlier messages were delivered or removed, perhaps by another leader. Move
                # the cursor up, or the watermark would seem far ahead and never advance.
                self._advance_cursor(sequence)
                return
            maybe_delivered = (
                sequence < self._maybe_delivered_below or sequence in self._redelivered_after_cursor
            )
            yield Delivery(sequence, location, redelivered=maybe_delivered)
        if (
            len(self._taken_after_cursor) > TAKEN_AHEAD_MAX
        ):  # Otherwise each round would walk over all delayed messages.
            self._advance_cursor(self.state.next_sequence)

    def _iter_group_turns(self, groups: GroupScheduler) -> Iterator[Delivery]:
        """Yield the groups' next messages. A group that waits for the log holds up no other."""
        may_skip = not self.features.max_priority and self._clears_messages()
        while (sequence := groups.next_sequence()) is not None:
            if (delivery := self._out_of_order_delivery(sequence)) is not None:
                yield delivery
            elif not (may_skip and self._may_deliver_any() and groups.skip(sequence)):
                return

    def _may_deliver_any(self) -> bool:
        """Return False if it is certain that all ready messages have to wait for the log."""
        state = self.state
        is_any_covered = bool(self._returned) or self.cursor < state.delivery_watermark
        return is_any_covered or not state.cleared <= self._taken_after_cursor

    def prepare_selections(self) -> None:
        """Start a round of selector searches, and clean up after out-of-order deliveries."""
        self.selections.start_round()
        self._advance_cursor(max(self.cursor, self.state.first_sequence))
        order = self.returned_heap
        if len(order) > 2 * len(self._returned) + STEP_MESSAGES_MAX:
            self.returned_heap = sorted({place for place in order if place[1] in self._returned})

    def next_selector_match(self, selection: SelectorMatches) -> Delivery | None:
        """Return the next message that matches a selector, if it may be delivered now."""
        may_deliver = self.is_ready if self.groups is None else self.groups.is_next_in_group
        return self._out_of_order_delivery(
            selection.next_match(
                self.state, may_deliver, has_priorities=self.features.max_priority > 0
            )
        )

    def _out_of_order_delivery(self, sequence: int | None) -> Delivery | None:
        """Return the delivery of a ready message, or None if it must wait for the watermark."""
        state = self.state
        if sequence is None or (location := state.locate(sequence)) is None:
            return None
        if sequence >= self._selectors_reached:
            self._selectors_reached = sequence + 1
        if not self.may_deliver(sequence):
            return None
        return Delivery(sequence, location, self.is_redelivered(sequence))

    def assign_for_basic_get(self, holder: Consumer) -> Delivery | None:
        """Assign one message to `holder` for basic.get. Return None if none is ready."""
        if self.groups is None:
            delivery = next(self.iter_deliverable(), None)
        else:
            delivery = self._out_of_order_delivery(self.groups.next_sequence())
        return None if delivery is None else self.assign(holder, delivery)

    def take_fresh_batch(self, count_max: int, bytes_max: int) -> list[Delivery]:
        """Take the next messages, as long as they were never delivered.

        The caller must pass them all to `assign_fresh_batch`. If the result is empty, the next
        message has to come from `iter_deliverable`. The last message may exceed `bytes_max`.
        """
        first, state = self.cursor, self.state
        if self.groups is not None:
            return self._take_group_turns(self.groups, count_max, bytes_max)
        if (
            self.returned_heap
            or self._taken_after_cursor
            or self._redelivered_after_cursor
            or self._returned_undelivered
            or first < self._maybe_delivered_below
        ):
            return []
        stop = min(first + count_max, state.next_sequence, state.delivery_watermark)
        locations = state.consecutive_locations(first, stop, bytes_max)
        self.cursor += len(locations)
        return list(map(new_delivery, zip(range(first, stop), locations, repeat(False))))

    def _take_group_turns(
        self, groups: GroupScheduler, count_max: int, bytes_max: int
    ) -> list[Delivery]:
        batch: list[Delivery] = []
        state, first_fresh = self.state, max(self.cursor, self._maybe_delivered_below)
        for _ in range(0 if self._returned_undelivered else count_max):
            sequence = groups.next_sequence()
            if (
                sequence is None
                or sequence < first_fresh
                or sequence in self._redelivered_after_cursor
                or not self.may_deliver(sequence)
            ):
                break
            location = state.locate(sequence)
            assert location is not None, "the scheduler chooses live messages"
            self._taken_after_cursor.add(sequence)
            groups.on_assigned(sequence)
            batch.append(new_delivery((sequence, location, False)))
            if (bytes_max := bytes_max - location.size) <= 0:
                break
        if batch:
            self._selectors_reached = max(self._selectors_reached, max(batch).sequence + 1)
        return batch

    def assign_fresh_batch(self, consumer: Consumer, deliveries: list[Delivery]) -> int:
        """Assign a consumer its share of a fresh batch. Return the share's size in bytes."""
        size_bytes, newest = 0, consumer.newest_delivered
        holders, held, now_ms = self._holders, consumer.held_messages, self.now_ms
        needs_acks = not consumer.no_ack
        for sequence, location, _ in deliveries:
            size_bytes += location[2]
            if sequence > newest:  # noqa: PLR1730 - `max` would double the time of this loop
                newest = sequence
            if needs_acks:
                holders[sequence] = consumer
                held[sequence] = now_ms
        if needs_acks and self._unready_sizes is not None:
            self._unready_sizes.add(delivery.sequence for delivery in deliveries)
        consumer.newest_delivered = newest
        consumer.unwritten_count += len(deliveries)
        consumer.unwritten_bytes += size_bytes
        return size_bytes

    def assign(self, consumer: Consumer, delivery: Delivery) -> Delivery:
        sequence = delivery.sequence
        if sequence < self.cursor:
            del self._returned[sequence]
        elif consumer.selection is not None or self.groups is not None:
            self._taken_after_cursor.add(sequence)
        else:
            if self._taken_after_cursor:
                self._advance_cursor(sequence)
            self.cursor = sequence + 1
        if self.groups is not None:
            self.groups.on_assigned(sequence)
        if sequence in self._returned_undelivered:
            self._returned_undelivered.remove(sequence)
            # Flag the message as redelivered if it would arrive out of order. Priority queues
            # promise no such order.
            is_passed = sequence < consumer.newest_delivered and not self.features.max_priority
            delivery = delivery._replace(redelivered=delivery.redelivered or is_passed)
        if not delivery.redelivered:
            consumer.newest_delivered = max(consumer.newest_delivered, sequence)
        elif not consumer.no_ack:
            self._held_redelivered.add(sequence)
        consumer.unwritten_count += 1
        consumer.unwritten_bytes += delivery.location.size
        if not consumer.no_ack:
            self._hold(consumer, sequence)
        return delivery

    def claim_held(self, consumer: Consumer, sequences: Iterable[int]) -> None:
        """Let a reattached `consumer` hold the messages that it received earlier.

        Each must be ready, or held by the same consumer's previous attachment.
        """
        for sequence in sequences:
            holder = self._holders.get(sequence)
            if holder is not None:
                if holder.key != consumer.key:
                    continue
                holder.held_messages.pop(sequence, None)
            elif sequence >= self.cursor:
                if sequence in self._taken_after_cursor or self.state.locate(sequence) is None:
                    continue
                self._taken_after_cursor.add(sequence)
            elif self._returned.pop(sequence, None) is None:
                continue
            self._hold(consumer, sequence)
            if self.groups is not None:
                self.groups.on_taken(sequence)

    def _hold(self, consumer: Consumer, sequence: int) -> None:
        self._holders[sequence] = consumer
        consumer.held_messages[sequence] = self.now_ms
        if self._unready_sizes is not None:
            self._unready_sizes.add((sequence,))

    def _advance_cursor(self, sequence: int) -> None:
        """Move the cursor to `sequence`.

        The caller must not skip any message that is still fresh.
        """
        if self._taken_after_cursor:
            # `_taken_after_cursor` tracks only messages at or after the cursor.
            passed = range(self.cursor, sequence)
            self._taken_after_cursor -= {
                s for s in min(passed, self._taken_after_cursor, key=len) if s < sequence
            }
        self.cursor = sequence

    # Settling

    def mark_acked(self, sequences: Iterable[int]) -> None:
        """Mark acknowledged messages as awaiting removal, and free their prefetch slots."""
        for sequence in sequences:
            holder = self._holders.pop(sequence, None)
            if holder is not None:
                holder.held_messages.pop(sequence, None)
                self._held_redelivered.discard(sequence)
                self._settling[sequence] = holder.key[0]

    def withdraw(self, sequences: Iterable[int]) -> None:
        """Take ready messages out of delivery, because they are about to be removed."""
        groups = self.groups
        for sequence in sequences:
            was_delivered = groups is not None and self.is_redelivered(sequence)
            if self._returned.pop(sequence, None) is None and sequence >= self.cursor:
                self._taken_after_cursor.add(sequence)
            self._settling[sequence] = SETTLED_BY_LEADER
            if self._unready_sizes is not None:
                self._unready_sizes.add((sequence,))
            if groups is not None:
                (groups.on_taken if was_delivered else groups.on_withdrawn)(sequence)

    def withdraw_in_bulk(self, sequences: Sequence[int]) -> list[Range] | None:
        """Take the ready messages among a slice of `purge_candidates` out of delivery.

        Return their ranges, or None if each message must be withdrawn separately.
        """
        if self.features.publish_limit is not None or self.features.max_length_bytes is not None:
            return None
        if isinstance(sequences, range):
            return self._withdraw_fresh(sequences)
        ready = self._returned.keys() & sequences
        # A message that may have been delivered occupies its group until the log has removed it.
        if self.groups is not None and any(map(self._returned.get, ready)):
            return None
        for sequence in ready:
            del self._returned[sequence]
        return [live for bounds in to_ranges(ready) for live in self.state.live_ranges(*bounds)]

    def _withdraw_fresh(self, sequences: range) -> list[Range] | None:
        """Move the cursor past `sequences`, unless one may be delayed, or occupy its group."""
        if (
            self.cursor not in sequences
            or (self.has_attributes and self._scanned_until < sequences.stop)
            or (
                self.groups is not None
                and (
                    self.cursor < self._maybe_delivered_below
                    or not self._redelivered_after_cursor.isdisjoint(sequences)
                )
            )
        ):
            return None
        if not self._taken_after_cursor or self._taken_after_cursor.isdisjoint(sequences):
            ranges = self.state.live_ranges(self.cursor, sequences[-1])
        else:
            ranges = to_ranges(self.ready_among(range(self.cursor, sequences.stop)))
        self._advance_cursor(sequences.stop)
        return ranges

    def forget_purged(self) -> None:
        """Drop the heap entries of purged messages, which would otherwise be popped one by one."""
        if len(self.returned_heap) > 2 * len(self._returned):
            has_ranks, attribute = self.features.max_priority, self.state.attribute
            self.returned_heap = sorted(
                (-attribute("priority", one) if has_ranks else 0, one) for one in self._returned
            )
        if not self.is_catching_up and not self.state.live_count:
            self._timers.clear()

    def withdraw_delayed(self, sequences: Iterable[int]) -> None:
        """Take delayed messages out of delivery, because they are about to be removed."""
        for sequence in sequences:
            self._delayed.discard(sequence)
            self._settling[sequence] = SETTLED_BY_LEADER

    def withdraw_excess(self) -> list[int]:
        """Take the oldest ready messages over the length limit out of delivery, and return them.

        At most `STEP_MESSAGES_MAX` are taken per call.
        """
        count_max, bytes_max = self.features.max_length, self.features.max_length_bytes
        count = 0 if count_max is None else self.ready_count - count_max
        size = 0 if bytes_max is None else self.ready_bytes - bytes_max
        excess: list[int] = []
        if count <= 0 and size <= 0:
            return excess
        for sequence in self.ready_in_order():
            if (len(excess) >= count and size <= 0) or len(excess) == STEP_MESSAGES_MAX:
                break
            excess.append(sequence)
            size -= self.state.attribute("body", sequence)
        self.withdraw(excess)
        if excess and excess[-1] >= self.cursor:
            # Move the cursor past them. Otherwise they would be subtracted from `ready_count`
            # twice, until the effect of their removal arrives.
            self._advance_cursor(excess[-1] + 1)
        return excess

    def withdraw_held(
        self, consumer: Consumer, sequences: Iterable[int], *, is_requeue: bool
    ) -> list[int]:
        """Take the given messages away from `consumer`, and return those that it really held.

        is_requeue: the messages will normally become ready again. They keep using the consumer's
            prefetch slots until then.
        """
        taken = [s for s in sequences if self._holders.get(s) is consumer]
        for sequence in taken:
            del self._holders[sequence]
            self._held_redelivered.discard(sequence)
            self._settling[sequence] = SETTLED_BY_LEADER
            if is_requeue:
                self._pending_requeues[sequence] = consumer
            else:
                consumer.held_messages.pop(sequence, None)
        return taken

    def on_settled(self, ranges: Iterable[Range]) -> None:
        """Forget messages that the log has removed."""
        for low, high in ranges:
            removed = range(low, high + 1)
            # Use a set intersection instead of a loop, because `mark_acked` has usually handled
            # them all.
            if self._holders and (held := self._holders.keys() & removed):
                self.mark_acked(held)
            for sequence in self._settling.keys() & removed:
                del self._settling[sequence]
            for sequence in (
                self._pending_requeues.keys() & removed if self._pending_requeues else ()
            ):
                self._release_credit(sequence)
            for sequence in self._returned.keys() & removed if self._returned else ():
                del self._returned[sequence]
            if self._taken_after_cursor:
                self._taken_after_cursor.difference_update(removed)
            if self._delayed:
                self._delayed.difference_update(removed)
            if self._returned_undelivered:
                self._returned_undelivered.difference_update(removed)
            if self._redelivered_after_cursor:
                self._redelivered_after_cursor.difference_update(removed)
            if self._unready_sizes is not None:
                self._unready_sizes.remove(removed)
            if self.selections:
                self.selections.on_settled(removed)
            if self.groups is not None:
                self.groups.on_settled(removed)

    def _release_credit(self, sequence: int) -> None:
        consumer = self._pending_requeues.pop(sequence, None)
        if consumer is not None:
            consumer.held_messages.pop(sequence, None)

    # Making messages ready again

    def requeue(
        self, consumer: Consumer, sequences: Iterable[int], *, delivered: bool = True
    ) -> None:
        """Put messages that `consumer` holds back at their original positions in the queue.

        `delivered` is False if the client never saw them. They then aren't flagged as redelivered,
        unless they go to a consumer that already has a later message. Requeued messages still count
        as unwritten until `Dispatcher.on_written` is called.
        """
        unseen: list[int] = []
        for sequence in sequences:
            if self._holders.get(sequence) is not consumer:
                continue
            del self._holders[sequence]
            consumer.held_messages.pop(sequence, None)
            is_redelivered = sequence in self._held_redelivered
            self._held_redelivered.discard(sequence)
            self._make_ready(sequence, delivered=delivered or is_redelivered)
            if not delivered:
                self._returned_undelivered.add(sequence)
                if sequence <= consumer.newest_delivered and not is_redelivered:
                    unseen.append(sequence)
        if consumer.newest_delivered in unseen:
            consumer.newest_delivered = min(unseen) - 1

    def restore_to_ready(self, sequences: Iterable[int], *, delivered: bool) -> None:
        """Make withdrawn messages ready again, after a requeue or an aborted removal."""
        for sequence in sequences:
            if self._settling.pop(sequence, None) is not None:
                self._release_credit(sequence)
                self._make_ready(sequence, delivered=delivered)

    def restore_to_delayed(self, sequences: Iterable[int]) -> None:
        """Make withdrawn messages wait until their due time."""
        for sequence in sequences:
            if self._settling.pop(sequence, None) is not None:
                self._release_credit(sequence)
                self._delayed.add(sequence)
                heappush(self._timers, (self.state.attribute("due", sequence), sequence, False))
                if self.groups is not None:
                    self.groups.on_delayed(sequence)

    def on_node_lost(self, node: int) -> None:
        """Requeue the messages that `node` was settling, because its commands may be lost.

        If the commands reach the log after all, `on_settled` removes the messages from wherever
        they are by then.
        """
        for sequence in [at for at, owner in self._settling.items() if owner == node]:
            del self._settling[sequence]
            self._make_ready(sequence, delivered=True)

    def _make_ready(self, sequence: int, *, delivered: bool) -> None:
        """Make a message that nobody holds ready again, at its original position."""
        if self._unready_sizes is not None:
            self._unready_sizes.remove((sequence,))
        if (
            "deadline" in self.state.attribute_names
            and not self.features.ignores_deadlines
            and (deadline := self.state.attribute("deadline", sequence))
        ):
            heappush(self._timers, (deadline, sequence, True))
        if sequence >= self.cursor:
            self._taken_after_cursor.discard(sequence)
            if delivered:
                self._redelivered_after_cursor.add(sequence)
            for selection in self.selections.values():
                selection.on_ready(sequence, 0)
        else:
            self._add_to_returned(sequence, delivered=delivered)
        if self.groups is not None:
            self.groups.on_ready(sequence)

    def _add_to_returned(self, sequence: int, *, delivered: bool) -> None:
        """Add a message to the heap of ready messages, which is ordered by priority."""
        if self.state.cleared:
            delivered = delivered or sequence in self._redelivered_after_cursor
        self._returned[sequence] = delivered or sequence < self._maybe_delivered_below
        rank = 0
        if self.features.max_priority:
            rank = -self.state.attribute("priority", sequence)
        heappush(self.returned_heap, (rank, sequence))
        if self.selections:
            for selection in self.selections.values():
                selection.on_ready(sequence, rank)
