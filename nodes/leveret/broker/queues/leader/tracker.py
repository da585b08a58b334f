"""Tracks the delivery state of each message of a queue, on the queue's leader.

This state is only in memory. A new leader rebuilds it from the replicated state.

Every message in the queue is in exactly one state. It is *ready* (see `ready`), *delayed* (see
`timers`), *held* by a consumer, or *settling*, which means that its removal or requeue has been
submitted to the log. The tracker moves messages between these states. Which ready message is next
is up to its `order`.
"""

from __future__ import annotations

import math
from functools import partial
from heapq import heappop, heappush
from itertools import islice
from typing import TYPE_CHECKING, Final

from leveret.actors.pacing import STEP_MESSAGES_MAX
from leveret.broker.queues.features import DEFAULT_FEATURES, GroupSettings

from .groups import GroupScheduler
from .heaps import SEQUENCE_MASK
from .limits import BURST_MAX, BodySizes
from .order import ArrivalOrder, GroupOrder, PriorityOrder
from .ready import ReadyMessages
from .timers import NEW_MESSAGE_GRACE_MS, MessageTimers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from collections.abc import Set as AbstractSet

    from leveret.broker.queues.features import QueueFeatures
    from leveret.broker.queues.interfaces import QueueLog
    from leveret.broker.queues.replicated.state import QueueState, Range

    from .consumer import Consumer, Delivery

SETTLED_BY_LEADER: Final = 0
"""The placeholder node ID for a message whose removal the leader submits itself."""


