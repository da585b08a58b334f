"""Notices consumers that come back together after their sessions have ended.

That happens when their load balancer was down, or an operator has closed all connections. Their
messages are ready by then, so the first one back would get those that the others still work on.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from leveret.extensions.resumption import NOTICE_S

SAME_FAULT_MS: Final = round(1000 * NOTICE_S)
REMEMBERED_MAX: Final = 1_000


class LateSessions:
    """Remembers when a queue's latest sessions ended."""

    def __init__(self) -> None:
        self._ended: OrderedDict[bytes, tuple[int, bool]] = OrderedDict()
        self.expected: set[bytes] = set()
        """The sessions that had messages, and ended together with one that is back."""

    def on_ended(self, key: bytes, now_ms: int, *, had_messages: bool) -> None:
        """Record the end of a session whose client may be alive."""
        self._ended[key] = now_ms, had_messages
        if len(self._ended) > REMEMBERED_MAX:
            self._ended.popitem(last=False)

    def on_reported(self, key: bytes) -> None:
        """Record that a session has named its messages."""
        self.expected.discard(key)
        if key not in self._ended:
            return
        own_end_ms, _ = self._ended.pop(key)
        for other, (end_ms, had_messages) in list(self._ended.items()):
            if abs(end_ms - own_end_ms) <= SAME_FAULT_MS:
                del self._ended[other]
                if had_messages:
                    self.expected.add(other)
