"""Checks numbers that people type into addresses and commands."""

from __future__ import annotations

from typing import Final

DIGITS_MAX: Final = 18
"""Such a number fits into 64 bits. `int` raises an error for thousands of digits."""


def is_whole_number(text: str) -> bool:
    """Return whether `text` consists of at most `DIGITS_MAX` digits."""
    return text.isdecimal() and len(text) <= DIGITS_MAX
