"""Corrects a single flipped bit by trying each bit until the checksum matches.

The work grows with the square of the size, so this is for headers, and the last resort for data
that no other node has. A wrong match is as unlikely as a collision of the 64-bit checksum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

SEARCH_BYTES_MAX: Final = 256 << 10
"""The maximum size of the data that is searched for a flipped bit. This size takes up to a minute;
16 KiB take 0.3 s."""

_BIT_MASKS: Final = tuple(1 << bit for bit in range(8))
# Searching this many bytes between two trio checkpoints takes up to 7 ms.
_BYTES_PER_CHECKPOINT: Final = 32


def correct_bit(data: bytearray, start: int, stop: int, is_valid: Callable[[], object]) -> bool:
    """Flip the bit in `data[start:stop]` that makes `is_valid()` true.

    Return False, with `data` unchanged, if there is no such bit.
    """
    for at in range(start, min(stop, len(data))):
        original = data[at]
        for bit in _BIT_MASKS:
            data[at] = original ^ bit
            if is_valid():
                return True
        data[at] = original
    return False


async def correct_bit_async(data: bytearray, is_valid: Callable[[], object]) -> bool:
    """Find and correct a single flipped bit, yielding to the event loop while searching.

    Return whether `is_valid()` became true. In large data, only the header is searched.
    """
    stop = len(data) if len(data) <= SEARCH_BYTES_MAX else 2 * _BYTES_PER_CHECKPOINT
    for start in range(0, stop, _BYTES_PER_CHECKPOINT):
        if correct_bit(data, start, start + _BYTES_PER_CHECKPOINT, is_valid):
            return True
        await trio.lowlevel.checkpoint()
    return False
