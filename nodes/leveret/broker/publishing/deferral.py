"""Lets a channel's unconfirmed publishes wait for a shared log entry, until it needs them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from leveret.actors import current_turn
from leveret.actors.timers import SLOT_S, Receiver


class Deferral:
    """A channel's permission to defer its publishes. All batches until its end refer to it."""

    __slots__ = ("is_ended", "on_end")

    def __init__(self, *, is_ended: bool = False) -> None:
        self.is_ended = is_ended
        self.on_end: dict[Callable[[], None], None] = {}
        """A callback for each log that has deferred one of the batches."""

    def end(self) -> None:
        """Write the deferred batches now, and defer none of those that are still on their way."""
        self.is_ended = True
        for callback in self.on_end:
            callback()


NO_DEFERRAL: Final = Deferral(is_ended=True)


class PublishDeferrer:
    """Bounds how long one log defers publishes: until the timer wheel's next slot, within 10 ms.

    All logs of a node use the same slots, so they also share a sync.
    """

    def __init__(self, send_deferred: Callable[[], None]) -> None:
        self._send_deferred = send_deferred
        self._last_busy_s = float("-inf")
        self._is_timer_set = self._has_deferred = False

    def try_defer(self, after: Callable[[float, Receiver[None], None], object]) -> bool:
        """Return whether to defer a publish. After a pause, no other is likely to join it."""
        if not self._is_timer_set:
            previous_s, self._last_busy_s = self._last_busy_s, current_turn().now_s()
            if self._last_busy_s - previous_s > SLOT_S:
                return False
            self._is_timer_set = True
            after(0, self, None)
        self._has_deferred = True
        return True

    def tell(self, _: None, /) -> None:
        """Handle the timer."""
        self._is_timer_set, self._last_busy_s = False, current_turn().now_s()
        self.flush()

    def flush(self) -> None:
        """Write the deferred publishes now."""
        if self._has_deferred:
            self._has_deferred = False
            self._send_deferred()
