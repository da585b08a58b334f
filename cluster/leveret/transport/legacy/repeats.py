"""When to repeat a request to a leader before format 9, which ignores those it can't serve."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

FIRST_DELAY_S: Final = 0.5
DELAY_MAX_S: Final = 8.0


def repeat_delays_s() -> Iterator[float]:
    """Yield how long to wait for the reply to each attempt."""
    delay_s = FIRST_DELAY_S
    while True:
        yield delay_s
        delay_s = min(2 * delay_s, DELAY_MAX_S)
