"""When a group's next snapshot is worth its cost, and how much of the log stays behind it.

A start applies again all that came after the last snapshot, so that one is due after little work,
as long as the state is small beside it. What members may lack that were away for a while is
another question: for them the log goes back by the configured limits.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from leveret.consensus.config import GroupConfig

STEPS: Final = 2_000
"""Entries that a start may apply again, if a snapshot costs less: 0.1 to 0.2 s a group."""
STEP_BYTES: Final = 8 * 1024
"""Commands of this size take as long as the entry that they are in."""
STATE_BYTES: Final = 64
"""Of a snapshot, that are written for each step which a start is spared."""


class Retention:
    """See the module. Of one group on one node.

    index: the last entry that a saved snapshot covers; 0 without one.
    kept_from: where the log begins for members that lag behind.
    state_bytes: the size of the last snapshot.
    """

    def __init__(self, config: GroupConfig) -> None:
        self._config = config
        self.index = self.kept_from = 0
        self.state_bytes = 0
        self.applied_bytes = 0
        """In all, until the last snapshot."""
        # Earlier snapshots, and what had been applied then.
        self._earlier: deque[tuple[int, int]] = deque()
        self._bytes_at_index = 0

    def is_due(self, entries: int, size_bytes: int) -> bool:
        """Whether to take one now, so much having been applied since the last."""
        steps = entries + size_bytes // STEP_BYTES
        return (
            entries >= self._config.snapshot_entries
            or size_bytes >= self._config.snapshot_bytes
            or (steps >= STEPS and self.state_bytes <= steps * STATE_BYTES)
        )

    def taken(self, state_bytes: int, size_bytes: int) -> None:
        """Note a snapshot of so many bytes, and what was applied since the one before."""
        self.state_bytes = state_bytes
        self.applied_bytes += size_bytes

    def saved(self, index: int) -> bool:
        """Note that the snapshot of `index` is durable; whether that is news."""
        if index <= self.index:
            return False
        earlier, config = self._earlier, self._config
        earlier.append((self.index, self._bytes_at_index))
        self.index, self._bytes_at_index = index, self.applied_bytes
        while len(earlier) > 1 and (
            index - earlier[1][0] >= config.snapshot_entries
            or self.applied_bytes - earlier[1][1] >= config.snapshot_bytes
        ):
            earlier.popleft()
        self.kept_from = earlier[0][0]
        return True

    def shorten(self) -> None:
        """Keep the log back to the snapshot before the last one only: its room is wanted."""
        while len(self._earlier) > 1:
            self._earlier.popleft()
        if self._earlier:
            self.kept_from = self._earlier[0][0]

    def restored(self, index: int, first_index: int, state_bytes: int) -> None:
        """Begin anew with a snapshot, behind a log that begins at `first_index`."""
        self.index, self.kept_from = index, first_index
        self.state_bytes = state_bytes
        self._earlier = deque([(first_index, self.applied_bytes)])
        self._bytes_at_index = self.applied_bytes
