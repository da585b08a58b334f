"""Values as text of a limited length, as programs import it from `celery.utils.saferepr`."""

from __future__ import annotations

from leveret.tasks.message import REPR_MAX, shortened


def saferepr(o: object, maxlen: int | None = None, **_: object) -> str:
    """Return how a value is written in Python, cut to `maxlen` characters.

    Examples:
        >>> saferepr("hare" * 9, maxlen=8)
        "'hare..."
    """
    return shortened(o, maxlen or REPR_MAX)
