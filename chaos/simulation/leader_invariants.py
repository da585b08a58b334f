"""Checks the bookkeeping of each queue's leader after each step of its actor."""

from __future__ import annotations

from contextlib import AbstractContextManager
from itertools import count
from typing import Final
from unittest.mock import patch

from leveret.broker.queues.leader.queue_leader import QueueLeader
from leveret.broker.queues.queue import QueueActor

MESSAGES_PER_STEP: Final = 200
"""A queue that is n times as long is checked at every nth step, because a check visits all."""


def leader_invariants_checked(failures: list[str]) -> AbstractContextManager[object]:
    """Add the first broken invariant to `failures`, for the duration of the block."""
    flush, steps = QueueActor.flush, count()

    def flush_and_check(actor: QueueActor) -> object:
        rest, leader = flush(actor), actor._current_leader()  # noqa: SLF001
        if (
            isinstance(leader, QueueLeader)
            and not failures
            and next(steps) % (1 + leader.state.live_count // MESSAGES_PER_STEP) == 0
        ):
            try:
                leader.check_invariants()
            except AssertionError as error:
                failures.append(f"an invariant of queue {leader.uid} is broken: {error}")
        return rest

    return patch.object(QueueActor, "flush", flush_and_check)
