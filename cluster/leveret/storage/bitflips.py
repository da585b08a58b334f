"""Corrects a single flipped bit by trying each bit until the checksum matches.

The work grows with the square of the size, so this is for headers, and the last resort for data
that no other node has. A wrong match is as unlikely as a collision of the 64-bit checksum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

SEARCH_BYTES_MAX: Final = 256 << 10
"""A search of this size takes up to a minute; one of 16 KiB takes a third of a second."""

_BITS: Final = tuple(1 << bit for bit in range(8))
_STEP_BYTES: Final = 32  # between two checkpoints: 7 ms at the largest size


def flip_back(data: bytearray, start: int, stop: int, is_whole: Callable[[], object]) -> bool:
    """Flip the bit in `data[start:stop]` that makes `is_whole()` true; False if there is none."""
    for at in range(start, min(stop, len(data))):
        original = data[at]
        for bit in _BITS:
            data[at] = original ^ bit
            if is_whole():
                return True
        data[at] = original
    return False


async def search(data: bytearray, is_whole: Callable[[], object]) -> bool:
    """Do as `flip_back` for all of `data`, in steps; of larger data, only for its first bytes."""
    stop = len(data) if len(data) <= SEARCH_BYTES_MAX else 2 * _STEP_BYTES
    for start in range(0, stop, _STEP_BYTES):
        if flip_back(data, start, start + _STEP_BYTES, is_whole):
            return True
        await trio.lowlevel.checkpoint()
    return False
