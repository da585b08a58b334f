"""How many clients may be connected to a node, whatever port they come to.

Whoever has logged in keeps its place. Strangers share what is left, up to a limit, and the oldest
has to leave when another one comes: so those who stay silent keep nobody out.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

log = logging.getLogger(__name__)

STRANGERS_MIN: Final = 10
"""Places for strangers that users cannot take: operators must reach the management to help."""
TELL_EVERY_S: Final = 10.0
"""How often the log says that strangers have to leave."""


class Places:
    """Those of one node."""

    def __init__(self, connections_max: int, unauthenticated_max: int) -> None:
        self._connections_max = connections_max
        self._unauthenticated_max = unauthenticated_max
        self._strangers: dict[trio.CancelScope, None] = {}
        self._known = 0
        self._told_s = -TELL_EVERY_S

    @property
    def is_full(self) -> bool:
        """Whether users have taken all places."""
        return self._known >= self._connections_max

    @contextmanager
    def stranger(self) -> Iterator[trio.CancelScope]:
        """Give a place to a connection that has not logged in; cancelled when it has to leave."""
        left = max(self._connections_max - self._known, STRANGERS_MIN)
        places = min(self._unauthenticated_max, left)
        while len(self._strangers) >= places:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.cancel()
            self._tell(places)
        with trio.CancelScope() as scope:
            self._strangers[scope] = None
            try:
                yield scope
            finally:
                self._strangers.pop(scope, None)

    @contextmanager
    def known(self) -> Iterator[None]:
        """Give a place to a connection that has logged in."""
        self._known += 1
        try:
            yield
        finally:
            self._known -= 1

    def keep(self, stranger: trio.CancelScope) -> None:
        """Let a stranger stay whoever comes: it has logged in."""
        self._strangers.pop(stranger, None)

    def _tell(self, places: int) -> None:
        now_s = trio.current_time()
        if now_s >= self._told_s + TELL_EVERY_S:
            self._told_s = now_s
            log.warning(
                "too many clients are still logging in, so the node disconnects the oldest ones",
                extra={"limit": places, "setting": "limits.unauthenticated"},
            )
