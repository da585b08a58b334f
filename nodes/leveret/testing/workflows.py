"""Helpers to test workflows: kill the worker at every step, or skip ahead to timers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Final, Literal, get_args
from unittest.mock import patch

import trio
from trio.testing import MockClock

from leveret.task_protocol.histories import records
from leveret.task_protocol.results import TaskMeta
from leveret.tasks.worker import Worker
from leveret.tasks.workflows import messages
from leveret.tasks.workflows.activation import WorkflowActivation
from leveret.tasks.workflows.delivered import DeliveredRecord
from leveret.tasks.workflows.scheduler import Step
from leveret.tasks.workflows.steps import StepExecutor
from leveret.tasks.workflows.writer import RunWriter

Kill = Literal["after_step", "during_step"]
"""When to simulate a worker crash in a workflow.

"after_step" crashes after each step. "during_step" also crashes before each step's result is
recorded, so that each step runs twice."""
QUIET_S: Final = 5.0
"""How many virtual seconds all workflows and tasks must be idle before the clock jumps."""


@contextmanager
def killing(when: Kill | None) -> Iterator[None]:
    """Make the worker forget a workflow run at every step, as if it had crashed."""
    if when is None:
        yield
        return
    if when not in get_args(Kill):
        raise ValueError(f"kill must be 'after_step' or 'during_step', not {when!r}")
    record, lost = StepExecutor.record_outcome, set[str]()

    async def record_on_second_attempt(
        steps: StepExecutor, step: Step, meta: TaskMeta, retry_at_ms: int = 0
    ) -> None:
        key = steps.reader.history.key_named(step.key_name)
        if when != "during_step" or key in lost:
            await record(steps, step, meta, retry_at_ms)
        else:
            lost.add(key)
            steps.reader.has_unrecorded_work = True
            steps.reader.stop = trio.Event()
            steps.reader.stop.set()

    with (
        patch.object(WorkflowActivation, "replays_every_step", new=True),
        patch.object(StepExecutor, "record_outcome", record_on_second_attempt),
    ):
        yield


async def skip_to_timers(
    worker: Worker, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]
) -> None:
    """Advance the virtual clock to the next workflow timer whenever the worker is idle.

    Run until `scope` is cancelled.
    """
    loop_clock = trio.lowlevel.current_clock()
    if not isinstance(loop_clock, MockClock):
        raise TypeError(
            "skip_time needs a virtual clock, which only a test on trio has: write the test with "
            "`async def`, add the fixture autojump_clock, and start the worker with `async with`"
        )
    timers: list[int] = []
    running, ended = 0, 0
    wake_at, run = RunWriter.wake_at, WorkflowActivation.run

    async def record_timer(writer: RunWriter, wakeup: records.Record, due_ms: int) -> None:
        if wakeup.kind == records.TIMER:
            heappush(timers, due_ms)
        await wake_at(writer, wakeup, due_ms)

    async def run_and_count(activation: WorkflowActivation) -> list[DeliveredRecord]:
        nonlocal running, ended
        running += 1
        try:
            return await run(activation)
        finally:
            running, ended = running - 1, ended + 1

    with (
        scope,
        patch.object(RunWriter, "wake_at", record_timer),
        patch.object(WorkflowActivation, "run", run_and_count),
    ):
        task_status.started()
        while True:
            before = ended
            await trio.sleep(QUIET_S)
            if timers and not running and ended == before and not worker.registry.active:
                loop_clock.jump(max(heappop(timers) - messages.now_ms(), 0) / 1000)
