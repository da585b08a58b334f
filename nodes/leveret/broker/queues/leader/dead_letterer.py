"""Publishes a queue's dead letters to its dead-letter exchange, then settles them.

A dead letter has to wait if a destination queue is full, or if it is unroutable and the queue uses
the at-least-once strategy. A few waiting ones are retried every second, and each success releases
more. So even a large backlog costs little and blocks nothing.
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
from leveret.broker.publishing.batch import ConnectionMessage
from leveret.broker.queues.dead_letters import DeadLetter, DeadLetterReason
from leveret.broker.queues.features import QueueFeatures
from leveret.broker.queues.interfaces import QueueContext, QueueLog, read_record
from leveret.broker.queues.messages import LeaderEvent, ResumeWork
from leveret.broker.queues.replicated.state import QueueState
from leveret.storage import DamagedEntry

from .annotations import MessageAnnotations

log = logging.getLogger(__name__)

IN_FLIGHT_MAX: Final = 250
"""The maximum number of a queue's dead letters that can be in flight at once.

Without it, a million messages expiring together would fill the memory or stall the node. Each
dead letter takes about 50 µs."""
PACED_BYTES_MIN: Final = 1_024
"""The message size from which dead-lettering is rate-limited, as there may be many headers to
rewrite."""
RETRY_DELAY_MS: Final = 1_000
"""The interval between retries of waiting dead letters."""
RETRY_MESSAGES_MAX: Final = 32
"""The maximum number of dead letters that are republished per retry interval."""
WARNING_INTERVAL_MS: Final = 60_000
"""The minimum time between log warnings about waiting dead letters."""


class DeadLetterer:
    """The part of a queue's leader that publishes and retries dead letters."""

    def __init__(
        self,
        state: QueueState,
        features: QueueFeatures,
        *,
        queue_log: QueueLog,
        context: QueueContext,
        ref: Ref[LeaderEvent],
        drop: Callable[[Sequence[int]], None],
        annotations: MessageAnnotations,
    ) -> None:
        """`ref` is the queue's actor, and `drop` removes messages that can't be dead-lettered."""
        self._state = state
        self._features = features
        self._log = queue_log
        self._context = context
        self._ref = ref
        self._drop_messages = WeakMethod(drop)  # avoid a reference cycle with the leader
        self._annotations = annotations
        self._to_publish: deque[tuple[int, DeadLetterReason]] = deque()
        """The messages that were taken out of delivery and still have to be published as dead
        letters."""
        self.in_flight = 0
        """The number of published dead letters that haven't completed."""
        self._retrying: set[int] = set()
        """The dead letters that are being retried."""
        self._awaiting_retry: deque[tuple[int, DeadLetterReason, int]] = deque()
        """The dead letters that wait for a retry, as (sequence number, reason, body size).

        The size is 0 if the queue doesn't track body sizes."""
        self._awaiting_retry_bytes = 0
        self._stored_in_queues: dict[int, frozenset[str]] = {}
        """For each dead letter that some queues refused, the names of the queues that did store
        it."""
        self.next_retry_ms: int | None = None
        """When `poll` should be called for the next retry, or None if nothing is waiting."""
        self._last_warning_ms: int | None = None
        self._pacer = Pacer()
        self._is_deferred = False
        """Whether the pacer has deferred publishing so that other clients are served."""
        self._is_resumed = False

    @property
    def needs_poll(self) -> bool:
        """Whether `poll` may have work to do."""
        return self._is_resumed or self.next_retry_ms is not None

    @property
    def retained_size(self) -> tuple[int, int]:
        """The count and size of the at-least-once dead letters that wait for a retry.

        They count toward the queue's length limit.
        """
        if not self._features.dead_letters_at_least_once:
            return 0, 0
        return len(self._awaiting_retry), self._awaiting_retry_bytes

    def set_state(self, state: QueueState) -> None:
        """Switch to the queue state that the log has created."""
        self._state = state

    def set_features(self, features: QueueFeatures) -> None:
        """Apply the queue's new features."""
        self._features = features
        self._publish_pending()

    def dead_letter(self, sequences: Iterable[int], reason: DeadLetterReason) -> None:
        """Dead-letter messages that were taken out of delivery, as the in-flight limit allows."""
        self._to_publish.extend((sequence, reason) for sequence in sequences)
        self._publish_pending()

    def on_complete(self, letter: DeadLetter) -> None:
        """Handle a dead letter that was stored or refused, and publish more.

        A dead letter sent by an earlier leader is ignored, because a consumer may hold that message
        by now.
        """
        if letter.owner is not self:
            return
        self.in_flight -= 1
        sequence = letter.sequence
        assert sequence is not None, "a dead letter has a sequence number"
        was_tried = sequence in self._retrying
        self._retrying.discard(sequence)
        if letter.is_refused:
            if letter.stored_in_queues:
                self._stored_in_queues[sequence] = letter.stored_in_queues
            self._schedule_retry(sequence, letter.reason)
        elif was_tried:
            self._retry_oldest(2)
        self._publish_pending()

    def poll(self, now_ms: int) -> int | None:
        """Retry some waiting dead letters if it is time. Return when to poll next."""
        if self._is_resumed:
            self._is_deferred = self._is_resumed = False
            self._publish_pending()
        if self.next_retry_ms is not None and self.next_retry_ms <= now_ms:
            self.next_retry_ms = now_ms + RETRY_DELAY_MS
            self._retry_oldest(RETRY_MESSAGES_MAX)
            self._publish_pending()
        if not self._awaiting_retry and not self._retrying:
            self.next_retry_ms = None
        return self.next_retry_ms

    def _retry_oldest(self, count: int) -> None:
        for _ in range(min(count, len(self._awaiting_retry))):
            sequence, reason, body_bytes = self._awaiting_retry.popleft()
            self._awaiting_retry_bytes -= body_bytes
            self._retrying.add(sequence)
            self._to_publish.append((sequence, reason))

    def _schedule_retry(
        self, sequence: int, reason: DeadLetterReason, *, is_refused: bool = True
    ) -> None:
        body_bytes = self._state.attribute("body", sequence)
        self._awaiting_retry.append((sequence, reason, body_bytes))
        self._awaiting_retry_bytes += body_bytes
        now_ms = self._log.now_ms()
        if self.next_retry_ms is None:
            self.next_retry_ms = now_ms + RETRY_DELAY_MS
        if is_refused and (
            self._last_warning_ms is None or now_ms - self._last_warning_ms >= WARNING_INTERVAL_MS
        ):
            self._last_warning_ms = now_ms
            log.warning(
                "this queue cannot send its dead letters, so it keeps them for now. Check that "
                "the dead-letter exchange routes them to a queue that is not full",
                extra={
                    "queue": self._features.name,
                    "vhost": self._features.vhost,
                    "exchange": self._features.dead_letter_exchange,
                    "waiting": len(self._awaiting_retry),
                },
            )

    def _resume(self) -> None:
        self._is_resumed = True
        tell(self._ref, ResumeWork())

    def _publish_pending(self) -> None:
        """Publish pending dead letters, up to the in-flight limit.

        If the exchange doesn't exist, keep them for a retry, store them in the parking queue, or
        drop them.
        """
        if not self._to_publish or self._is_deferred:
            return
        features, context = self._features, self._context
        name = features.dead_letter_exchange
        exchange = None if name is None else context.exchange(features.vhost, name)
        lost = []
        while self._to_publish and self.in_flight < IN_FLIGHT_MAX:
            sequence, reason = self._to_publish.popleft()
            location = self._state.locate(sequence)
            if location is None:
                self._retrying.discard(sequence)
                self._stored_in_queues.pop(sequence, None)
                continue
            if exchange is None and features.dead_letters_at_least_once:
                self._retrying.discard(sequence)
                self._schedule_retry(sequence, reason)
                continue
            if name is not None:
                size_bytes = min(location.size, HEADER_BYTES_MAX)
                is_paced = size_bytes >= PACED_BYTES_MIN
                if is_paced and self._pacer.must_wait(size_bytes):
                    self._to_publish.appendleft((sequence, reason))
                    self._is_deferred = True
                    self._pacer.defer(size_bytes, self._resume)
                    break
                try:
                    stored = read_record(self._log, location)
                except DamagedEntry:  # retry after the repair
                    self._schedule_retry(sequence, reason, is_refused=False)
                    continue
                with self._pacer.time_slice(size_bytes) if is_paced else nullcontext():
                    letter = DeadLetter(
                        self._state.uid,
                        sequence,
                        bytes(
                            self._annotations.merge_into(
                                self._state, sequence, stored, is_dead_letter=True
                            )
                        ),
                        ref=cast("Ref[ConnectionMessage]", self._ref),
                        features=features,
                        reason=reason,
                        now_s=self._log.now_ms() // 1000,
                        owner=self,
                        stored_in=self._stored_in_queues.pop(sequence, frozenset()),
                    )
                if sequence not in self._retrying:
                    context.recorder.on_removed(
                        letter.source, "dead_lettered", letter.records, reason, name
                    )
                if (exchange is not None and tell(exchange, letter)) or (
                    exchange is None and context.park_dead_letter(features.vhost, letter)
                ):
                    self.in_flight += 1
                    continue
                context.recorder.on_unroutable(features.vhost, letter)
            self._retrying.discard(sequence)
            lost.append(sequence)
        if lost:
            drop = self._drop_messages()
            assert drop is not None, "only the queue's leader calls this"
            drop(lost)


def dead_letter_refused_publishes(
    uid: int,
    records: Iterable[bytes],
    features: QueueFeatures,
    context: QueueContext,
    ref: Ref[LeaderEvent],
) -> None:
    """Dead-letter the messages that a full queue refused (reject-publish-dlx)."""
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
            context.park_dead_letter(features.vhost, letter)
        else:
            tell(exchange, letter)
