"""Works out from a run's history what must happen for the run to continue. No I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

from leveret.task_protocol.histories import names
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import (
    AttemptFailed,
    Paused,
    Record,
    StepSent,
    StepStarted,
)

_BEFORE_IDLE: Final = (StepStarted, StepSent, AttemptFailed, Paused)
"""The kinds of records after which a worker may have nothing to do."""


class Waits(NamedTuple):
    """What a run that no worker is executing waits for."""

    wakeup_times_ms: tuple[int, ...] = ()
    """The times at which a worker should continue the run. 0 means that it has work now."""
    tasks: tuple[tuple[str, str], ...] = ()
    """The ID and a description of each task that was sent, and hasn't reported its result."""
    children: tuple[tuple[str, str], ...] = ()
    """The history queue and a description of each such child run."""
    group: str = ""
    """The ordered group in which the run's start waits for its turn."""

    @property
    def needs_checks(self) -> bool:
        """Whether the run waits for something that may get lost."""
        return bool(self.tasks or self.children or self.group)


NO_WAITS: Final = Waits()


def waits_of(
    history: History, last: Record, *, is_visited: bool, lacks_place: bool = False
) -> Waits:
    """Return what a run that has started and hasn't ended waits for.

    last: the last record in the run's queue.
    is_visited: whether a worker has taken and released the run since that record was stored.
    lacks_place: whether the run has limits, and wasn't admitted.
    """
    assert history.start is not None
    has_work = not is_visited and not isinstance(last, _BEFORE_IDLE)
    if history.pause_record is not None:
        # The task may have ended while a worker had the run, and only the next one resumes it.
        has_work |= bool(history.pause_record.lost_task) and not history.awaits_lost_task
        return Waits((0,)) if has_work else NO_WAITS
    if history.awaits_turn:
        return Waits(group=history.start.ordered_group)
    if history.awaits_place:
        wakeups = [0] if has_work or not lacks_place else []
        return Waits((*wakeups, *filter(None, [history.start.deadline_ms])))
    open_steps = {
        step_id: first
        for step_id, first in history.steps.items()
        if step_id not in history.results and step_id not in history.closed_steps
    }
    events = [event for event in history.step_events if event.step_id in open_steps]
    sent = {event.step_id for event in events if isinstance(event, StepSent)}
    times = {event.step_id: event.due_ms for event in events if event.due_ms}
    tasks = []
    children = []
    for step_id, first in open_steps.items():
        key = history.step_key(step_id)
        step = f"Step {step_id} waits for the"
        is_running = first.step_kind == "function" and step_id not in times
        if is_running or (first.step_kind in {"task", "workflow"} and step_id not in sent):
            has_work = True
        elif first.step_kind == "task":
            tasks.append((key, f"{step} task {first.name}"))
        elif first.step_kind == "workflow":
            child = first.child or key
            queue = names.history_queue_name(first.name, child)
            children.append((queue, f"{step} run {child} of {first.name}"))
    wakeups = [0] if has_work or not open_steps else []
    wakeups += filter(None, (history.start.deadline_ms, *times.values()))
    return Waits(tuple(wakeups), tuple(tasks), tuple(children))
