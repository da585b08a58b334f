"""How a node asks workers about the calls that they hold.

It uses Celery's `query_task`, which other workers answer in their own way, without an error.
"""

from __future__ import annotations

from typing import Final

import msgspec

from leveret.extensions.call_states import WaitReason

QUERY_COMMAND: Final = "query_task"
FOR_NODE: Final = "for_node"
"""The argument that asks for `HeldCalls`."""
WATCH_S: Final = 60.0
"""For how long after a question a worker notes which of the calls pass through it."""


class HeldCalls(msgspec.Struct, frozen=True):
    """A worker's answer.

    held: why each call waits, or None if it has started. That includes the later tasks of the
        worker's calls, whose messages may be in no queue any more.
    doubtful: the calls that may have moved on since the last question, or that a body may hide.
    """

    held: dict[str, WaitReason | None]
    doubtful: list[str]
