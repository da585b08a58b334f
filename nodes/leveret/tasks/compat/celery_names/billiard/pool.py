"""The class that Sentry's integration patches in `billiard.pool`."""

from __future__ import annotations


class Worker:
    """A placeholder that Sentry's integration needs.

    Without it, the integration disables itself.
    """

    workloop = None
