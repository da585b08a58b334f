"""Whether a queue's publishers should wait a little for its consumers.

A busy loop reads a chunk of a publisher for each batch of acknowledgements, and these make room for
no more than a prefetch. So consumers that could keep up fall behind, and every message waits for
all before it. Its publishers are read less often then (see `connections.flow`), but only for
consumers that take at least half of what comes: who is slower, stuck or not there holds up nobody.
"""

from __future__ import annotations

from typing import Final

import trio

BACKLOG: Final = 100
"""Messages that may wait for consumers before publishers do: some 5 ms of busy ones."""

JUDGED: Final = 1_000
"""After so many messages it is judged again whether the consumers take half of them."""


class Lag:
    """Of one queue, as its leader sees it."""

    __slots__ = ("_caught_up", "_cursor", "_next", "_works", "is_behind")

    def __init__(self) -> None:
        self.is_behind = False
        """There is a backlog, and consumers that work at it."""
        self._works = False
        self._next = self._cursor = 1
        """Of the last judgement."""
        self._caught_up = trio.Event()

    def look(self, next_number: int, cursor: int) -> None:
        """Note a backlog: all from number `cursor` on, up to `next_number`, waits for consumers."""
        came = next_number - self._next
        if came >= JUDGED:
            self._works = 2 * (cursor - self._cursor) >= came
            self._next, self._cursor = next_number, cursor
        if not self._works:
            self.end()
        elif not self.is_behind:
            self.is_behind = True
            self._caught_up = trio.Event()

    def end(self) -> None:
        """Note that no publisher has to wait any more."""
        self.is_behind = False
        self._caught_up.set()

    async def caught_up(self) -> None:
        """Wait until no publisher has to wait."""
        await self._caught_up.wait()
