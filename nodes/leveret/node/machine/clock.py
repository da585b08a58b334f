"""The clock of a real node's event loop."""

from time import perf_counter  # noqa: TID251 - only a real node uses it

import trio


class MonotonicClock(trio.abc.Clock):
    """Trio's own clock without its random offset, so that reading it takes no Python call."""

    current_time = staticmethod(perf_counter)

    def start_clock(self) -> None:
        pass

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - perf_counter()
