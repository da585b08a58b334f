"""How a queue's dead leave it: published to the dead-letter exchange, then settled.

Some cannot go now: a queue that they go to is full, or, where the queue keeps its dead
(`QueueFeatures.keeps_dead`), nothing is there to take them.  They wait, and a few of them are
tried again each second; with each one that gets through, others follow.  So what cannot go costs
little, however much that is, and stands in nobody's way.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import Final, cast
from weakref import WeakMethod

from leveret.actors import Pacer, Ref, tell
from leveret.amqp.editing import HEADER_BYTES_MAX
from leveret.broker.publishing.run import ConnectionMessage
from leveret.broker.queues.dead_letters import DeadLetter, Reason
from leveret.broker.queues.features import QueueFeatures
from leveret.broker.queues.messages import ForLead, GoOn
from leveret.broker.queues.replicated.state import QueueState
from leveret.broker.queues.seams import QueueContext, QueueLog, read_record
from leveret.storage import DamagedEntry

from .annotations import Annotations

log = logging.getLogger(__name__)

UNDER_WAY_MAX: Final = 250
"""Dead letters that are under way at a time: a million that expire together must not all be in
memory, nor hold others up. Each takes some 50 µs."""
PACED_BYTES_MIN: Final = 1_024
"""A message of this size may have so many headers that it takes much longer."""
AGAIN_MS: Final = 1_000
"""After this some of those that wait are published again."""
AGAIN_MAX: Final = 32
"""So many."""
TELL_EVERY_MS: Final = 60_000
"""The log has a line about those that wait at most so often."""


class Burying:
    """See the module; it is a part of the queue's lead."""

    def __init__(
        self,
        state: QueueState,
        features: QueueFeatures,
        *,
        queue_log: QueueLog,
        context: QueueContext,
        ref: Ref[ForLead],
        drop: Callable[[Sequence[int]], None],
        annotations: Annotations,
    ) -> None:
        """Bury what dies in a queue, whose actor is `ref`; `drop` ends what is lost."""
        self._state = state
        self._features = features
        self._log = queue_log
        self._context = context
        self._ref = ref
        self._drop = WeakMethod(drop)  # the lead must not be part of a cycle
        self._annotations = annotations
        self._dead: deque[tuple[int, Reason]] = deque()
        """What is withdrawn, and is to be published."""
        self.under_way = 0
        """Dead letters that have not come home."""
        self._tried: set[int] = set()
        """Those among them that had to wait before."""
        self._waiting: deque[tuple[int, Reason, int]] = deque()
        """What could not go, with the bytes of its body as far as they are counted."""
        self._waiting_bytes = 0
        self._stored_in: dict[int, frozenset[str]] = {}
        """Queues that took a letter which another one refused."""
        self.again_ms: int | None = None
        """When some of that is tried again: `look` is to be called then. None: there is none."""
        self._told_ms: int | None = None
        self._pacer = Pacer()
        self._is_deferred = False
        """It waits while other clients are served."""
        self._is_resumed = False

    @property
    def wants_look(self) -> bool:
        """Whether `look` may have something to do."""
        return self._is_resumed or self.again_ms is not None

    @property
    def kept(self) -> tuple[int, int]:
        """Messages, and bytes, that wait and count for the limit of a queue that keeps its dead."""
        if not self._features.keeps_dead:
            return 0, 0
        return len(self._waiting), self._waiting_bytes

    def adopt(self, state: QueueState) -> None:
        """Go by the state that the log has by now."""
        self._state = state

    def change(self, features: QueueFeatures) -> None:
        """Go by other features from now on."""
        self._features = features
        self._go_on()

    def bury(self, sequences: Iterable[int], reason: Reason) -> None:
        """Publish dead letters of messages that are withdrawn, as soon as there is room."""
        self._dead.extend((sequence, reason) for sequence in sequences)
        self._go_on()

    def came_home(self, letter: DeadLetter) -> None:
        """Note that a dead letter came home, stored or refused, and let others go.

        Of one that an earlier lead sent, this one knows nothing: a consumer may hold the message.
        """
        if letter.buried_by is not self:
            return
        self.under_way -= 1
        sequence = letter.sequence
        assert sequence is not None, "the lead buries what was in the queue"
        was_tried = sequence in self._tried
        self._tried.discard(sequence)
        if letter.refused:
            if letter.stored_in:
                self._stored_in[sequence] = letter.stored_in
            self._wait(sequence, letter.reason)
        elif was_tried:
            self._try_again(2)
        self._go_on()

    def look(self, now_ms: int) -> int | None:
        """Try some of those that wait, if it is time; return when to look again."""
        if self._is_resumed:
            self._is_deferred = self._is_resumed = False
            self._go_on()
        if self.again_ms is not None and self.again_ms <= now_ms:
            self.again_ms = now_ms + AGAIN_MS
            self._try_again(AGAIN_MAX)
            self._go_on()
        if not self._waiting and not self._tried:
            self.again_ms = None
        return self.again_ms

    def _try_again(self, count: int) -> None:
        for _ in range(min(count, len(self._waiting))):
            sequence, reason, body_bytes = self._waiting.popleft()
            self._waiting_bytes -= body_bytes
            self._tried.add(sequence)
            self._dead.append((sequence, reason))

    def _wait(self, sequence: int, reason: Reason, *, is_refused: bool = True) -> None:
        body_bytes = self._state.trait("body", sequence)
        self._waiting.append((sequence, reason, body_bytes))
        self._waiting_bytes += body_bytes
        now_ms = self._log.now_ms()
        if self.again_ms is None:
            self.again_ms = now_ms + AGAIN_MS
        if is_refused and (self._told_ms is None or now_ms - self._told_ms >= TELL_EVERY_MS):
            self._told_ms = now_ms
            log.warning(
                "this queue cannot send its dead letters, so it keeps them for now. Check that "
                "the dead-letter exchange routes them to a queue that is not full",
                extra={
                    "queue": self._features.name,
                    "vhost": self._features.vhost,
                    "exchange": self._features.dead_letter_exchange,
                    "waiting": len(self._waiting),
                },
            )

    def _resume(self) -> None:
        self._is_resumed = True
        tell(self._ref, GoOn())

    def _go_on(self) -> None:
        """Publish as many as may be under way; without an exchange they are lost, or wait."""
        if not self._dead or self._is_deferred:
            return
        features, context = self._features, self._context
        name = features.dead_letter_exchange
        exchange = None if name is None else context.exchange(features.vhost, name)
        lost = []
        while self._dead and self.under_way < UNDER_WAY_MAX:
            sequence, reason = self._dead.popleft()
            location = self._state.locate(sequence)
            if location is None:
                self._tried.discard(sequence)
                self._stored_in.pop(sequence, None)
                continue
            if exchange is None and features.keeps_dead:
                self._tried.discard(sequence)
                self._wait(sequence, reason)
                continue
            if name is not None:
                size_bytes = min(location.size, HEADER_BYTES_MAX)
                is_paced = size_bytes >= PACED_BYTES_MIN
                if is_paced and self._pacer.must_wait(size_bytes):
                    self._dead.appendleft((sequence, reason))
                    self._is_deferred = True
                    self._pacer.defer(size_bytes, self._resume)
                    break
                try:
                    stored = read_record(self._log, location)
                except DamagedEntry:  # until it is repaired
                    self._wait(sequence, reason, is_refused=False)
                    continue
                with self._pacer.timing(size_bytes) if is_paced else nullcontext():
                    letter = DeadLetter(
                        self._state.uid,
                        sequence,
                        bytes(
                            self._annotations.merged(self._state, sequence, stored, is_dead=True)
                        ),
                        ref=cast("Ref[ConnectionMessage]", self._ref),
                        features=features,
                        reason=reason,
                        now_s=self._log.now_ms() // 1000,
                        buried_by=self,
                        stored_in=self._stored_in.pop(sequence, frozenset()),
                    )
                if sequence not in self._tried:
                    context.recorder.left(
                        letter.source, "dead_lettered", letter.records, reason, name
                    )
                if (exchange is not None and tell(exchange, letter)) or (
                    exchange is None and context.park(features.vhost, letter)
                ):
                    self.under_way += 1
                    continue
                context.recorder.unroutable(features.vhost, letter)
            self._tried.discard(sequence)
            lost.append(sequence)
        if lost:
            drop = self._drop()
            assert drop is not None, "only the lead calls this"
            drop(lost)


def bury_refused(
    uid: int,
    records: Iterable[bytes],
    features: QueueFeatures,
    context: QueueContext,
    ref: Ref[ForLead],
) -> None:
    """Publish what a full queue did not take to its dead-letter exchange."""
    name = features.dead_letter_exchange
    exchange = None if name is None else context.exchange(features.vhost, name)
    if name is None:
        return
    for record in records:
        letter = DeadLetter(
            uid,
            None,
            record,
            ref=cast("Ref[ConnectionMessage]", ref),
            features=features,
            reason="maxlen",
            now_s=context.now_ms() // 1000,
        )
        if exchange is None:
            context.park(features.vhost, letter)
        else:
            tell(exchange, letter)
