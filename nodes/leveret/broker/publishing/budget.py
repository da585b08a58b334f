"""The bytes that all clients of a node together may have under way.

Each connection has a limit of its own, which ten thousand connections would multiply.  Counted
here is what was read of publishers and is not with the queues yet: messages behind an operation,
and messages on their way to a disk.

Input that waits for its own connection counts apart. A client that doesn't read can leave it there
forever, so it holds up only the clients that have such input.

Messages that are not whole yet count apart, by what has arrived of them: else a few clients that
do not finish theirs would hold up all others.  Where these have too much, one of them at a time is
read on, until it is done.
"""

from __future__ import annotations

from typing import Final

import trio

BYTES_MAX: Final = 256 << 20
"""The default of `limits.in_flight_bytes_total`."""


class Budget:
    """See the module; publishers wait from the limit on until a quarter is free again."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self.held_bytes = 0
        """In transactions, besides: whoever waits for a commit must be read on."""
        self.queued_bytes = 0
        """Of input that waits for its own connection, besides."""
        self.unfinished_bytes = 0
        """In messages that are not whole yet, besides, too."""
        self.is_spent = False
        """Publishers wait."""
        self.is_memory_low = False
        """A memory alarm is on."""
        self._room = trio.Event()
        self._room.set()
        self._turn: object | None = None
        """Who is read on though unfinished messages have too much."""
        self._waiting: dict[object, trio.Event] = {}
        """The others, in their order."""

    def take(self, size_bytes: int) -> None:
        """Count bytes that are here; always possible, for they are."""
        self.used_bytes += size_bytes
        if self.used_bytes >= self.bytes_max and not self.is_spent:
            self.is_spent = True
            self._room = trio.Event()

    def give(self, size_bytes: int) -> None:
        """Count bytes that are gone."""
        self.used_bytes -= size_bytes
        if self.is_spent and self.used_bytes <= self.bytes_max - self.bytes_max // 4:
            self.is_spent = False
            self._room.set()

    async def room(self) -> None:
        """Wait until it is not spent, or was not for a moment: others may be quicker."""
        await self._room.wait()

    # Unfinished messages

    def assembles(self, who: object, size_bytes: int) -> None:
        """Count so much more, or less, of the unfinished messages of `who`."""
        self.unfinished_bytes += size_bytes
        if size_bytes < 0 and (self._turn is who or self._waiting):
            self.end_turn(who)

    def may_assemble(self, who: object) -> bool:
        """Say whether `who` may go on with an unfinished message."""
        if self.unfinished_bytes < self.bytes_max:
            return True
        if self._turn is None and not self._waiting:
            self._turn = who
        return self._turn is who

    def is_turn_of(self, who: object) -> bool:
        """Say whether `who` alone is read on; others may wait for that."""
        return self._turn is who

    def end_turn(self, who: object) -> None:
        """Let others go on: all if there is room, else the next one."""
        if self._turn is who:
            self._turn = None
        if self.unfinished_bytes < self.bytes_max:
            for waiting in self._waiting.values():
                waiting.set()
        elif self._turn is None and self._waiting:
            self._turn, waiting = next(iter(self._waiting.items()))
            waiting.set()

    async def turn(self, who: object) -> None:
        """Wait until it may have become the turn of `who`."""
        waiting = self._waiting[who] = trio.Event()
        try:
            await waiting.wait()
        finally:
            del self._waiting[who]
