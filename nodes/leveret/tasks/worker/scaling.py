"""How many places a worker with `--autoscale` has. Pure.

It has twice as many as long as all are taken, and gives up those that nobody needed for a while.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from leveret.tasks.exceptions import ImproperlyConfigured

LOOK_S: Final = 1.0
"""How often a worker looks whether its places suffice."""
PLACES_MAX: Final = 10_000
"""Tasks at a time that a worker can be told to run."""
KEEP_S: Final = 30.0
"""How long a place is kept that nobody needs."""


class Bounds(NamedTuple):
    """The most places, and the fewest."""

    most: int
    least: int


def bounds(most: object, least: object = 1) -> Bounds:
    """Return the bounds that somebody means.

    Raises:
        ImproperlyConfigured: there are none such.

    Examples:
        >>> bounds("10", "3")
        Bounds(most=10, least=3)
    """
    try:
        found = Bounds(int(str(most)), max(int(str(least)), 1))
    except ValueError:
        found = Bounds(0, 1)
    if not found.least <= found.most <= PLACES_MAX:
        raise ImproperlyConfigured(
            f"the autoscale value '{most},{least}' is invalid. Write two whole numbers as "
            f"MAXIMUM,MINIMUM, such as 10,3. The maximum must be from 1 to {PLACES_MAX}, and must "
            "not be below the minimum"
        )
    return found


class Scaling:
    """Says how many places there should be.

    Examples:
        >>> scaling = Scaling(Bounds(10, 3))
        >>> scaling.places(now=0, places=3, running=3), scaling.places(now=1, places=6, running=4)
        (6, 6)
        >>> scaling.places(now=40, places=6, running=1), scaling.places(now=71, places=4, running=1)
        (4, 3)
    """

    def __init__(self, within: Bounds) -> None:
        self.within = within
        self._since: float | None = None
        self._peak = 0
        """Tasks at a time since then."""

    def places(self, *, now: float, places: int, running: int) -> int:
        """Return how many places there should be, when so many tasks run in so many."""
        most, least = self.within
        self._peak = max(self._peak, running)
        if self._since is None or running >= places:
            self._since, self._peak = now, running
            places = 2 * places if running >= places else places
        elif now - self._since >= KEEP_S:
            places, self._since, self._peak = self._peak, now, running
        return min(max(places, least), most)
