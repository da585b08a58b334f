"""Corrects a single flipped bit by trying each bit until the checksum matches.

The work grows with the square of the size, so this is for headers, and the last resort for data
that no other node has. A wrong match is as unlikely as a collision of the 64-bit checksum.

With *block checksums*, only the damaged blocks are searched, so the size doesn't matter. They are
stored as one xxh3_64 for each block, followed by the xxh3_64 of these checksums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

import trio
from xxhash import xxh3_64_digest

from leveret.actors.pacing import Steps, paced

SEARCH_BYTES_MAX: Final = 256 << 10
"""The maximum size of the data that is searched for a flipped bit. This size takes up to a minute;
16 KiB take 0.3 s."""

_BLOCK_BYTES: Final = 4096
_CHECKSUM_BYTES: Final = 8
_BIT_MASKS: Final = tuple(1 << bit for bit in range(8))
# Searching this many bytes between two trio checkpoints takes up to 7 ms.
_BYTES_PER_CHECKPOINT: Final = 32


def correct_bit(
    data: bytearray | memoryview, start: int, stop: int, is_valid: Callable[[], object]
) -> bool:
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


async def correct_bit_async(data: bytearray | memoryview, is_valid: Callable[[], object]) -> bool:
    """Find and correct a single flipped bit, yielding to the event loop while searching.

    Return whether `is_valid()` became true. In large data, only the header is searched.
    """
    stop = len(data) if len(data) <= SEARCH_BYTES_MAX else 2 * _BYTES_PER_CHECKPOINT
    for start in range(0, stop, _BYTES_PER_CHECKPOINT):
        if correct_bit(data, start, start + _BYTES_PER_CHECKPOINT, is_valid):
            return True
        await trio.lowlevel.checkpoint()
    return False


def block_checksums(buffers: Sequence[bytes]) -> Steps[bytes]:
    """Return the checksums with which `correct_blocks` can correct `buffers`."""
    checksums = bytearray()
    for block in _blocks(buffers):
        checksums += xxh3_64_digest(block)
        yield
    return bytes(checksums) + xxh3_64_digest(checksums)


async def correct_blocks(buffers: Sequence[memoryview], stored_checksums: bytes) -> bool:
    """Correct one flipped bit in each block, and stop at the first block with worse damage.

    Return whether the checksums were usable. They may have a flipped bit themselves.
    """
    stored = memoryview(bytearray(stored_checksums))
    checksums = stored[:-_CHECKSUM_BYTES]
    is_valid = partial(_matches, checksums, stored[-_CHECKSUM_BYTES:])
    if not (is_valid() or await correct_bit_async(stored, is_valid)):
        return False
    offsets = range(0, len(checksums), _CHECKSUM_BYTES)
    async for at, block in paced(zip(offsets, _blocks(buffers), strict=False)):
        is_valid = partial(_matches, block, checksums[at : at + _CHECKSUM_BYTES])
        if not (is_valid() or await correct_bit_async(block, is_valid)):
            break
    return True


def _blocks(buffers: Sequence[bytes | memoryview]) -> Iterator[memoryview]:
    for buffer in buffers:
        view = memoryview(buffer)
        for start in range(0, len(view), _BLOCK_BYTES):
            yield view[start : start + _BLOCK_BYTES]


def _matches(data: memoryview, checksum: memoryview) -> bool:
    return checksum == xxh3_64_digest(data)
