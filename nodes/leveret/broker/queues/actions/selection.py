"""Fixes the set of messages that an operator sees, so that a later action touches no others."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from .action import LeaderAction

if TYPE_CHECKING:
    from leveret.broker.queues.leader.queue_leader import QueueLeader

SCAN_MESSAGES_MAX: Final = 2_000


class SequenceSet:
    """A set of sequence numbers, given by the first and the last number of ascending ranges."""

    def __init__(self, bounds: Sequence[int]) -> None:
        self._firsts = bounds[::2]
        self._lasts = bounds[1::2]

    def __contains__(self, sequence: int) -> bool:
        return self.covers(sequence, sequence)

    def covers(self, first: int, last: int) -> bool:
        """Return whether one range includes all numbers from `first` to `last`."""
        index = bisect_right(self._firsts, first) - 1
        return index >= 0 and last <= self._lasts[index]


class WaitingMessages(NamedTuple):
    """The messages that one step has found. The ranges may include messages that are gone."""

    bounds: list[int]
    messages: int
    ready: int
    last: int
    """The last sequence number scanned. The scan is complete if this equals `until`."""
    until: int


class FindWaiting(LeaderAction[WaitingMessages]):
    """Scans for the messages that a purge would remove, between `after` and `until`.

    If `until` is None, the scan ends at the queue's current end.
    """

    def __init__(self, after: int, until: int | None) -> None:
        super().__init__()
        self._after = after
        self._until = until

    def execute(self, leader: QueueLeader) -> None:
        """Reply after one step."""
        leader.scan_new_messages()
        state = leader.state
        messages = leader.messages
        if messages.is_catching_up:
            leader.defer_while_busy(lambda: self.run(leader))
            return
        until = state.next_sequence - 1 if self._until is None else self._until
        unready_left = state.live_count - messages.ready_count
        bounds: list[int] = []
        count = ready = 0
        last = self._after
        is_in_range = False
        for sequence, _ in islice(state.live_from(self._after + 1), SCAN_MESSAGES_MAX):
            if sequence > until:
                break
            if not unready_left:  # So a long backlog needs no scan.
                rest = state.live_count_from(sequence) - state.live_count_from(until + 1)
                bounds[len(bounds) - is_in_range :] = [until] if is_in_range else [sequence, until]
                self.reply(WaitingMessages(bounds, count + rest, ready + rest, until, until))
                return
            last = sequence
            is_ready = messages.is_ready(sequence)
            ready += is_ready
            unready_left -= not is_ready
            if not (is_ready or _is_purgeable(leader, sequence)):
                is_in_range = False
                continue
            count += 1
            if is_in_range:
                bounds[-1] = sequence
            else:
                bounds += sequence, sequence
            is_in_range = True
        if state.live_count_from(last + 1) == state.live_count_from(until + 1):
            last = until
        self.reply(WaitingMessages(bounds, count, ready, last, until))


class PurgeSelected(LeaderAction[int]):
    """Purges only the given messages. The reply is the number removed."""

    def __init__(self, selected: SequenceSet) -> None:
        super().__init__()
        self._selected = selected

    def execute(self, leader: QueueLeader) -> None:
        """Reply when the log has applied the removal."""
        leader.scan_new_messages()
        state = leader.state
        messages = leader.messages
        selected = self._selected
        if messages.is_catching_up:
            leader.defer_while_busy(lambda: self.run(leader))
            return

        def select(sequences: Iterable[int]) -> list[int]:
            return sorted(s for s in sequences if s in selected and _is_purgeable(leader, s))

        def on_purged(count: int) -> None:
            counts.append(count)
            if len(counts) == len(parts):
                reply(sum(counts))

        counts: list[int] = []
        parts: list[Sequence[int] | None] = [None]  # the ordinary purge, which is faster
        if not selected.covers(state.first_sequence, state.next_sequence - 1):
            returned, fresh = messages.ready.purge_candidates()
            parts = [list({*returned, *messages.waiting_retries.sizes}), fresh]
        reply = leader.purge_kept(self.reply, select=select)
        for part in parts:
            leader.settler.purge(leader.incremental_work, on_purged, part, select)
        leader.schedule_flush()


def _is_purgeable(leader: QueueLeader, sequence: int) -> bool:
    messages = leader.messages
    if sequence in messages.waiting_retries.sizes:
        return True
    if messages.is_delayed(sequence) or sequence in leader.dead_letterer.overdue:
        return False
    holder = messages.holder_of(sequence)
    return holder is None or holder.is_away
