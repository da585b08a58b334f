"""The meaning of None for a limit in seconds."""

from __future__ import annotations

import math


def limit_or_inf(limit_s: float | None) -> float:
    """Return a limit as a number. None means that there is no limit."""
    return math.inf if limit_s is None else limit_s
