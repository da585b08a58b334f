"""Bounds the memory that deliveries take while their client doesn't read them.

Each consumer has a window, but a connection may have thousands of consumers, and a compressed batch
may unpack to a message that is far larger than a window.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from leveret.broker.publishing.budget import BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.broker.clients.flow import Flow
    from leveret.broker.clients.session import Session

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.25
POLL_INTERVAL_MAX_S: Final = 2.0


class UnsentWatch:
    """Closes a connection that has stopped reading while too much is waiting for it."""

    def __init__(
        self, session: Session, flow: Flow, measure: Callable[[], int], close: Callable[[], None]
    ) -> None:
        """measure: returns the bytes that wait for the client."""
        self._session = session
        self._flow = flow
        self._measure = measure
        self._close = close
        self.is_running = False

    async def run(self) -> None:
        """Watch until nothing waits any more."""
        flow, session = self._flow, self._session
        interval_s, sent_bytes, before = POLL_INTERVAL_S, session.sent_bytes, 0
        while True:
            await trio.sleep(interval_s)
            unsent_bytes = self._measure()
            if not unsent_bytes:
                break
            is_reading = session.sent_bytes - sent_bytes >= flow.in_flight_bytes_max // 8
            is_stuck = unsent_bytes == before and interval_s == POLL_INTERVAL_MAX_S
            is_short = flow.budget.is_memory_low and is_stuck
            limit_bytes = (
                flow.in_flight_bytes_max if is_short else max(flow.budget.bytes_max, BYTES_MAX)
            )
            if unsent_bytes > limit_bytes and not is_reading:
                setting = "limits.in_flight_bytes" if is_short else "limits.in_flight_bytes_total"
                log.warning(
                    "closed a client's connection, because the client does not read its messages "
                    "and they take too much memory",
                    extra={"connection": session.name, "bytes": unsent_bytes, "setting": setting},
                )
                self._close()
                return
            is_same = unsent_bytes == before
            interval_s = min(2 * interval_s, POLL_INTERVAL_MAX_S) if is_same else POLL_INTERVAL_S
            sent_bytes, before = session.sent_bytes, unsent_bytes
        self.is_running = False
