"""Removes messages from a queue on the leader's decision, and requeues returned messages.

A message that expires, overflows, is rejected or reaches its delivery limit is first withdrawn from
delivery. It is then dead-lettered, if the queue has a dead-letter exchange, and finally settled
through the log. If the leader dies in between, the next leader starts again. So a dead letter may
arrive twice, but is never lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from leveret.broker.queues.replicated import machine
from leveret.broker.queues.replicated.ranges import to_ranges
from leveret.broker.queues.seams import read_record
from leveret.storage import DamagedEntry

from .annotations import Annotations
from .burying import Burying
from .limits import Sparing

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from leveret.actors import Ref
    from leveret.broker.queues.dead_letters import Reason
    from leveret.broker.queues.messages import ForLead
    from leveret.broker.queues.replicated.state import QueueState
    from leveret.broker.queues.seams import QueueContext, QueueLog
    from leveret.broker.tracing.archive import Kind
    from leveret.broker.tracing.recorder import Recorder
    from leveret.consensus import Durability

    from .chores import Chores
    from .consumer import Consumer
    from .tracker import MessageTracker


class Settler:
    """The part of a queue's leader that drops, dead-letters and purges messages."""

    def __init__(
        self, messages: MessageTracker, log: QueueLog, context: QueueContext, ref: Ref[ForLead]
    ) -> None:
        self._uid = messages.state.uid
        self._messages = messages
        self._log = log
        self._context = context
        self._sparing = Sparing(self._uid, log)
        self.annotations = Annotations(log, context)
        self.burying = Burying(
            messages.state,
            messages.features,
            queue_log=log,
            context=context,
            ref=ref,
            drop=self.drop,
            annotations=self.annotations,
        )

    def end(self, sequences: Sequence[int], reason: Reason) -> None:
        """Bury messages that are withdrawn, or drop them if the queue does not bury."""
        if not sequences:
            return
        if self._messages.features.dead_letter_exchange is None:
            if self._uid not in self._context.recorder.quiet:
                self.departure(sequences).report("dropped", reason)
            self.drop(sequences)
        else:
            self.burying.bury(sequences, reason)

    def departure(self, sequences: Iterable[int], *, to: int | None = None) -> Departure:
        """Prepare to trace that messages leave this queue, perhaps `to` another one."""
        if to is not None:
            self._context.recorder.follow(self._uid, to)
        return Departure(self._messages.state, self._log, self._context.recorder, sequences)

    def drop(self, sequences: Sequence[int], durability: Durability | None = None) -> None:
        """Remove messages through the log. The default durability is the queue's."""
        command = machine.settle(self._uid, to_ranges(sequences))
        durability = durability or self._messages.features.durability
        self._log.submit(command, self.ends(sequences), durability)

    def ends(self, sequences: Sequence[int]) -> Callable[[object], None]:
        """Note that messages end by the next command; return what to call when it is applied."""
        if self._messages.features.publish_limit is None:
            return lambda _: None
        return self._sparing.ends(sequences)

    def reject(self, consumer: Consumer, sequences: Iterable[int]) -> None:
        """Dead-letter or drop messages that `consumer` holds and has rejected."""
        self.end(self._messages.take_back(consumer, sequences, returns=False), "rejected")

    def reject_ready(self, sequences: Sequence[int]) -> None:
        """Dead-letter or drop ready messages that were rejected under an earlier leader."""
        ready = self._messages.ready_among(list(dict.fromkeys(sequences)))
        self._messages.withdraw(ready)
        self.end(ready, "rejected")

    def returned(self, sequences: Iterable[int]) -> None:
        """Make messages whose return is counted ready again, but for those that had enough."""
        state, limit = self._messages.state, self._messages.features.delivery_limit
        enough: list[int] = []
        back: list[int] = []
        for sequence in sequences:
            if state.lives(sequence):
                had_enough = limit is not None and state.returns.get(sequence, 0) > limit
                (enough if had_enough else back).append(sequence)
        self.end([s for s in enough if self._messages.is_settling(s)], "delivery_limit")
        now_ms = self._log.now_ms()
        waiting = [s for s in back if state.trait("due", s) > now_ms]
        self._messages.delay(waiting)
        self._messages.bring_back(back, delivered=True)

    def spare(self) -> None:
        """Tell all replicas how much of the queue does not count for its limit."""
        state, messages, ending = self._messages.state, self._messages, self._sparing.ending
        kept, kept_bytes = self.burying.kept
        body_bytes = 0
        if messages.features.max_length_bytes is not None:
            body_bytes = messages.other_bytes(without=ending) - kept_bytes
        count = state.live - messages.ready - kept - len(ending)
        self._sparing.tell(state, count, body_bytes)

    def purge(self, chores: Chores, answer: Callable[[int], None]) -> None:
        """Remove the messages that are ready now, and `answer` with their number once stored."""
        counts: list[int] = []

        def end(sequences: Sequence[int]) -> None:
            ready = self._messages.ready_among(sequences)
            if ready:
                self._messages.withdraw(ready)
                counts.append(len(ready))
                self.departure(ready).report("purged")
                self.drop(ready)

        def ended() -> None:
            if counts:  # an empty command is applied after the last part
                self._log.submit(machine.settle(self._uid, ()), lambda _: answer(sum(counts)))
            else:
                answer(0)

        returned, fresh = self._messages.ready_parts()
        chores.do(end, returned)
        chores.do(end, fresh, ended)


class Departure:
    """Messages that are about to leave. They are read now, because the log will forget them."""

    def __init__(
        self, state: QueueState, log: QueueLog, recorder: Recorder, sequences: Iterable[int]
    ) -> None:
        self._uid = state.uid
        self._recorder = recorder
        self._records: dict[int, memoryview] = {}
        for sequence in () if state.uid in recorder.quiet else sequences:
            if recorder.reads_left <= 0:
                break
            location = state.locate(sequence)
            if location is not None:
                try:
                    record = read_record(log, location)
                except DamagedEntry:
                    continue
                if not self._records and not recorder.wants(state.uid, record):
                    break
                self._records[sequence] = record
                # A large message counts as several, because it takes longer to read.
                recorder.read(1 + (location.size >> 14))

    def report(self, kind: Kind, *details: str, without: Collection[int] = ()) -> None:
        """Report that the messages have left, except for some."""
        records = [one for sequence, one in self._records.items() if sequence not in without]
        if records:
            self._recorder.left(self._uid, kind, records, *details)
