"""The ready messages of a queue, and which of them count as redelivered. No I/O.

A ready message is *fresh* if it is at or after the cursor. Fresh messages aren't stored here but
read from the replicated state, which may be ahead of the effects that the leader has handled. A
ready message before the cursor is *returned*: it was requeued, or has become due.

A priority queue has no fresh messages. New messages go straight into the heap of returned ones.

Selectors and message groups take messages out of order. They don't move the cursor, so the messages
that they skip stay fresh.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING

from leveret.broker.queues.replicated.ranges import to_ranges

from .heaps import RANK_SHIFT, SEQUENCE_MASK, in_order, prune
from .selection import SelectorRegistry

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from leveret.broker.queues.replicated.state import QueueState, Range


class ReadyMessages:
    """The set of messages that may be delivered, by priority and then by arrival."""

    __slots__ = (
        "_taken_in_heap",
        "cursor",
        "has_priorities",
        "is_skipping",
        "maybe_delivered_below",
        "never_delivered",
        "redelivered_after_cursor",
        "returned",
        "returned_heap",
        "returned_undelivered",
        "selections",
        "state",
        "taken_after_cursor",
        "taken_until",
        "uncleared",
        "unscanned_from",
    )

    def __init__(self, state: QueueState, *, has_priorities: bool) -> None:
        self.state = state
        self.has_priorities = has_priorities
        self.cursor = state.first_sequence
        """The sequence number from which messages haven't been delivered by this leader.

        The exceptions are listed in `taken_after_cursor`."""
        self.taken_after_cursor: set[int] = set()
        """The messages at or after the cursor that aren't ready, but held, delayed or settling."""
        self.is_skipping = False
        """Whether the search for the next message has paused among very many taken ones. Whoever
        searched resets it, and searches again in a later turn."""
        self.taken_until = 0
        """No message at or above this sequence number has been delivered out of order."""
        self.unscanned_from: int | None = None
        """The first message that may have an unknown delay, or None if all have been scanned."""
        self.returned: dict[int, bool] = {}
        """The ready messages before the cursor, each with its redelivered flag."""
        self.returned_heap: list[int] = []
        """The returned messages, ranked by priority. See `heaps`."""
        self._taken_in_heap: set[int] = set()
        """The taken messages that still have their heap entry, and so need none if they return."""
        self.returned_undelivered: set[int] = set()
        """The requeued messages that were assigned to a consumer but never reached its client."""
        self.redelivered_after_cursor = set(state.cleared)
        """The messages at or after the cursor that count as redelivered, because they were
        requeued, or cleared by an earlier leader."""
        self.maybe_delivered_below = min(state.delivery_watermark, state.next_sequence)
        """The sequence number below which an earlier leader may have delivered messages.

        These are flagged as redelivered. Messages that arrived after that leader's term are
        excluded, even if they are below the watermark."""
        self.never_delivered: set[int] = set()
        """The messages that an earlier leader's watermark passed while they were delayed."""
        self.uncleared: set[int] = set()
        """The messages that have become due, but must be cleared before their delivery."""
        self.selections = SelectorRegistry()

    @property
    def count(self) -> int:
        """The number of ready messages."""
        fresh = self.state.live_count_from(self.cursor) - len(self.taken_after_cursor)
        return max(fresh, 0) + len(self.returned)

    def is_ready(self, sequence: int) -> bool:
        """Return whether a live message is ready for delivery."""
        if sequence >= self.cursor:
            return sequence not in self.taken_after_cursor
        return sequence in self.returned

    def among(self, sequences: Sequence[int]) -> list[int]:
        """Return which of these messages are ready."""
        is_live = self.state.is_live
        return [s for s in sequences if self.is_ready(s) and is_live(s)]

    def first_returned(self) -> int | None:
        """Return the first of the returned messages, or None if there is none."""
        heap = self.returned_heap
        while heap:
            sequence = heap[0] & SEQUENCE_MASK
            # A message may be removed while the effect is still in the mailbox.
            if sequence in self.returned and self.state.is_live(sequence):
                return sequence
            heappop(heap)
            self._taken_in_heap.discard(sequence)
        return None

    def heap_entry(self, sequence: int) -> int:
        """Return a number that sorts messages as `in_order` does. See `heaps`."""
        rank = -self.state.attribute("priority", sequence) if self.has_priorities else 0
        return rank << RANK_SHIFT | sequence

    def in_order(self) -> Iterator[int]:
        """Yield all ready messages, by priority and then by arrival."""
        if self.first_returned() is not None:
            for entry in in_order(self.returned_heap):
                sequence = entry & SEQUENCE_MASK
                if sequence in self.returned and self.state.is_live(sequence):
                    yield sequence
        for sequence, _ in self.state.live_from(self.cursor):
            if self.unscanned_from is not None and sequence >= self.unscanned_from:
                return
            if sequence not in self.taken_after_cursor:
                yield sequence

    # Redelivery

    def is_redelivered(self, sequence: int) -> bool:
        """Return whether a ready message will be delivered with the redelivered flag."""
        maybe_delivered = sequence in self.redelivered_after_cursor or (
            sequence < self.maybe_delivered_below and sequence not in self.never_delivered
        )
        return self.returned.get(sequence, maybe_delivered)

    @property
    def first_undelivered(self) -> int:
        """The sequence number from which no message has ever been delivered."""
        return max(self.cursor, self.maybe_delivered_below, self.taken_until)

    def lower_watermark(self, first_undelivered: int) -> None:
        """Record that the previous leader delivered nothing from `first_undelivered` on."""
        self.maybe_delivered_below = min(self.maybe_delivered_below, first_undelivered)

    # Changes

    def take(self, sequence: int, *, moves_cursor: bool = False) -> None:
        """Make a ready message not ready.

        moves_cursor: no fresh message comes before it.
        """
        if sequence < self.cursor:
            if self.returned.pop(sequence, None) is None:
                return
            heap = self.returned_heap
            if heap and heap[0] & SEQUENCE_MASK == sequence:
                heappop(heap)
            else:
                self._taken_in_heap.add(sequence)
        elif not moves_cursor:
            self.taken_after_cursor.add(sequence)
        elif self.taken_after_cursor:
            self.advance_cursor(sequence + 1)
        else:
            self.cursor = sequence + 1

    def put_back(self, sequence: int, *, delivered: bool) -> None:
        """Make a message ready again, at its original position."""
        if sequence < self.cursor:
            self.add_to_returned(sequence, delivered=delivered)
            return
        self.taken_after_cursor.discard(sequence)
        if delivered:
            self.redelivered_after_cursor.add(sequence)
        for selection in self.selections.values():
            selection.on_ready(sequence, 0)

    def add_to_returned(self, sequence: int, *, delivered: bool) -> None:
        """Add a message that is before the cursor, or that the cursor is about to pass."""
        if self.state.cleared:
            delivered = delivered or sequence in self.redelivered_after_cursor
        is_in_doubt = sequence < self.maybe_delivered_below and sequence not in self.never_delivered
        self.returned[sequence] = delivered or is_in_doubt
        rank = -self.state.attribute("priority", sequence) if self.has_priorities else 0
        if sequence in self._taken_in_heap:
            self._taken_in_heap.remove(sequence)
        else:
            heappush(self.returned_heap, rank << RANK_SHIFT | sequence)
        if self.selections:
            for selection in self.selections.values():
                selection.on_ready(sequence, rank)

    def skip_removed(self) -> None:
        """Move the cursor past the messages that were taken out of order and have been removed."""
        self.advance_cursor(max(self.cursor, self.state.first_sequence))

    def advance_cursor(self, sequence: int) -> None:
        """Move the cursor to `sequence`. The caller must not skip a message that is still fresh."""
        if self.taken_after_cursor:
            passed = range(self.cursor, sequence)
            self.taken_after_cursor -= {
                s for s in min(passed, self.taken_after_cursor, key=len) if s < sequence
            }
        self.cursor = sequence

    def purge_candidates(self) -> list[Sequence[int]]:
        """Return a list and a range of sequence numbers that together cover all ready messages."""
        return [list(self.returned), range(self.cursor, self.state.next_sequence)]

    def take_in_bulk(self, sequences: Sequence[int]) -> list[Range] | None:
        """Take the ready messages among a slice of `purge_candidates` for good.

        Return their ranges, or None if each message must be taken separately.
        """
        if not isinstance(sequences, range):
            ready = self.returned.keys() & sequences
            for sequence in ready:
                del self.returned[sequence]
            return [live for bounds in to_ranges(ready) for live in self.state.live_ranges(*bounds)]
        if self.cursor not in sequences:
            return None
        if not self.taken_after_cursor or self.taken_after_cursor.isdisjoint(sequences):
            ranges = self.state.live_ranges(self.cursor, sequences[-1])
        else:
            ranges = to_ranges(self.among(range(self.cursor, sequences.stop)))
        self.advance_cursor(sequences.stop)
        return ranges

    def has_redelivered(self, sequences: Sequence[int]) -> bool:
        """Return whether a slice of `purge_candidates` may have a message that was delivered."""
        if not isinstance(sequences, range):
            return any(map(self.returned.get, sequences))
        is_in_doubt = self.cursor < self.maybe_delivered_below
        return is_in_doubt or not self.redelivered_after_cursor.isdisjoint(sequences)

    def on_settled(self, removed: range) -> None:
        """Forget messages that the log has removed."""
        for sequence in self.returned.keys() & removed if self.returned else ():
            del self.returned[sequence]
        if not self.returned:
            self.returned.clear()  # Deleting keys doesn't shrink a dict.
        for sequences in (
            self.taken_after_cursor,
            self._taken_in_heap,
            self.never_delivered,
            self.uncleared,
            self.returned_undelivered,
            self.redelivered_after_cursor,
        ):
            if sequences:
                sequences.difference_update(removed)
        if self.returned_heap:
            needed = len(self.returned) + len(self._taken_in_heap)
            prune(self.returned_heap, needed, self._needs_heap_entry)
        if self.selections:
            self.selections.on_settled(removed)

    def _needs_heap_entry(self, sequence: int) -> bool:
        return sequence in self.returned or sequence in self._taken_in_heap
