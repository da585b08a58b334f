"""Lets the wake-ups of cancelled runs overtake the backlog in their workflow's queue.

That includes the later ones, such as the result of a step that had begun, or the end of a child.
"""

from __future__ import annotations

import math
from typing import Final

import trio

from leveret.actors import paced
from leveret.broker.queues.actions.operator_actions import DeliverFirst
from leveret.catalog.model import Queue
from leveret.jobs.context import JobContext
from leveret.node.operations.leaders import run_as_leader
from leveret.node.operations.operation import node_operation
from leveret.task_protocol.histories import run_states
from leveret.task_protocol.histories.records import Cancel, Record, StepFailed

from .listed_state import listed_run_state
from .wakeups import Wakeups

CLOSE_WATCH_S: Final = 30.0
"""For how long after a cancel the next wake-ups are looked for several times a second."""
BATCH_MESSAGES: Final = 250


@node_operation("node hurry_runs")
async def hurry_local_runs(context: JobContext, uid: int, runs: list[str]) -> None:
    """Report cancelled runs to the leader of their wake-up queue, ahead of its next sweep."""
    if (queue := context.catalog.model.queue_by_uid(uid)) is not None:
        context.cancelled_runs.add(queue.vhost, runs)


class UrgentRuns:
    """The cancelled runs of one workflow that haven't ended. Runs are named by their queues."""

    def __init__(self, context: JobContext, queue: Queue) -> None:
        self._context = context
        self._queue = queue
        self._runs: set[str] = set()
        self._with_new_wakeups: set[str] = set()
        self._added_s = -math.inf

    @property
    def expects_wakeups(self) -> bool:
        """Whether a run has only just been cancelled, and is cleaning up."""
        return bool(self._runs) and trio.current_time() < self._added_s + CLOSE_WATCH_S

    def add(self, run: str) -> None:
        """Note that a run was cancelled."""
        self._with_new_wakeups.add(run)
        if run not in self._runs:
            self._runs.add(run)
            self._added_s = trio.current_time()

    def on_wakeup(self, wakeup: Record) -> None:
        """Note a message in the queue. A new leader learns of earlier cancels in this way."""
        match wakeup:
            case Cancel() | StepFailed(is_cancelled=True):
                self.add(wakeup.run)
            case _ if wakeup.run in self._runs:
                self.add(wakeup.run)

    async def hurry(self, index: Wakeups) -> None:
        """Move the new wake-ups of these runs to the front, and forget the runs that have ended."""
        model = self._context.catalog.model
        async for run in paced(list(self._runs)):
            history = model.queue(self._queue.vhost, run)
            is_over = history is None or listed_run_state(model, history) in run_states.ENDED_STATES
            if is_over:
                self._runs.discard(run)
        runs = self._with_new_wakeups & self._runs
        self._with_new_wakeups = set()
        found = sorted([sequence async for run in paced(runs) for sequence in index.find(run)])
        for start in range(0, len(found), BATCH_MESSAGES):
            action = DeliverFirst(found[start : start + BATCH_MESSAGES])
            await run_as_leader(self._context, self._queue.uid, action)
