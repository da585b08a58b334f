"""The states of a task, by Celery's names.

PENDING → STARTED (if it is tracked) → SUCCESS, FAILURE or REVOKED; between two tries RETRY.
A program may have states of its own, by `update_state`.
"""

from __future__ import annotations

from typing import Final

PENDING: Final = "PENDING"
"""Nothing has been heard of the task yet."""
RECEIVED: Final = "RECEIVED"
STARTED: Final = "STARTED"
SUCCESS: Final = "SUCCESS"
FAILURE: Final = "FAILURE"
REVOKED: Final = "REVOKED"
REJECTED: Final = "REJECTED"
RETRY: Final = "RETRY"
IGNORED: Final = "IGNORED"

READY_STATES: Final = frozenset({SUCCESS, FAILURE, REVOKED})
"""The task is over."""
UNREADY_STATES: Final = frozenset({PENDING, RECEIVED, STARTED, REJECTED, RETRY})
EXCEPTION_STATES: Final = frozenset({RETRY, FAILURE, REVOKED})
"""The result is an exception."""
PROPAGATE_STATES: Final = frozenset({FAILURE, REVOKED})
"""`get` raises it."""
ALL_STATES: Final = READY_STATES | UNREADY_STATES

_ORDER: Final = (SUCCESS, FAILURE, None, REVOKED, STARTED, RECEIVED, REJECTED, RETRY, PENDING)


def precedence(state: str) -> int:
    """Return a state's rank: the lower it is, the more the state says. Unknown states are third.

    Examples:
        >>> precedence(SUCCESS) < precedence("PROGRESS") < precedence(STARTED)
        True
    """
    return _ORDER.index(state if state in _ORDER else None)


class state(str):  # noqa: N801 - Celery's name
    """A state that can be compared: the greater one says more about the task.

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
