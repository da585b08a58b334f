"""What a queue does with the messages of dead-lettering queues, processors, links and moves.

These senders keep a refused message and repeat it. The log decides what fits, so each attempt would
write the whole message to every replica. The gate answers the attempts that can't change anything.
If it refuses by an outdated replica, the message only waits for its next attempt.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final, Literal

from leveret.amqp.delivery import Record

from .dead_letters import DeadLetterCopy
from .replicated.admission import MessageKind
from .replicated.deduplication import DeduplicationTable
from .replicated.incoming import is_full, needs_room

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.broker.publishing.batch import PublishBatch

    from .features import LengthLimit
    from .interfaces import QueueLog
    from .replicated.admission import Kinds
    from .waiting_lines import WaitingLines

PROBE_INTERVAL_MS: Final = 900
"""How often a node without a replica tries a full queue. Senders retry once a second."""
WATCH_MS: Final = 30_000
"""How long after a refusal the gate checks for room. That is longer than any sender's pause."""

Verdict = Literal["submit", "hold", "refuse", "confirm"]


class ForwardingGate:
    """Decides which forwarded batches go to one queue's log."""

    def __init__(self, uid: int, log: QueueLog, now_ms: Callable[[], int]) -> None:
        self._uid = uid
        self._log = log
        self._now_ms = now_ms
        self._was_full = False
        self._probed_at_ms = self._watch_until_ms = 0
        self._sent_count = self._sent_bytes = 0
        """The room that was given away since the last reply, which the replica doesn't show yet."""
        self._undecided: PublishBatch | None = None
        """A dead letter of the command that the log may yet refuse. Later ones wait for that."""
        self._confirmed = DeduplicationTable()
        """What this queue has stored, but another queue may have refused. The replica's own table
        isn't enough for a confirm, because it includes entries that aren't committed."""

    def judge(
        self,
        batches: list[PublishBatch],
        limit: LengthLimit | None,
        kinds_of: Callable[[PublishBatch], Kinds],
    ) -> Iterator[tuple[PublishBatch, Verdict]]:
        """Yield what to do with each batch of one command."""
        must_hold = self._undecided is not None
        passed: Counter[WaitingLines] = Counter()
        for batch in batches:
            if not batch.is_forwarded:
                yield batch, "submit"
            elif self._is_confirmed(batch):
                yield batch, "confirm"
            elif not isinstance(batch, DeadLetterCopy):
                yield batch, "refuse" if self._lacks_room(batch, limit, kinds_of) else "submit"
            elif must_hold:
                yield batch, "hold"
            elif self._is_next(batch, limit, kinds_of, passed):
                self._undecided = batch if limit else None
                yield batch, "submit"
            else:
                yield batch, "refuse"

    def on_reply(self, batches: list[PublishBatch], *, is_stored: bool) -> None:
        """Learn from the log's reply to a command."""
        self._was_full = not is_stored
        self._sent_count = self._sent_bytes = 0
        if not is_stored:
            self._watch_until_ms = self._now_ms() + WATCH_MS
        for batch in batches:
            if batch is self._undecided:
                self._undecided = None
            if (
                is_stored
                and batch.is_forwarded
                and batch.queue_count > 1
                and batch.publisher_sequence
            ):
                first, publisher = (
                    batch.first_publisher_sequence,
                    batch.publisher_sequence.publisher,
                )
                self._confirmed.add(publisher, first, first + len(batch.records), self._now_ms())

    def _is_next(
        self,
        copy: DeadLetterCopy,
        limit: LengthLimit | None,
        kinds_of: Callable[[PublishBatch], Kinds],
        passed: Counter[WaitingLines],
    ) -> bool:
        """Return whether a dead letter may fit, and all before it in its line have `passed`."""
        lines, sequence = copy.dead_letter.lines, copy.dead_letter.sequence
        assert lines is not None
        assert sequence is not None
        if limit is None and copy.queue not in lines.by_queue:
            return True
        if (kind := kinds_of(copy)[0]) == MessageKind.RETRY:
            return True  # Its group waits for it, so there may be no room until it is back.
        if limit and _never_fits(copy.records[0], limit):
            copy.keeps_place = False
            return kind == MessageKind.CIRCULAR and not self._lacks_room(copy, limit, kinds_of)
        lines.join(sequence, copy.queue)
        first = next(islice(lines.by_queue[copy.queue], passed[lines], None), None)
        if first != sequence or self._lacks_room(copy, limit, kinds_of):
            return False
        copy.follows_another = passed[lines] > 0
        passed[lines] += 1
        return True

    def _lacks_room(
        self,
        batch: PublishBatch,
        limit: LengthLimit | None,
        kinds_of: Callable[[PublishBatch], Kinds],
    ) -> bool:
        state, now_ms = self._log.queue_state(self._uid), self._now_ms()
        if limit is None or batch.is_queue_move:  # A move doesn't retry.
            return False
        if state is None:
            if not self._was_full or MessageKind.RETRY in kinds_of(batch):
                return False
            if 0 <= now_ms - self._probed_at_ms < PROBE_INTERVAL_MS or all(
                _never_fits(record, limit) for record in batch.records
            ):
                return True
            self._probed_at_ms = now_ms
            return False
        if now_ms >= self._watch_until_ms or _has_all(state.deduplication, batch):
            return False
        sizes = [Record(record).body_size for record in batch.records]
        count_max, bytes_max = limit
        if count_max is not None:
            count_max -= max(self._sent_count - state.credit, 0)
        if is_full(state, (count_max, bytes_max), self._sent_bytes + min(sizes)) and all(
            needs_room(state, kind, now_ms) for kind in kinds_of(batch)
        ):
            self._watch_until_ms = now_ms + WATCH_MS
            return True
        self._sent_bytes += sum(sizes[max(state.credit - self._sent_count, 0) :])
        self._sent_count += len(sizes)
        return False

    def _is_confirmed(self, batch: PublishBatch) -> bool:
        state = self._log.queue_state(self._uid)
        return (
            state is not None
            and _has_all(self._confirmed, batch)
            and _has_all(state.deduplication, batch)
        )


def _never_fits(record: bytes, limit: LengthLimit) -> bool:
    return limit[1] is not None and Record(record).body_size > limit[1]


def _has_all(table: DeduplicationTable | None, batch: PublishBatch) -> bool:
    if not table or batch.publisher_sequence is None:
        return False
    first, publisher = batch.first_publisher_sequence, batch.publisher_sequence.publisher
    return all(table.has(publisher, first + at) for at in range(len(batch.records)))
