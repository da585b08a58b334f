"""Makes Python's garbage collector run less often while a worker handles very short tasks.

Such a worker holds up to 1,000 prefetched messages. By default, the collector scans their objects
again and again, which takes a fifth of the worker's time. Slower tasks may leave much more garbage
behind, so they keep the default.
"""

from __future__ import annotations

import gc
from typing import Final

ALLOCATIONS_PER_MESSAGE: Final = 2


class GarbageCollectorTuner:
    """Sets the threshold of the youngest generation, unless the program has changed it meanwhile.

    Examples:
        >>> tuner, before = GarbageCollectorTuner(), gc.get_threshold()
        >>> tuner.adapt_to(1_000)
        >>> gc.get_threshold()[0] >= 2_000
        True
        >>> tuner.adapt_to(0)
        >>> gc.get_threshold() == before
        True
    """

    def __init__(self) -> None:
        self._original = self._current = gc.get_threshold()[0]

    def adapt_to(self, prefetched_count: int) -> None:
        """Choose the threshold for this many prefetched messages. Zero restores the original."""
        if self._original and gc.get_threshold()[0] == self._current:
            self._current = max(self._original, ALLOCATIONS_PER_MESSAGE * prefetched_count)
            gc.set_threshold(self._current)
