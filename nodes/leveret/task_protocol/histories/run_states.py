"""The states of a workflow run."""

from typing import Final

RUNNING: Final = "RUNNING"
PAUSED: Final = "PAUSED"
FAILURE: Final = "FAILURE"
SUCCESS: Final = "SUCCESS"
CANCELLED: Final = "CANCELLED"
ENDED_STATES: Final = (FAILURE, SUCCESS, CANCELLED)
LISTED_STATES: Final = (PAUSED, *ENDED_STATES)
"""The states whose runs are bound to a listing exchange."""
