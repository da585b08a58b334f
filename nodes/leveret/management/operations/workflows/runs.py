"""Lists of workflows and their runs, and the timeline of one run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec
import trio

from leveret.broker.queues.messages import Count
from leveret.catalog.model import Binding, Model, Queue
from leveret.histories import records
from leveret.histories.timeline import Event, reason_in, timeline
from leveret.management.operations.changes import fresh_with
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import Option, Terminal, VirtualHost, Word, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queues.leaders import ask_actor
from leveret.management.operations.rights import InReadableQueues, OnRun
from leveret.management.operations.rows import ROWS_AT_ONCE

from .reading import find_run, history_of, read

SUBJECT: Final = "Workflows"
OPEN: Final = "open"
STATES: Final = (OPEN, *(state.lower() for state in (records.IS_RUNNING, *records.LISTED)))
REASONS_MAX: Final = 100
"""Only so many runs of a list get their reason, because each needs a look at its history."""
REASONS_WITHIN_S: Final = 3.0
EVENTS_MAX: Final = 200
LATEST: Final = 8
"""Records at the end of a history among which its reason usually is."""
CELL_MAX = 60
"""Characters of a value in the table; JSON has more."""


class WorkflowSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A workflow with the numbers of its runs. workers: None if its queue has no leader."""

    vhost: str
    workflow: str
    queue: str
    workers: int | None
    running: int
    paused: int
    failure: int
    success: int


class RunListed(msgspec.Struct, kw_only=True):
    """A run. reason: why it is paused or has failed."""

    vhost: str
    workflow: str
    run: str
    queue: str
    state: str
    reason: str = ""


class RunSeen(RunListed, kw_only=True):
    """A run with the latest events of its timeline. earlier: how many events are left out."""

    workers: int | None
    is_in_worker: bool
    restarts: int
    retries: int
    waits_for: list[Event]
    earlier: int
    events: list[Event]


@operation(
    right=InReadableQueues(),
    http="GET /api/workflows/{vhost}",
    columns=("workflow", "workers", "running", "paused", "failure", "success"),
)
async def list_workflows(parts: NodeParts, vhost: VirtualHost) -> list[WorkflowSeen]:
    """List the workflows with their workers, and count each workflow's runs by state."""
    model = await fresh_with(parts, vhost=vhost)
    totals = Counter(dict.fromkeys((name for name, _, _ in listed_counts(model, vhost)), 0))
    totals.update(records.split(queue.name)[0] for queue in await _histories(model, vhost, ""))
    rows = []
    for name, total in sorted(totals.items()):
        paused, failure, success = (len(_listed(model, vhost, name, one)) for one in records.LISTED)
        rows.append(
            WorkflowSeen(
                vhost=vhost,
                workflow=name,
                queue=records.wakeups(name),
                workers=await _consumers(parts, vhost, records.wakeups(name)),
                running=max(total - paused - failure - success, 0),
                paused=paused,
                failure=failure,
                success=success,
            )
        )
    return rows


@operation(
    right=InReadableQueues(),
    http="GET /api/workflow-runs/{vhost}",
    columns=("workflow", "run", "state", "reason"),
)
async def list_runs(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: Annotated[str | None, Word()] = None,
    state: Annotated[str, Option(f"Only runs in this state: {', '.join(STATES)}.")] = "",
    text: Annotated[str, Option("Only runs whose ID contains this text.")] = "",
    count: Annotated[int, Option("How many runs to list; 0 lists all.")] = REASONS_MAX,
) -> list[RunListed]:
    """List the runs of all workflows or of one workflow, newest first.

    A run that is paused or has failed comes with the reason. Open runs are running or paused.

    Examples:
      leveret ctl list_runs --state paused
      leveret ctl list_runs shop.order --text order-7
    """
    state = state.strip().lower()
    if state not in {"", *STATES}:
        raise ControlError(
            "refused",
            f'"{state}" is not a state of a workflow run; use one of: {", ".join(STATES)}',
        )
    if count < 0:
        raise ControlError("refused", f"count must be 0 or more, not {count}")
    wanted = {records.IS_RUNNING, records.IS_PAUSED} if state == OPEN else {state.upper()}
    model = await fresh_with(parts, vhost=vhost)
    found: list[tuple[Queue, RunListed]] = []
    for place, queue in enumerate(reversed(await _histories(model, vhost, workflow or ""))):
        if not place % ROWS_AT_ONCE:
            await trio.lowlevel.checkpoint()
        name, run = records.split(queue.name)
        if text.lower() in run.lower() and ((now := state_of(model, queue)) in wanted or not state):
            row = RunListed(vhost=vhost, workflow=name, run=run, queue=queue.name, state=now)
            found.append((queue, row))
            if len(found) == count:
                break
    with trio.move_on_after(REASONS_WITHIN_S):
        for queue, row in found[:REASONS_MAX]:
            if row.state in {records.IS_PAUSED, records.FAILURE}:
                with suppress(ControlError):
                    row.reason = (await _reason(parts, queue, row.state)).partition("\n")[0]
    return [row for _, row in found]


