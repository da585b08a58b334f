"""The class that Sentry's integration patches in `billiard.pool`."""

from __future__ import annotations


class Worker:
    """Leveret's processes don't use this class, but Sentry turns itself off without it."""

    workloop = None
