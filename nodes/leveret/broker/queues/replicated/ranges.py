"""Sequence numbers as ranges, and in parts. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from .state import Range

LINK_MAX: Final = 100_000
"""Sequence numbers in one message: a node takes no list of more than 131,072 elements."""


def parts_of(sequences: Sequence[int]) -> Iterator[Sequence[int]]:
    """Yield the sequence numbers in lists that another node takes; an empty one if there is none.

    Most often that is one.
    """
    yield sequences[:LINK_MAX]
    for start in range(LINK_MAX, len(sequences), LINK_MAX):
        yield sequences[start : start + LINK_MAX]


def to_ranges(sequences: Iterable[int]) -> list[Range]:
    """Return the sequence numbers as ascending ranges without repeats."""
    ranges: list[Range] = []
    low = high = -1
    ordered = sorted(sequences)
    if ordered and ordered[-1] - ordered[0] + 1 == len(ordered) == len(set(ordered)):
        return [(ordered[0], ordered[-1])]
    for sequence in ordered:
        if sequence == high + 1 and low >= 0:
            high = sequence
        elif sequence != high:
            if low >= 0:
                ranges.append((low, high))
            low = high = sequence
    if low >= 0:
        ranges.append((low, high))
    return ranges
