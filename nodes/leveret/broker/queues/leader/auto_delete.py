"""Deletes a queue that isn't used any more: after its last consumer, or after `x-expires`."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.broker.queues.features import QueueFeatures
    from leveret.broker.queues.interfaces import QueueContext, QueueLog

    from .dispatch import Dispatcher

DELETE_RETRY_DELAY_MS: Final = 1_000
"""The delay before the leader retries a deletion."""
GRACE_PERIOD_MS: Final = 3_000
"""How long a replicated auto-delete queue waits for its consumers to return after a failure."""


class AutoDeleter:
    """The part of a queue's leader that implements auto-delete and `x-expires`."""

    def __init__(
        self,
        uid: int,
        features: QueueFeatures,
        dispatcher: Dispatcher,
        *,
        log: QueueLog,
        context: QueueContext,
    ) -> None:
        self._uid = uid
        self.features = features
        self._dispatcher = dispatcher
        self._log = log
        self._context = context
        self.last_used_ms = log.now_ms()
        """When a client last used the queue."""
        self.grace_ends_ms: int | None = None
        """The time at which the queue is deleted if it still has no consumer."""
        self._is_auto_delete_deferred = False

    @contextmanager
    def defer_auto_delete(self) -> Iterator[None]:
        """Within the block, auto-delete a replicated queue only after a grace period.

        This is for times when the leader may not know all of the queue's consumers.
        """
        self._is_auto_delete_deferred = self._log.is_durable
        try:
            yield
        finally:
            self._is_auto_delete_deferred = False

    def start_grace_period(self) -> None:
        """Delete the queue soon, unless it has a consumer by then."""
        self.grace_ends_ms = self._log.now_ms() + GRACE_PERIOD_MS

    def on_consumer_left(
        self, subscribed_before: int, on_done: Callable[[object], None] | None = None
    ) -> None:
        """Delete an auto-delete queue if its last consumer has just left, then call `on_done`."""
        self.last_used_ms = self._log.now_ms()
        if (
            self.features.auto_delete
            and subscribed_before
            and not self._dispatcher.subscribed_count
        ):
            if not self._is_auto_delete_deferred:
                self._context.delete_queue(self._uid, on_done or _ignore)
                return
            self.start_grace_period()
        if on_done is not None:
            on_done(None)

    def delete_if_expired(self, now_ms: int) -> int | None:
        """Delete the queue if it has expired. Return when to check again."""
        if self._dispatcher.subscribed_count:
            self.grace_ends_ms = None
            return None
        expires_ms = self.features.expires_ms
        ends = self.grace_ends_ms, None if expires_ms is None else self.last_used_ms + expires_ms
        ends_ms = min((end for end in ends if end is not None), default=None)
        if ends_ms is None or ends_ms > now_ms:
            return ends_ms
        self._context.delete_queue(self._uid, _ignore)
        return now_ms + DELETE_RETRY_DELAY_MS


def _ignore(_: object) -> None:
    pass
