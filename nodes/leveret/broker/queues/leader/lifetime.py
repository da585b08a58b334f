"""Deletes a queue that isn't used any more: after its last consumer, or after `x-expires`."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from leveret.broker.queues.features import QueueFeatures
    from leveret.broker.queues.seams import QueueContext, QueueLog

    from .dispatch import Dispatcher

RETRY_MS: Final = 1_000
"""After this time, the leader asks again for the deletion."""
GRACE_MS: Final = 3_000
"""How long a replicated auto-delete queue waits for consumers that a failure has cut off."""


class Lifetime:
    """Part of the queue's lead."""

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
        self.used_ms = log.now_ms()
        """When a client last used the queue."""
        self.grace_ends_ms: int | None = None
        """When the queue is deleted unless it has a consumer."""
        self._is_in_doubt = False

    @contextmanager
    def in_doubt(self) -> Iterator[None]:
        """Delay the auto-deletion within the block: the leader may not know all consumers."""
        self._is_in_doubt = self._log.is_durable
        try:
            yield
        finally:
            self._is_in_doubt = False

    def start_grace(self) -> None:
        """Delete the queue soon, unless it has a consumer by then."""
        self.grace_ends_ms = self._log.now_ms() + GRACE_MS

    def consumer_left(self, was_active: int, then: Callable[[object], None] | None = None) -> None:
        """Delete an auto-delete queue if that was its last consumer; then call `then`."""
        self.used_ms = self._log.now_ms()
        if self.features.auto_delete and was_active and not self._dispatcher.active:
            if not self._is_in_doubt:
                self._context.delete_queue(self._uid, then or _nothing)
                return
            self.start_grace()
        if then is not None:
            then(None)

    def check(self, now_ms: int) -> int | None:
        """Delete the queue if its time has come; return when to check again."""
        if self._dispatcher.active:
            self.grace_ends_ms = None
            return None
        expires_ms = self.features.expires_ms
        ends = self.grace_ends_ms, None if expires_ms is None else self.used_ms + expires_ms
        ends_ms = min((end for end in ends if end is not None), default=None)
        if ends_ms is None or ends_ms > now_ms:
            return ends_ms
        self._context.delete_queue(self._uid, _nothing)
        return now_ms + RETRY_MS


def _nothing(_: object) -> None:
    pass
