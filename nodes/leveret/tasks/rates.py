"""Rates as programs write them: `10/m` is ten a minute. Pure."""

from __future__ import annotations

import re
from typing import Final

from .exceptions import ImproperlyConfigured

_RATE: Final = re.compile(r"\s*(\d+(?:\.\d+)?)\s*(?:/\s*([smhSMH]))?\s*")
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600}


def per_second(rate: object) -> float:
    """Return how many a second a rate allows; 0 if it limits nothing.

    Raises:
        ImproperlyConfigured: it is no rate.

    Examples:
        >>> per_second("30/m"), per_second(2), per_second(None)
        (0.5, 2.0, 0.0)
    """
    if not rate:
        return 0.0
    found = _RATE.fullmatch(str(rate))
    if found is None:
        raise ImproperlyConfigured(
            f"a rate limit must be written as '10/s', '10/m' or '10/h', not {rate!r}"
        )
    return float(found[1]) / _SECONDS[(found[2] or "s").lower()]
