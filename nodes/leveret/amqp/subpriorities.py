"""Subpriorities order the messages of one priority.

Unlike a higher `x-max-priority`, they don't make other clients' declarations of the queue fail.
"""

from typing import Final

SUBPRIORITIES_ARGUMENT: Final = "x-leveret-subpriorities"
SUBPRIORITY_HEADER: Final = "x-leveret-subpriority"
