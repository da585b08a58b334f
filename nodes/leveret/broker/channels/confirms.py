"""Publisher confirms of one channel: in the order of its messages, in few frames. Pure.

A message that takes very long must not hold up the others forever: its queue may have no leader.
Then `go_ahead` has the later ones confirmed out of their turn, until that message is done.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import NamedTuple


class Confirm(NamedTuple):
    """The outcome of the message `tag`, or of all messages up to it if `multiple` is set."""

    tag: int
    multiple: bool
    refused: bool
    returned: bytes | None = None
    """The message, if it was mandatory and no queue took it."""


class Done(NamedTuple):
    """The outcome of the messages `first` to `last`."""

    first: int
    last: int
    refused: bool
    returned: tuple[bytes, ...]

    def frames(self) -> list[Confirm]:
        """Return a frame for each message."""
        messages = self.returned or (None,) * (self.last - self.first + 1)
        return [
            Confirm(tag, multiple=False, refused=self.refused, returned=message)
            for tag, message in enumerate(messages, self.first)
        ]


class Confirms:
    """Collects the outcomes of numbered messages; `take` gives the frames to send.

    Acknowledged messages in a row become one frame with `multiple`. What is refused or returned,
    and what is confirmed out of its turn, gets a frame a message.
    """

    __slots__ = ("_early", "_late", "issued", "next", "waiting")

    def __init__(self) -> None:
        self.issued = 0
        """The number of the last message that came in."""
        self.next = 1
        """The lowest number without an outcome."""
        self.waiting: list[Done] = []
        """A heap of outcomes that are to be told; after `take`, those that miss an earlier one."""
        self._early: list[tuple[int, int]] = []
        """A heap of ranges above `next` that were told already."""
        self._late = 0
        """The message for which the others do not wait."""

    def done(
        self, first: int, count: int, *, refused: bool, returned: tuple[bytes, ...] = ()
    ) -> None:
        """Note the outcome of `count` messages from number `first`.

        returned: the messages, if no queue was there for them and their publisher wants them back.
        """
        heappush(self.waiting, Done(first, first + count - 1, refused, returned))

    def go_ahead(self) -> None:
        """Wait no longer for the lowest message without an outcome."""
        self._late = self.next

    def take(self) -> list[Confirm]:
        """Return what to tell the publisher now."""
        frames: list[Confirm] = []
        told, acknowledged = self.next - 1, 0
        while True:
            if self.waiting and self.waiting[0].first == self.next:
                done = heappop(self.waiting)
                self.next = done.last + 1
                if not done.refused and not done.returned:
                    acknowledged = done.last
                    continue
                if acknowledged:
                    frames.append(
                        Confirm(acknowledged, multiple=acknowledged > told + 1, refused=False)
                    )
                frames += done.frames()
                told, acknowledged = done.last, 0
            elif self._early and self._early[0][0] == self.next:
                # Told before; a frame that spans it says nothing new about it.
                self.next = heappop(self._early)[1] + 1
            else:
                break
        if acknowledged:
            frames.append(Confirm(acknowledged, multiple=acknowledged > told + 1, refused=False))
        while self.waiting and self._late == self.next:
            done = heappop(self.waiting)
            frames += done.frames()
            heappush(self._early, (done.first, done.last))
        return frames
