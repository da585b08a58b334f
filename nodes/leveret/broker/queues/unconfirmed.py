"""This node's publishes without confirms, from their submission until the log applies them.

Their publisher waits for nothing, so they may be deferred, and its next declaration counts them
instead of waiting for the disk. The leader's side is `leader/submitted.py`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from .interfaces import UnconfirmedCounts
from .logs.shard import Shard
from .replicated.message_attributes import read_attributes

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.publishing.batch import PublishBatch
    from leveret.consensus import Command, Durability

    from .features import QueueFeatures
    from .interfaces import QueueActorState, QueueContext, QueueLog

COUNTED_TTL_MIN_MS: Final = 1_000
"""A message with a shorter time to live isn't counted in advance, since it may never be ready."""


class UnconfirmedPublishes:
    """Submits one queue's commands that contain unconfirmed publishes, and keeps track of them."""

    def __init__(
        self, uid: int, log: QueueLog, context: QueueContext, actor_state: QueueActorState
    ) -> None:
        self._uid = uid
        self._log = log
        self._context = context
        self._actor_state = actor_state
        self._pending = actor_state.unconfirmed = actor_state.unconfirmed or UnconfirmedCounts()

    def submit(
        self,
        command: Command,
        on_done: Callable[[object], None],
        durability: Durability,
        batches: list[PublishBatch],
    ) -> None:
        """Submit the command that enqueues `batches`."""
        log, leader = self._log, self._actor_state.leader
        if not (
            isinstance(log, Shard)
            and (count := self._count(batches, self._actor_state.features))
            and (position := log.next_batch(len(command)))
        ):
            log.submit(command, self.track_uncounted(on_done), durability)
            return
        self._pending.boot, number = position
        self._pending.counts[number] = self._pending.counts.get(number, 0) + count
        deferrals = [
            one.deferral
            for one in batches
            if one.deferral and not (one.deferral.is_ended or one.needs_response)
        ]
        if (
            len(deferrals) == len(batches)
            and leader is not None
            and leader.can_defer_publishes
            and log.deferrer.try_defer(self._context.after)
        ):
            durability = durability.deferred
            leader.on_submitted(
                self._context.node, self._pending.boot, list(self._pending.counts.items())
            )
            for deferral in deferrals:
                deferral.on_end[log.deferrer.flush] = None
        log.submit(command, partial(self._on_applied, number, on_done), durability)

    def track_uncounted(self, on_done: Callable[[object], None]) -> Callable[[object], None]:
        """Note a command that requests must wait for. Return the callback for its reply."""
        self._pending.uncounted_commands += 1
        return partial(self._on_applied, None, on_done)

    def _on_applied(
        self, number: int | None, on_done: Callable[[object], None], reply: object
    ) -> None:
        if number is None:
            self._pending.uncounted_commands -= 1
        else:
            self._pending.counts.pop(number, None)
        on_done(reply)

    def _count(self, batches: list[PublishBatch], features: QueueFeatures) -> int:
        """Return the number of unconfirmed messages, or 0 if they can't be counted in advance."""
        count = 0
        for batch in batches:
            if not batch.needs_response:
                if batch.deferral is None or batch.has_attributes:
                    return 0
                # Such a message may overtake the ready ones, so every get would wait for it.
                if features.max_priority and any(
                    read_attributes(batch.records, features).priorities
                ):
                    return 0
                count += len(batch.records)
        ttl_ms = features.message_ttl_ms
        if (
            features.stream
            or features.groups
            or features.bound
            or features.max_length_bytes is not None
            or (ttl_ms is not None and ttl_ms < COUNTED_TTL_MIN_MS)
            or not self._context.format.can_count_submitted
        ):
            return 0
        if features.max_length is not None:
            state, room = self._log.queue_state(self._uid), features.max_length - count
            if state is None or state.live_count + sum(self._pending.counts.values()) > room:
                return 0
        return count
