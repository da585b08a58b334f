"""Validates numbers that users type into URLs and commands."""

from __future__ import annotations

from typing import Final

DIGITS_MAX: Final = 18
"""The maximum number of digits, so that the number fits into 64 bits. Without a limit, `int` would
raise an error for thousands of digits."""


def is_whole_number(text: str) -> bool:
    """Return whether `text` consists of at most `DIGITS_MAX` digits."""
    return text.isdecimal() and len(text) <= DIGITS_MAX