@operation(right=OnRun(run="read"), http="GET /api/workflow-runs/{vhost}/{workflow}/{run}")
async def show_run(
    parts: NodeParts,
    vhost: VirtualHost,
    workflow: str,
    run: str,
    count: Annotated[
        int, Option("How many of the latest events to show.", within=(1, None))
    ] = EVENTS_MAX,
) -> RunSeen:
    """Show the details of a run: its history, what it is waiting for, and any error's traceback.

    Examples:
      leveret ctl show_run shop.order order-7
    """
    if count < 1:
        raise ControlError("refused", f"count must be at least 1, not {count}")
    queue = await find_run(parts, vhost, workflow, run)
    history = await history_of(parts, queue)
    events = timeline(history)
    last = history.pause if history.end is None else history.end
    return RunSeen(
        vhost=vhost,
        workflow=workflow,
        run=run,
        queue=queue.name,
        state=history.state,
        reason="" if last is None or history.state == records.SUCCESS else reason_in(last),
        workers=await _consumers(parts, vhost, records.wakeups(workflow)),
        is_in_worker=bool(await _consumers(parts, vhost, queue.name)),
        restarts=history.restarts,
        retries=history.retries,
        waits_for=[event for event in events if event.is_open][:count],
        earlier=max(len(events) - count, 0),
        events=events[-count:],
    )


def listed_counts(model: Model, vhost: str) -> Iterator[tuple[str, str, int]]:
    """Yield each workflow with each listed state, and how many of its runs are in this state."""
    for exchange in model.exchanges(vhost):
        if exchange.internal and records.is_history(exchange.name):
            workflow, state = records.split(exchange.name)
            yield workflow, state, len(model.bindings_from(vhost, exchange.name))


def _listed(model: Model, vhost: str, workflow: str, state: str) -> Collection[Binding]:
    return model.bindings_from(vhost, records.listing(workflow, state))


def state_of(model: Model, queue: Queue) -> str:
    """Return the state in which a run is listed."""
    for binding in model.bindings_to(queue.vhost, "queue", queue.name):
        state = records.split(binding.source)[1].upper()
        if state in records.LISTED:
            return state
    return records.IS_RUNNING


async def _histories(model: Model, vhost: str, workflow: str) -> list[Queue]:
    """Return the histories of one workflow or of all, the oldest first."""
    prefix = records.queue_of(workflow, "") if workflow else records.PREFIX
    found = []
    for place, queue in enumerate(list(model.queues(vhost))):
        if not place % (10 * ROWS_AT_ONCE):
            await trio.lowlevel.checkpoint()
        if queue.name.startswith(prefix) and "/" in queue.name and queue.shard:
            found.append(queue)
    return found


async def _consumers(parts: NodeParts, vhost: str, name: str) -> int | None:
    queue = parts.catalog.model.queue(vhost, name)
    if queue is None:
        return 0
    with trio.move_on_after(1), suppress(ControlError):
        return (await ask_actor(parts, queue, Count())).consumers
    return None


async def _reason(parts: NodeParts, queue: Queue, state: str) -> str:
    kind = records.PAUSED if state == records.IS_PAUSED else records.ENDED
    for first in (-LATEST, 1):
        for stored in reversed(await read(parts, queue, first)):
            if (record := stored.record()).kind == kind:
                return reason_in(record)
    return ""


@show_run.command()
def _print_run(target: Terminal, reply: RunSeen) -> None:
    if not target.as_json:
        target.show(
            list(map(_event_row, reply.events)), ("time", "step", "event", "state", "value")
        )
    summary = "\n".join(_summary_lines(reply)).splitlines()
    target.print_lines(reply, summary if target.is_for_people else ())


def _event_row(event: Event) -> dict[str, str]:
    value = event.error or event.value
    return {
        "time": _utc_time(event.at_ms),
        "step": event.step,
        "event": event.title,
        "state": event.state,
        "value": value if len(value) <= CELL_MAX else f"{value[: CELL_MAX - 1]}…",
    }


def _summary_lines(seen: RunSeen) -> list[str]:
    lines = [f"{seen.state}: {seen.reason}" if seen.reason else seen.state]
    if seen.earlier:
        lines.append(f"{seen.earlier} earlier events are not shown; see --count.")
    for event in seen.waits_for:
        until = f" until {_utc_time(event.due_ms)}" if event.due_ms else ""
        lines.append(f"Waiting in step {event.step}: {event.title}{until}")
    if seen.workers == 0 and seen.state in {"RUNNING", "PAUSED"}:
        lines.append(
            "No worker is available for this workflow. To continue the run, start a worker that "
            "imports the workflow."
        )
    failed = [event for event in seen.events if event.stack]
    if seen.state != "SUCCESS" and failed:
        # A step's stack shows the cause; the run's own shows only where the step was called.
        lines.append(next((one for one in reversed(failed) if one.step), failed[-1]).stack)
    return lines


def _utc_time(ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(ms / 1000, UTC):%Y-%m-%d %H:%M:%S}Z"
    except (ValueError, OverflowError, OSError):
        return str(ms)
