"""Task states, with the same names as in Celery.

A task goes from PENDING to STARTED (if tracked), and then to SUCCESS, FAILURE or REVOKED. Between
attempts it is in RETRY. `update_state` can set custom states.
"""

from __future__ import annotations

from typing import Final

PENDING: Final = "PENDING"
"""The task is waiting, or its ID is unknown."""
RECEIVED: Final = "RECEIVED"
STARTED: Final = "STARTED"
SUCCESS: Final = "SUCCESS"
FAILURE: Final = "FAILURE"
REVOKED: Final = "REVOKED"
REJECTED: Final = "REJECTED"
RETRY: Final = "RETRY"
IGNORED: Final = "IGNORED"

READY_STATES: Final = frozenset({SUCCESS, FAILURE, REVOKED})
"""States in which the task has finished."""
UNREADY_STATES: Final = frozenset({PENDING, RECEIVED, STARTED, REJECTED, RETRY})
EXCEPTION_STATES: Final = frozenset({RETRY, FAILURE, REVOKED})
"""States in which the result is an exception."""
PROPAGATE_STATES: Final = frozenset({FAILURE, REVOKED})
"""States in which `get` raises the result."""
ALL_STATES: Final = READY_STATES | UNREADY_STATES

_ORDER: Final = (SUCCESS, FAILURE, None, REVOKED, STARTED, RECEIVED, REJECTED, RETRY, PENDING)


def precedence(state: str) -> int:
    """Return a state's rank; lower takes precedence. Custom states rank after FAILURE.

    Examples:
        >>> precedence(SUCCESS) < precedence("PROGRESS") < precedence(STARTED)
        True
    """
    return _ORDER.index(state if state in _ORDER else None)


class state(str):  # noqa: N801 - Celery's name
    """A state that compares by precedence: the greater state supersedes the lesser.

    Examples:
        >>> state(SUCCESS) > state("PROGRESS") > state(PENDING)
        True
    """

    __slots__ = ()

    def __gt__(self, other: str) -> bool:
        return precedence(self) < precedence(other)

    def __ge__(self, other: str) -> bool:
        return precedence(self) <= precedence(other)

    def __lt__(self, other: str) -> bool:
        return precedence(self) > precedence(other)

    def __le__(self, other: str) -> bool:
        return precedence(self) >= precedence(other)
