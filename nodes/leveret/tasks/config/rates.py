"""Parses rate limits such as `10/m` (ten per minute)."""

from __future__ import annotations

import re
from typing import Final

from leveret.tasks.exceptions import ImproperlyConfigured

_RATE_PATTERN: Final = re.compile(r"\s*(\d+(?:\.\d+)?)\s*(?:/\s*([smhSMH]))?\s*")
_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "h": 3600}


def parse_rate(rate: object) -> float:
    """Convert a rate limit to tasks per second. 0 means unlimited.

    Raises:
        ImproperlyConfigured: the format is invalid.

    Examples:
        >>> parse_rate("30/m"), parse_rate(2), parse_rate(None)
        (0.5, 2.0, 0.0)
    """
    if not rate:
        return 0.0
    match = _RATE_PATTERN.fullmatch(str(rate))
    if match is None:
        raise ImproperlyConfigured(
            f"a rate limit must be written as '10/s', '10/m' or '10/h', not {rate!r}"
        )
    return float(match[1]) / _SECONDS_PER_UNIT[(match[2] or "s").lower()]
