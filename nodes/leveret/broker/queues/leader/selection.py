"""Finds the messages of a queue that match the selector (the filter) of a consumer.

Consumers with the same selector share one `Selection`. It tests each message once, and only while
a consumer is waiting for one. Messages that don't match cost no memory, and stay where they are.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.queues.replicated.state import QueueState
    from leveret.broker.queues.seams import Selector

SEARCH_BYTES: Final = 128 << 10
"""How much all selections of a queue test before other actors get a turn: about 3 ms of work."""
ROUND_BYTES_MAX: Final = 8 * SEARCH_BYTES
"""Each selection tests at least one message, however large, until a round has cost so much."""
MESSAGE_BYTES: Final = 1_024
"""What a message counts in addition to its size."""
SELECTOR_BYTES: Final = 256
"""A message counts once more for each such part of the selector, since long ones are slow."""
BOOKMARKS_MAX: Final = 64
"""Selectors without a consumer whose position is remembered."""


class _Round:
    """What the selections of a queue have tested since other actors had a turn."""

    spent = 0


class Selection:
    """The messages that match one selector."""

    def __init__(
        self, source: bytes, wants: Selector, read: Callable[[int], memoryview], position: int
    ) -> None:
        """Search from message `position` on. `read` returns an entry of the log."""
        self.source = source
        self._wants = wants
        self._read = read
        self._position = position
        """The first message that wasn't tested yet."""
        self._goal = 0
        """With priorities, the search must reach this message before the best match is known."""
        self.matches: dict[int, bool] = {}
        """The live messages that match, and whether they are in `_order`."""
        self._order: list[tuple[int, int]] = []
        """A heap of matches by rank. It contains all that are ready, and some that aren't."""
        self.consumers = 0
        self.round = _Round()
        self.budget = 0
        """How many bytes it may still test in this round."""
        self.is_searching = False
        """A consumer is waiting, and there are messages left to test."""

    @property
    def bookmark(self) -> int:
        """No live message before this one matches."""
        return next(iter(self.matches), self._position)

    def offer(self, sequence: int, rank: int) -> None:
        """Note that a message has become ready."""
        if self.matches.get(sequence) is False:
            self.matches[sequence] = True
            heappush(self._order, (rank, sequence))

    def first(
        self, state: QueueState, is_ready: Callable[[int], bool], *, is_ranked: bool
    ) -> int | None:
        """Return the ready match that is to be delivered next; None if none is known.

        is_ranked: the queue has priorities.
        """
        if is_ranked and self.budget > 0:
            if self._position >= self._goal:
                self._goal = state.next
            self._search(state, is_ranked=True)
        while self._position >= self._goal:
            while self._order:
                sequence = self._order[0][1]
                if is_ready(sequence) and state.lives(sequence):
                    return sequence
                heappop(self._order)
                if sequence in self.matches:
                    self.matches[sequence] = False
            if self.budget <= 0 or self._position >= state.next:
                break
            self._search(state, is_ranked=is_ranked)
        self.is_searching = self._position < state.next
        return None

    def _search(self, state: QueueState, *, is_ranked: bool) -> None:
        """Test messages until the budget is used up."""
        weight = 1 + len(self.source) // SELECTOR_BYTES
        last, entry = -1, memoryview(b"")
        for sequence, (index, offset, size) in state.live_from(self._position):
            if self.budget <= 0 or self.round.spent >= ROUND_BYTES_MAX:
                self._position, self.budget = sequence, 0
                return
            self.budget -= weight * (size + MESSAGE_BYTES)
            self.round.spent += weight * (size + MESSAGE_BYTES)
            if index != last:
                last, entry = index, self._read(index)
            if self._wants(entry[offset : offset + size]):
                self.matches[sequence] = False
                self.offer(sequence, -state.trait("priority", sequence) if is_ranked else 0)
        self._position = state.next


class Selections(dict[bytes, Selection]):
    """The selections that consumers of a queue use, by their selectors."""

    def __init__(self) -> None:
        super().__init__()
        self._bookmarks: dict[bytes, int] = {}
        """So that a client that attaches once per message doesn't start a new search each time."""

    def join(self, source: bytes, wants: Selector, read: Callable[[int], memoryview]) -> Selection:
        """Return the selection for a new consumer; the arguments are those of `Selection`."""
        selection = self.get(source)
        if selection is None:
            position = self._bookmarks.pop(source, 1)
            selection = self[source] = Selection(source, wants, read, position)
        selection.consumers += 1
        return selection

    def leave(self, selection: Selection) -> None:
        """Note that a consumer doesn't use its selection any more."""
        selection.consumers -= 1
        if not selection.consumers:
            del self[selection.source]
            self._bookmarks[selection.source] = selection.bookmark
            if len(self._bookmarks) > BOOKMARKS_MAX:
                del self._bookmarks[next(iter(self._bookmarks))]

    def begin_round(self) -> None:
        """Give each selection its share of the budget."""
        shared = _Round()
        for selection in self.values():
            selection.round = shared
            selection.budget = SEARCH_BYTES // len(self) + 1
            selection.is_searching = False

    def settled(self, gone: range) -> None:
        """Forget messages that were removed from the queue."""
        for selection in self.values():
            matches = selection.matches
            for sequence in [s for s in min(matches, gone, key=len) if s in gone and s in matches]:
                del matches[sequence]
