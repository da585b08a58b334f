"""Where news waits that must not leave the node before the disk has what it rests on.

While a node has no links, its groups go on with an entry as soon as that is written: they apply it
while the disk still syncs it (see `journal`). So the answers and deliveries are ready when the
sync ends, and whoever writes to somebody outside holds them back until then. A crash before that
leaves nobody with news of what is lost.

What is written during a sync needs the next one. So each waits for the last record that was written
when he came, by its running number.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio


class Gate:
    """See the module.

    runs_ahead: groups may be ahead of the disk; only before the first link to another node.
    is_closed: something was applied that is not durable yet.
    written: the last record that was applied ahead of the disk.
    durable: the last one that the disk has.
    """

    __slots__ = ("_at_end", "_waiting", "durable", "is_closed", "look", "runs_ahead", "written")

    def __init__(
        self,
        look: Callable[[], None] = lambda: None,
        at_end: Callable[[Callable[[], None]], object] = lambda _: None,
    ) -> None:
        """look: opens the gate if the disk is done. at_end: has something done after this turn."""
        self.runs_ahead = self.is_closed = False
        self.written = self.durable = 0
        self.look = look
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()
        self._at_end = at_end

    def then(self, leave: Callable[[], None], *, is_first: bool = False) -> None:
        """Call `leave` when the disk has what was applied so far; the gate is closed now.

        is_first: before what waits already.
        """
        if not self._waiting:
            self._at_end(self.look)
        if is_first:
            self._waiting.appendleft((self.written, leave))
        else:
            self._waiting.append((self.written, leave))

    def between(self, enter: Callable[[], None]) -> None:
        """Call `enter` when the sync under way has ended, before the next one begins."""
        if not self._waiting:
            self._at_end(self.look)
        self._waiting.append((0, enter))

    async def opened(self) -> None:
        """Wait until the disk has what was applied so far; a checkpoint only if it has not."""
        if self.is_closed:
            event = trio.Event()
            self.then(event.set)
            await event.wait()

    # For the journal.

    def close(self, written: int) -> None:
        """Note that records up to `written` are applied ahead of the disk."""
        self.is_closed, self.written = True, written

    def open(self, durable: int) -> None:
        """Let out, in order, all that waits for records up to `durable`."""
        self.durable = durable
        self.is_closed = durable < self.written
        waiting, self._waiting = self._waiting, deque()
        for written, leave in waiting:
            if written <= durable:
                leave()
            else:
                self._waiting.append((written, leave))