class MessageTracker:
    """Knows which messages are ready, held, delayed or settling."""

    def __init__(
        self,
        state: QueueState,
        features: QueueFeatures = DEFAULT_FEATURES,
        log: QueueLog | None = None,
        cluster_format: Callable[[], int] = lambda: 1,
    ) -> None:
        """Start with all messages ready.

        log: needed only for message groups, whose names are read from it.
        cluster_format: returns the format version, which says what commands all nodes know.
        """
        self.state = state
        self.features = features
        self._log = log
        self._cluster_format = cluster_format
        self.ready = ReadyMessages(state, has_priorities=features.max_priority > 0)
        self.selections = self.ready.selections
        self.is_ready: Callable[[int], bool] = self.ready.is_ready
        self.timers = MessageTimers(state, cluster_format)
        self.groups: GroupScheduler | None = None
        self.order = self._choose_order()
        self._scanned_until = 1
        """Messages below this number have been scanned for a TTL, delay or priority."""
        self._has_overdue_timers = False
        self.is_catching_up = False
        """Whether deliveries must wait because unscanned messages or overdue timers remain.

        Both are handled in steps of `STEP_MESSAGES_MAX`."""
        self._first_new = state.next_sequence
        self._limited_until = state.next_sequence
        """The messages from this number on have arrived since the length limit was applied."""
        if state.first_sequence >= state.delivery_watermark and "due" not in state.attribute_names:
            # No message has returned or become due, so any excess is a burst that had no leader.
            self._limited_until = max(state.first_sequence, state.next_sequence - BURST_MAX)
        self.has_more_excess = False
        """Whether `withdraw_excess` has stopped at the end of a step."""
        self._never_due_from_ms = state.due_watermark_ms or math.inf
        self._holders: dict[int, Consumer] = {}
        self.unparked: dict[Consumer, None] = {}
        """The parked consumers that may have credit again. The dispatcher takes them."""
        self._held_redelivered: set[int] = set()
        """Held messages that were sent with the redelivered flag."""
        self._settling: dict[int, int] = {}
        """For each message whose removal is pending, the node that is submitting the removal."""
        self._pending_requeues: dict[int, Consumer] = {}
        """For each message whose requeue is pending, the consumer whose prefetch slot it still
        uses."""
        self._unready_sizes = None if features.max_length_bytes is None else BodySizes(state)
        """The sizes of the held, delayed and settling messages, once a limit has needed them."""
        self.now_ms = 0
        """The leader's current time, which is recorded with each delivery."""

    def _choose_order(self) -> ArrivalOrder:
        if self.groups is not None:
            return GroupOrder(self.ready, self.timers.delayed, self._cluster_format, self.groups)
        if self.features.max_priority:
            return PriorityOrder(self.ready, self.timers.delayed, self._cluster_format)
        return ArrivalOrder(self.ready)

    def set_state(self, state: QueueState) -> None:
        """Switch to the replicated state, which the log creates with the queue's first command."""
        self.state = self.ready.state = self.timers.state = state
        self._scanned_until = 1
        self._unready_sizes = None

    def set_features(self, features: QueueFeatures) -> None:
        """Apply new features. Existing messages and consumers keep their priorities."""
        if features.groups != self.features.groups:
            self.groups = None  # the next scan starts over
            for selection in self.selections.values():
                selection.restart()
        self._limited_until, self.has_more_excess = self.state.next_sequence, False
        self.features, self.ready.has_priorities = features, features.max_priority > 0
        self.order = self._choose_order()
        self._update_catching_up()
        if features.max_length_bytes is not None:
            self.unready_bytes()  # Start the total before the messages are measured.

    def on_measured(self, sequences: range) -> None:
        """Read these messages' body sizes from the replicated state again."""
        if (sizes := self._unready_sizes) is not None:
            sizes.remove(sequences)
            for unready in self._holders, self._settling, self.timers.delayed:
                sizes.add(filter(unready.__contains__, sequences))

    # Queries

    @property
    def ready_count(self) -> int:
        """The number of ready messages."""
        return self.ready.count

    @property
    def is_count_too_high(self) -> bool:
        """Whether the next steps may find ready messages to be delayed, expired or in excess."""
        if not self.is_catching_up:
            return self.has_more_excess
        has_times = not self.state.attribute_names.isdisjoint(("due", "deadline"))
        return has_times or self.features.drops_head

    @property
    def ready_bytes(self) -> int:
        """The total body size of the ready messages, if the queue tracks body sizes."""
        return self.state.body_bytes - self.unready_bytes()

    def unready_bytes(self, without: AbstractSet[int] = frozenset()) -> int:
        """Return the body bytes of the messages that aren't ready."""
        if self._unready_sizes is None:
            self._unready_sizes = BodySizes(self.state)
            if self.state.body_bytes:
                self._unready_sizes.add((*self._holders, *self._settling, *self.timers.delayed))
        return self._unready_sizes.total_without(without)

    def forget_sizes(self, sequences: Iterable[int]) -> None:
        """Stop counting the bytes of messages that the log has removed."""
        if self._unready_sizes is not None:
            self._unready_sizes.remove(sequences)

    @property
    def unacked(self) -> int:
        """The number of unacknowledged messages."""
        return len(self._holders)

    def is_delayed(self, sequence: int) -> bool:
        """Return whether a live message is delayed and not yet due."""
        return sequence in self.timers.delayed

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

    def ready_retries(self) -> AbstractSet[int]:
        """Return the ready retries of message groups. They don't count toward a length limit."""
        return frozenset() if self.groups is None else self.groups.ready_retries()

    # Delays, expiry and priorities

    @property
    def has_attributes(self) -> bool:
        """Whether a message may expire, be delayed, or have a priority or a group."""
        state, features = self.state, self.features
        has_groups = features.groups or state.paused_groups is not None
        return bool(state.attribute_names or features.max_priority or has_groups)

    @property
    def scanned_until(self) -> int:
        """The sequence number below which all messages have been checked for a delay."""
        return self.ready.unscanned_from or self.state.next_sequence

    @property
    def deadline_ms(self) -> float:
        """When `fire_timers` should be called next."""
        if self.groups is None:
            return self.timers.deadline_ms
        return min(self.timers.deadline_ms, self.groups.deadline_ms)

    def scan_new_messages(self, now_ms: int) -> None:
        """Register the delays, expiry times, priorities and groups of newly arrived messages."""
        state, features, ready = self.state, self.features, self.ready
        scan_end = state.next_sequence
        if self._scanned_until < scan_end and (state.attribute_names or features.max_priority):
            rows, deadlines = state.times_from(self._scanned_until), []
            for count, (sequence, deadline, due) in enumerate(rows):
                if count == STEP_MESSAGES_MAX:
                    scan_end = sequence
                    break
                if due and self._scan_delayed(sequence, due, now_ms):
                    continue
                if deadline and not features.ignores_deadlines:
                    deadlines.append((sequence, deadline))
                if features.max_priority and sequence not in ready.taken_after_cursor:
                    ready.add_to_returned(sequence, delivered=False)
            self.timers.expire(deadlines, self._first_new)
        self._scanned_until = scan_end
        ready.unscanned_from = scan_end if scan_end < state.next_sequence else None
        if features.max_priority:
            ready.advance_cursor(scan_end)
        if features.groups or state.paused_groups is not None:
            self._scan_groups(now_ms)
        self._update_catching_up()

    def _scan_delayed(self, sequence: int, due_ms: int, now_ms: int) -> bool:
        """Register a message that has a due time. Return False if it is due already."""
        ready, timers = self.ready, self.timers
        is_retry = sequence in self.state.requeue_counts
        if (
            due_ms >= self._never_due_from_ms
            and sequence < ready.maybe_delivered_below
            and not is_retry
        ):
            ready.never_delivered.add(sequence)
        if due_ms <= now_ms:
            if timers.needs_clearing(sequence, due_ms):
                ready.uncleared.add(sequence)
            return False
        if not ready.is_ready(sequence):  # It's a retry, which `restore_to_delayed` handles.
            timers.without_expiry_timer.add(sequence)
            return True
        timers.delay(sequence, due_ms)
        if is_retry:
            self._start_expiry_timer(sequence)
        ready.take(sequence)
        if self._unready_sizes is not None:
            self._unready_sizes.add((sequence,))
        return True

    def _scan_groups(self, now_ms: int) -> None:
        self.now_ms = now_ms
        assert self._log is not None
        if self.groups is None or (
            (since := self.groups.unverified_since) is not None
            and since != self._log.repair_count()
        ):
            # Read nothing yet, because a leader that is being created can't handle a damaged entry.
            settings = self.features.groups or GroupSettings()
            self.groups = GroupScheduler(self, settings, self._log)
            self.order = self._choose_order()
        elif self.groups.scanned_until < self._scanned_until:
            self.groups.scan(self._scanned_until)

    def _update_catching_up(self) -> None:
        self.is_catching_up = (
            self.ready.unscanned_from is not None
            or self._has_overdue_timers
            or (self.groups is not None and self.groups.scanned_until < self._scanned_until)
        )

    def fire_timers(self, now_ms: int) -> list[int]:
        """Make delayed messages that are due ready.

        Take expired ones out of delivery and return them.
        """
        expired, timers = [], self.timers
        fired = timers.fire(now_ms, STEP_MESSAGES_MAX) if self.state.attribute_names else ()
        for sequence, has_expired in fired:
            if not has_expired:
                self._end_delay(sequence, now_ms)
            elif self.is_ready(sequence):
                self.withdraw((sequence,))
                expired.append(sequence)
            elif sequence in timers.delayed:  # a retry
                self.withdraw_delayed((sequence,))
                expired.append(sequence)
            else:
                timers.without_expiry_timer.add(sequence)
        self._has_overdue_timers = timers.is_overdue
        if self.groups is not None:
            self.groups.fire_timers()
            self._has_overdue_timers |= self.groups.deadline_ms <= self.now_ms
        self._update_catching_up()
        return expired

    def _end_delay(self, sequence: int, now_ms: int) -> None:
        is_retry = sequence in self.state.requeue_counts
        if not is_retry:
            due_ms = self.state.attribute("due", sequence)
            self._start_expiry_timer(sequence, is_new=now_ms - due_ms < NEW_MESSAGE_GRACE_MS)
            if self.timers.needs_clearing(sequence, due_ms):
                self.ready.uncleared.add(sequence)
        self._make_ready(sequence, delivered=is_retry)

    def _start_expiry_timer(self, sequence: int, *, is_new: bool = False) -> None:
        self.timers.without_expiry_timer.discard(sequence)
        deadline = self.state.attribute("deadline", sequence)
        if deadline and not self.features.ignores_deadlines:
            self.timers.expire([(sequence, deadline)], sequence if is_new else math.inf)

    # Assigning ready messages to consumers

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
        """Assign the next message to a consumer. Return the delivery with its final flag."""
        sequence, ready = delivery.sequence, self.ready
        ready.take(sequence, moves_cursor=consumer.selection is None and self.groups is None)
        if self.groups is not None:
            self.groups.on_assigned(sequence)
        if sequence in ready.returned_undelivered:
            ready.returned_undelivered.remove(sequence)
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
            elif self.is_ready(sequence) and self.state.is_live(sequence):
                self.ready.take(sequence)
            else:
                continue
            self._hold(consumer, sequence)
            if self.groups is not None:
                self.groups.on_taken(sequence)

    def _hold(self, consumer: Consumer, sequence: int) -> None:
        self._holders[sequence] = consumer
        consumer.held_messages[sequence] = self.now_ms
        if self._unready_sizes is not None:
            self._unready_sizes.add((sequence,))

    # Settling

    def mark_acked(self, sequences: Iterable[int]) -> None:
        """Mark acknowledged messages as awaiting removal, and free their prefetch slots."""
        for sequence in sequences:
            holder = self._holders.pop(sequence, None)
            if holder is not None:
                holder.held_messages.pop(sequence, None)
                if holder.is_parked:
                    self.unparked[holder] = None
                self._held_redelivered.discard(sequence)
                self._settling[sequence] = holder.key[0]

    def mark_settling(self, sequences: Iterable[int]) -> None:
        """Stop counting the bytes of messages that were delivered without an acknowledgement."""
        live = list(filter(self.state.is_live, sequences))
        for sequence in live:
            self._settling.setdefault(sequence, SETTLED_BY_LEADER)
        if self._unready_sizes is not None:
            self._unready_sizes.add(live)

    def withdraw(self, sequences: Iterable[int]) -> None:
        """Take ready messages out of delivery, because they are about to be removed."""
        groups = self.groups
        for sequence in sequences:
            was_delivered = groups is not None and self.ready.is_redelivered(sequence)
            self.ready.take(sequence)
            self._settling[sequence] = SETTLED_BY_LEADER
            if self._unready_sizes is not None:
                self._unready_sizes.add((sequence,))
            if groups is not None:
                (groups.on_taken if was_delivered else groups.on_withdrawn)(sequence)

    def withdraw_in_bulk(self, sequences: Sequence[int]) -> list[Range] | None:
        """Take the ready messages among a slice of `purge_candidates` out of delivery.

        Return their ranges, or None if each message must be withdrawn separately.
        """
        features = self.features
        if not sequences or features.publish_limit or features.max_length_bytes is not None:
            return None
        is_fresh = isinstance(sequences, range)
        if is_fresh and self.has_attributes and self._scanned_until <= sequences[-1]:
            return None  # One may be delayed.
        # A message that may have been delivered occupies its group until the log has removed it.
        if self.groups is not None and self.ready.has_redelivered(sequences):
            return None
        return self.ready.take_in_bulk(sequences)

    def withdraw_delayed(self, sequences: Iterable[int]) -> None:
        """Take delayed messages out of delivery, because they are about to be removed."""
        for sequence in sequences:
            self.timers.delayed.discard(sequence)
            self._settling[sequence] = SETTLED_BY_LEADER

    def withdraw_excess(self, ready_count: int) -> list[int]:
        """Take the oldest ready messages over the length limit out of delivery, and return them.

        At most `STEP_MESSAGES_MAX` are taken per call.
        """
        count_max, bytes_max = self.features.max_length, self.features.max_length_bytes
        retries = self.ready_retries()
        count = -math.inf if count_max is None else ready_count - len(retries) - count_max
        size = -math.inf if bytes_max is None else self.ready_bytes - bytes_max
        size -= sum(self.state.attribute("body", one) for one in retries)
        arrived = range(self._limited_until, self.state.next_sequence)
        self._limited_until, self.has_more_excess = arrived.stop, False
        if count <= 0 and size <= 0:
            return []
        excess = list(islice(self._find_excess(count, size, arrived, retries), STEP_MESSAGES_MAX))
        self.has_more_excess = len(excess) == STEP_MESSAGES_MAX
        self.withdraw(excess)
        if excess and excess[-1] >= self.ready.cursor:
            # Move the cursor past them. Otherwise they would be subtracted from `ready_count`
            # twice, until the effect of their removal arrives.
            for sequence in retries:
                if self.ready.cursor <= sequence < excess[-1]:
                    self.ready.add_to_returned(
                        sequence, delivered=self.ready.is_redelivered(sequence)
                    )
            self.ready.advance_cursor(excess[-1] + 1)
        return excess

    def _find_excess(
        self, count: float, size: float, arrived: range, retries: AbstractSet[int]
    ) -> Iterator[int]:
        """Yield messages from the head, until `count` messages and `size` bytes are gone.

        With priorities, the head changes during a burst. So its messages join one by one, or a
        large one would also push out those that came after it.
        """
        size_of = partial(self.state.attribute, "body")
        late: list[int] = []
        if self.features.max_priority:
            late = [one for one in self.ready.among(arrived) if one not in retries]
        count, size = count - len(late), size - sum(map(size_of, late))
        skipped = {*late, *retries}
        old = (one for one in self.ready.in_order() if one not in skipped)
        heads = list(map(self.ready.heap_entry, islice(old, 1)))
        for newcomer in (*late, None):
            self._limited_until = newcomer or arrived.stop
            while heads and (count > 0 or size > 0):
                yield (sequence := heappop(heads) & SEQUENCE_MASK)
                count, size = count - 1, size - size_of(sequence)
                if sequence not in skipped and (following := next(old, None)):
                    heappush(heads, self.ready.heap_entry(following))
            if newcomer:
                heappush(heads, self.ready.heap_entry(newcomer))
                count, size = count + 1, size + size_of(newcomer)

    def withdraw_held(
        self, consumer: Consumer, sequences: Iterable[int], *, is_requeue: bool
    ) -> list[int]:
        """Take the given messages away from `consumer`, and return those that it really held.

        is_requeue: the messages will normally become ready again. They keep using the consumer's
            prefetch slots until then.
        """
        taken = [s for s in dict.fromkeys(sequences) if self._holders.get(s) is consumer]
        for sequence in taken:
            del self._holders[sequence]
            self._held_redelivered.discard(sequence)
            self._settling[sequence] = SETTLED_BY_LEADER
            if is_requeue:
                self._pending_requeues[sequence] = consumer
            else:
                consumer.held_messages.pop(sequence, None)
                if consumer.is_parked:
                    self.unparked[consumer] = None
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
                self.release_credit(sequence)
            self.ready.on_settled(removed)
            if self.state.attribute_names:
                self.timers.on_settled(removed)
            if self._unready_sizes is not None:
                self._unready_sizes.remove(removed)
            if self.groups is not None:
                self.groups.on_settled(removed)

    def release_credit(self, sequence: int) -> None:
        """Free the prefetch slot that a message has kept during its requeue."""
        consumer = self._pending_requeues.pop(sequence, None)
        if consumer is not None:
            consumer.held_messages.pop(sequence, None)
            if consumer.is_parked:
                self.unparked[consumer] = None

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
            if consumer.is_parked:
                self.unparked[consumer] = None
            is_redelivered = sequence in self._held_redelivered
            self._held_redelivered.discard(sequence)
            self._make_ready(sequence, delivered=delivered or is_redelivered)
            if not delivered:
                self.ready.returned_undelivered.add(sequence)
                if sequence <= consumer.newest_delivered and not is_redelivered:
                    unseen.append(sequence)
        if consumer.newest_delivered in unseen:
            consumer.newest_delivered = min(unseen) - 1

    def release(self, consumer: Consumer, sequences: Sequence[int], *, marks: bool) -> None:
        """Requeue messages that nobody has started. Only `marks` flags them as redelivered."""
        self.requeue(consumer, sequences, delivered=marks)
        self.ready.returned_undelivered.difference_update(sequences)

    def restore_to_ready(self, sequences: Iterable[int], *, delivered: bool) -> None:
        """Make withdrawn messages ready again, after a requeue or an aborted removal."""
        for sequence in sequences:
            if self._settling.pop(sequence, None) is not None:
                self.release_credit(sequence)
                self._make_ready(sequence, delivered=delivered)

    def restore_to_delayed(self, sequences: Iterable[int]) -> None:
        """Make withdrawn messages wait until their due time."""
        for sequence in sequences:
            if self._settling.pop(sequence, None) is not None:
                self.release_credit(sequence)
                self.timers.delay(sequence, self.state.attribute("due", sequence))
                if sequence in self.timers.without_expiry_timer:
                    self._start_expiry_timer(sequence)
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
        if sequence in self.timers.without_expiry_timer:
            self._start_expiry_timer(sequence)
        self.ready.put_back(sequence, delivered=delivered)
        if self.groups is not None:
            self.groups.on_ready(sequence)
