"""Workflows under test: workers that die at every step, and a clock that jumps to each timer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Final, Literal, get_args
from unittest.mock import patch

import trio
from trio.testing import MockClock

from leveret.histories import records
from leveret.tasks.endpoint.replies import Meta
from leveret.tasks.worker import Worker
from leveret.tasks.workflows import messages
from leveret.tasks.workflows.activation import Activation
from leveret.tasks.workflows.reader import Delivered
from leveret.tasks.workflows.scheduler import Step
from leveret.tasks.workflows.steps import Steps
from leveret.tasks.workflows.writer import Writer

Kill = Literal["after_step", "during_step"]
"""during_step: also when a function has returned but isn't recorded yet, so it runs twice."""
QUIET_S: Final = 5.0
"""The clock jumps when no run and no task has been active for so many virtual seconds."""


@contextmanager
def killing(when: Kill | None) -> Iterator[None]:
    """Make the worker lose all that it knows about a run at every step."""
    if when is not None and when not in get_args(Kill):
        raise ValueError(f"kill must be 'after_step' or 'during_step', not {when!r}")
    record, lost = Steps.settle, set[str]()

    async def record_the_second_time(steps: Steps, step: Step, meta: Meta) -> None:
        key = steps.reader.history.key(step.place)
        if when != "during_step" or key in lost:
            await record(steps, step, meta)
        else:
            lost.add(key)
            steps.reader.stop = trio.Event()
            steps.reader.stop.set()

    with (
        patch.object(Activation, "forgets", when is not None),
        patch.object(Steps, "settle", record_the_second_time),
    ):
        yield


async def skip_to_timers(
    worker: Worker, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]
) -> None:
    """Move a virtual clock to the next timer whenever nothing else happens, within `scope`."""
    passes = trio.lowlevel.current_clock()
    if not isinstance(passes, MockClock):
        raise TypeError("skip_time needs a virtual clock: add the fixture autojump_clock")
    timers: list[int] = []
    running, ended = 0, 0
    wake_at, run = Writer.wake_at, Activation.run

    async def note_timer(writer: Writer, wakeup: records.Record, due_ms: int) -> None:
        if wakeup.kind == records.TIMER:
            heappush(timers, due_ms)
        await wake_at(writer, wakeup, due_ms)

    async def count(activation: Activation) -> list[Delivered]:
        nonlocal running, ended
        running += 1
        try:
            return await run(activation)
        finally:
            running, ended = running - 1, ended + 1

    with scope, patch.object(Writer, "wake_at", note_timer), patch.object(Activation, "run", count):
        task_status.started()
        while True:
            before = ended
            await trio.sleep(QUIET_S)
            if timers and not running and ended == before and not worker.registry.active:
                passes.jump(max(heappop(timers) - messages.now_ms(), 0) / 1000)
