"""What the log knows about a queue's resumable consumers. No I/O.

It says who may come back, but not which messages each has: that would cost a sync per delivery.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

UNBOUNDED: Final = 2**62
"""A bound that lies above every sequence number."""


class StoredSession(NamedTuple):
    """One resumable consumer.

    unbroken_since: the queue has taken back no delivery of this epoch or a later one.
    held_below: it holds no message from this sequence number on.
    """

    epoch: int
    unbroken_since: int
    held_below: int


class StoredSessions(msgspec.Struct):
    """The sessions of one queue.

    shared_below: no consumer without a session has held a message from this sequence number on.
    """

    by_key: dict[bytes, StoredSession] = {}
    shared_below: int = UNBOUNDED

    def to_wire(self) -> list[object]:
        """Return the state as plain values for a snapshot; equal states give equal values."""
        return [sorted(self.by_key.items()), self.shared_below]

    @classmethod
    def from_wire(cls, wire: Sequence[Any]) -> StoredSessions:
        """Rebuild the state from the result of `to_wire`."""
        return cls({key: StoredSession(*fields) for key, fields in wire[0]}, wire[1])
