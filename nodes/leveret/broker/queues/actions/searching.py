"""One short turn of a search inside a queue or stream. Nothing is delivered, marked or moved."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from leveret.amqp.delivery import Record
from leveret.broker.queues.leader.lead import Lead
from leveret.broker.queues.leader.stream_lead import StreamLead
from leveret.broker.queues.leader.unpacking import Cursor
from leveret.broker.queues.replicated.state import Location, QueueState
from leveret.consensus.entries import stamp_of

from .action import LeadAction
from .criteria import Matcher
from .peeking import Peeked, described, look_at

WORK_MAX: Final = 1_000
"""Work of one turn, in small messages that are searched for a text: about 2 ms."""
FOUND_BYTES_MAX: Final = 2 << 20
"""A turn ends when it has found this much, so that one action can move all that it found."""

_Messages = Iterator[tuple[int, memoryview, int | None]]
"""Sequence numbers, stored messages, and when they arrived."""


class Turn(NamedTuple):
    """What one turn found."""

    sequences: list[int]
    shown: list[Peeked]
    """The first of these messages."""
    scanned: int
    last: int
    """The last message that it looked at."""
    until: int
    """The last message that the search is to look at; it has ended if this is `last`."""


class Search(LeadAction[Turn]):
    """Look at some of the messages after number `after`, up to `until` or the present last one."""

    def __init__(
        self,
        matcher: Matcher,
        *,
        after: int,
        until: int | None,
        count: int,
        body_bytes: int,
        is_replicated: bool,
    ) -> None:
        """count: how many of the matches to show."""
        super().__init__()
        self._matcher = matcher
        self._after = after
        self._until = until
        self._count = count
        self._body_bytes = body_bytes
        self._is_replicated = is_replicated
        self._cursor = Cursor()

    def carry_out(self, lead: Lead) -> None:
        """Answer at once."""
        state = lead.state

        def messages() -> _Messages:
            index, entry, arrived_ms = -1, memoryview(b""), None
            for sequence, (at, offset, size) in state.live_from(self._after + 1):
                if at != index:
                    index, entry = at, lead.record(Location(at, 0, 1 << 40))
                    arrived_ms = stamp_of(entry) if self._is_replicated else None
                    self._matcher.work += 4 + (len(entry) >> 12)  # it may come from the disk
                yield sequence, entry[offset : offset + size], arrived_ms

        def show(sequence: int, _: memoryview) -> Peeked | None:
            position = state.live - state.live_count_from(sequence)
            return look_at(lead, position, sequence, self._body_bytes)

        lead.note_lives()
        self._search(state, messages(), show)

    def carry_out_on_stream(self, lead: StreamLead) -> None:
        """Answer at once."""
        state, first = lead.state, lead.state.first
        arrivals = state.arrivals

        def show(sequence: int, record: memoryview) -> Peeked:
            return described(sequence - first, sequence, "ready", Record(record), self._body_bytes)

        messages = (
            (sequence, record, None if arrivals is None else arrivals.over_ms(sequence) - 1000)
            for sequence, record in lead.records_from(max(self._after + 1 - first, 0), self._cursor)
        )
        self._search(state, messages, show)

    def _search(
        self,
        state: QueueState,
        messages: _Messages,
        show: Callable[[int, memoryview], Peeked | None],
    ) -> None:
        matcher = self._matcher
        until = state.next - 1 if self._until is None else self._until
        matcher.work = scanned = found_bytes = 0
        last = until  # if there are no more messages
        sequences: list[int] = []
        shown: list[Peeked] = []
        for sequence, record, arrived_ms in messages:
            if sequence > until or (sequences and found_bytes + len(record) > FOUND_BYTES_MAX):
                break
            last = sequence
            scanned += 1
            if matcher.matches(record, arrived_ms):
                sequences.append(sequence)
                found_bytes += len(record)
                if len(shown) < self._count and (peeked := show(sequence, record)) is not None:
                    shown.append(peeked)
                    matcher.work += 20
            if matcher.work >= WORK_MAX:
                break
        self.reply(Turn(sequences, shown, scanned, last, until))
