"""Operations that list workflows and their runs, and show one run's timeline."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Annotated, Final, Literal

import msgspec
import trio

from leveret.actors import paced
from leveret.broker.queues.messages import GetCounts
from leveret.broker.run_places import lacks_place, limits_of_run
from leveret.catalog.model import Binding, CatalogModel, Queue
from leveret.jobs.calls.labels import LabelFilter, run_labels
from leveret.jobs.calls.records import summarize_record
from leveret.jobs.workflows.history import is_run, load_history_with_past, read_history_messages
from leveret.jobs.workflows.listed_state import listed_run_state
from leveret.jobs.workflows.waiting import find_waits
from leveret.management.operations.access_rules import ReadableQueueAccess, WorkflowRunAccess
from leveret.management.operations.context import NodeContext
from leveret.management.operations.labels import LABEL_OPTION, WrittenLabels, read_labels
from leveret.management.operations.operation import (
    CommandTarget,
    Option,
    OptionalArgument,
    VhostArgument,
    operation,
)
from leveret.management.operations.rows import format_utc_time
from leveret.node.operations.catalog_access import read_catalog_requiring
from leveret.node.operations.cluster_wide import call_all_nodes
from leveret.node.operations.errors import OperationError
from leveret.node.operations.leaders import ask_queue_actor
from leveret.node.operations.permissions import may_use_queue
from leveret.node.plurals import Count, agree
from leveret.task_protocol.histories import names, run_states
from leveret.task_protocol.histories.progress import StepGroup, Wait, group_steps, place_wait
from leveret.task_protocol.histories.records import Ended, Paused
from leveret.task_protocol.histories.timeline import Event, failure_reason, timeline
from leveret.task_protocol.labels import Labels, format_labels
from leveret.task_protocol.record_summary import RecordSummary, describe_record

from .lookup import find_run
from .times import local_run_times

SUBJECT: Final = "Workflows"
RUNS_SEARCHED_MAX: Final = 10_000
"""How many of the oldest running runs the filter `waits_for` reads."""
OPEN_STATE: Final = "open"
RUN_STATES: Final = (
    OPEN_STATE,
    *(state.lower() for state in (*run_states.OPEN_STATES, *run_states.ENDED_STATES)),
)
_STATES_WITH_REASON: Final = frozenset({run_states.PAUSED, run_states.FAILURE})
RUNS_WITH_REASON_MAX: Final = 100
"""A listing shows why a workflow run is paused or has failed, but only for this many runs. Finding
the reason is expensive, because the run's history must be read."""
REASONS_TIMEOUT_S: Final = 3.0
RUNS_WITH_TIMES_MAX: Final = 1_000
TIMES_TIMEOUT_S: Final = 1.5
SIGNAL_IDS_MAX: Final = 5
EVENTS_MAX: Final = 200
REASON_TAIL_RECORDS: Final = 8
"""The number of records at the end of a history that are searched first for the reason why a run
paused or failed."""
CELL_LENGTH_MAX = 60
"""The maximum number of characters of a value to show in a table cell. This limit doesn't apply to
JSON output."""


class WorkflowInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A workflow and its run counts. `workers` is None if its queue has no leader."""

    vhost: str
    workflow: str
    queue: str
    workers: int | None
    running: int
    paused: int
    failure: int
    success: int
    cancelled: int = 0
    waiting: int = 0


class RunSummary(msgspec.Struct, kw_only=True):
    """A run in a listing. `reason` says why it is paused or has failed."""

    vhost: str
    workflow: str
    run: str
    queue: str
    state: str
    reason: str = ""
    labels: Labels = {}
    started_ms: int | None = None
    """When the run started, in milliseconds since 1970. None if that is unknown."""
    ended_ms: int | None = None
    duration_s: float | None = None
    """How long the run took, or has been open."""
    waits: list[Wait] | None = None
    """The waits of an open run. The list is empty if the run only works, and None if unknown."""
    record: RecordSummary = msgspec.field(default_factory=RecordSummary)
    """The log lines and the output of the run and its steps."""
    may_change: bool = True
    """Whether the user may signal, cancel, retry or resume the run."""

    def set_times(self, started_ms: int | None, ended_ms: int | None, now_ms: int) -> None:
        """Set the times. An open run has no end, even if it ended before a retry."""
        is_open = self.state in run_states.OPEN_STATES
        self.started_ms = started_ms
        self.ended_ms = None if is_open else ended_ms
        if started_ms and (until_ms := now_ms if is_open else ended_ms):
            self.duration_s = max(until_ms - started_ms, 0) / 1000


class RunDetails(RunSummary, kw_only=True):
    """A run with its latest timeline events. `earlier` counts the omitted events."""

    workers: int | None
    is_in_worker: bool
    is_stuck: bool = False
    """Whether a node has paused the run, because nothing would wake it up."""
    warnings: list[str] = []
    """The reports of steps that got other arguments in a replay than before."""
    restarts: int
    retries: int
    waits_for: list[Event]
    earlier: int
    events: list[Event]
    groups: list[StepGroup] = []
    failed_steps: list[Event] = []
    """The first steps of `groups` that have failed."""
    before_retry: list[Event] = []
    """The latest steps that a retry has made the run forget. Their effects remain."""


@operation(
    access=ReadableQueueAccess(),
    http="GET /api/workflows/{vhost}",
    columns=(
        *("workflow", "workers", "running", "paused"),
        *("failure", "success", "cancelled", "waiting"),
    ),
)
async def list_workflows(context: NodeContext, vhost: VhostArgument) -> list[WorkflowInfo]:
    """List the workflows with their workers, and count each workflow's runs by state."""
    model = await read_catalog_requiring(context, vhost=vhost)
    totals = Counter({name: 0 for name, _, _ in run_counts_by_state(model, vhost)})
    waiting = Counter[str]()
    async for queue in paced(await history_queues(context, vhost, "")):
        name, _ = names.split_history_queue_name(queue.name)
        totals[name] += 1
        waiting[name] += is_waiting(model, queue)
    rows = []
    for name, total in sorted(totals.items()):
        paused, failure, success, cancelled = (
            len(_runs_in_state(model, vhost, name, one)) for one in run_states.LISTED_STATES
        )
        rows.append(
            WorkflowInfo(
                vhost=vhost,
                workflow=name,
                queue=names.wakeup_queue_name(name),
                workers=await _consumer_count(context, vhost, names.wakeup_queue_name(name)),
                running=max(total - paused - failure - success - cancelled - waiting[name], 0),
                paused=paused,
                failure=failure,
                success=success,
                cancelled=cancelled,
                waiting=waiting[name],
            )
        )
    return rows


@operation(
    access=ReadableQueueAccess(),
    http="GET /api/workflow-runs/{vhost}",
)
async def list_runs(
    context: NodeContext,
    vhost: VhostArgument,
    workflow: Annotated[str | None, OptionalArgument()] = None,
    state: Annotated[str, Option(f"Only runs in this state: {', '.join(RUN_STATES)}.")] = "",
    text: Annotated[str, Option("Only runs whose ID contains this text.")] = "",
    count: Annotated[int, Option("How many runs to list; 0 lists all.")] = RUNS_WITH_REASON_MAX,
    *,
    waits_for: Literal["", "signal", "timer", "task", "child", "turn", "worker"] = "",
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0,
    labels: WrittenLabels = "",
) -> list[RunSummary]:
    """List the runs of all workflows or of one workflow, newest first.

    A run that is paused or has failed comes with the reason. Open runs are waiting for a place in
    a limit, running or paused.

    Examples:
      leveret ctl list_runs --state paused
      leveret ctl list_runs --label document=42
      leveret ctl list_runs shop.order --text order-7
    """
    state = state.strip().lower()
    if state not in {"", *RUN_STATES}:
        raise OperationError(
            "refused",
            f'"{state}" is not a state of a workflow run; use one of: {", ".join(RUN_STATES)}',
        )
    if count < 0:
        raise OperationError("refused", f"count must be 0 or more, not {count}")
    wanted = run_states.OPEN_STATES if state == OPEN_STATE else (state.upper(),)
    model = await read_catalog_requiring(context, vhost=vhost)
    found: list[tuple[Queue, RunSummary]] = []
    label_filter = LabelFilter(read_labels(labels))
    async for queue in paced(reversed(await history_queues(context, vhost, workflow or ""))):
        if not label_filter.matches_run(queue):
            continue
        name, run = names.split_history_queue_name(queue.name)
        if text.strip().lower() not in run.lower():
            continue
        listed = shown_run_state(model, queue)
        # Runs that the user may not read must not fill the page.
        if (not state or listed in wanted) and await may_use_queue(
            context, vhost, queue.name, "read"
        ):
            row = RunSummary(vhost=vhost, workflow=name, run=run, queue=queue.name, state=listed)
            row.labels = run_labels(queue)
            if listed == run_states.WAITING:
                row.waits = [place_wait(limits_of_run(queue))]
            found.append((queue, row))
            if count and len(found) == offset + count and not waits_for:
                break
    if not waits_for:
        del found[:offset]
    running = [(queue, row) for queue, row in found if row.state == run_states.RUNNING]
    asked = running[-RUNS_SEARCHED_MAX:] if waits_for else running[:RUNS_WITH_REASON_MAX]
    waits = await find_waits(context, [queue.uid for queue, _ in asked])
    for queue, row in asked:
        row.waits = waits.get(queue.uid)
    if waits_for:  # Runs that weren't read may match too, so they follow.
        found = [
            (queue, row)
            for queue, row in asked
            if any(wait.kind == waits_for for wait in row.waits or ())
        ]
        found += [(queue, row) for queue, row in running if row.waits is None]
        found = found[offset : offset + count if count else None]
    async for queue, row in paced(found):
        row.may_change = await may_use_queue(context, vhost, queue.name, "write")
    rows = {queue.uid: row for queue, row in found[:RUNS_WITH_TIMES_MAX]}
    replies, _ = await call_all_nodes(
        context, local_run_times, timeout_s=TIMES_TIMEOUT_S, uids=list(rows)
    )
    for uid, started_ms, ended_ms in (one for times in replies.values() for one in times):
        rows[uid].set_times(started_ms, ended_ms, context.services.now_ms())
    with trio.move_on_after(REASONS_TIMEOUT_S):
        for queue, row in found[:RUNS_WITH_REASON_MAX]:
            if row.state in _STATES_WITH_REASON:
                with suppress(OperationError):
                    reason = await _read_failure_reason(context, queue, row.state)
                    row.reason = reason.partition("\n")[0]
    return [row for _, row in found]


@operation(
    access=WorkflowRunAccess(run="read"), http="GET /api/workflow-runs/{vhost}/{workflow}/{run}"
)
async def show_run(
    context: NodeContext,
    vhost: VhostArgument,
    workflow: str,
    run: str,
    count: Annotated[
        int, Option("How many of the latest events to show.", value_range=(1, None))
    ] = EVENTS_MAX,
    *,
    grouped: bool = False,
) -> RunDetails:
    """Show the details of a run: its history, what it is waiting for, and any error's traceback.

    Examples:
      leveret ctl show_run shop.order order-7
    """
    if count < 1:
        raise OperationError("refused", f"count must be at least 1, not {count}")
    queue = await find_run(context, vhost, workflow, run)
    workflow, run = names.split_history_queue_name(queue.name)
    history, before_retry = await load_history_with_past(context, queue)
    events = timeline(history)
    groups = group_steps(events)[:count]
    counted = {(group.kind, group.name) for group in groups}
    failed = [
        event
        for event in events
        if event.state in {"failed", "timed out"} and (event.kind, event.name) in counted
    ]
    if grouped:  # The page shows only the counts of these steps, and their failures.
        events = [event for event in events if (event.kind, event.name) not in counted]
    last = history.pause_record if history.end_record is None else history.end_record
    details = RunDetails(
        vhost=vhost,
        workflow=workflow,
        run=run,
        queue=queue.name,
        state=history.state,
        labels=run_labels(queue),
        reason=failure_reason(last) if last and history.state in _STATES_WITH_REASON else "",
        warnings=[one.body.decode(errors="replace") for one in history.warnings.values()][:count],
        workers=await _consumer_count(context, vhost, names.wakeup_queue_name(workflow)),
        is_in_worker=bool(await _consumer_count(context, vhost, queue.name)),
        is_stuck=isinstance(last, Paused) and last.is_stuck,
        restarts=history.restart_count,
        retries=history.retry_count,
        waits_for=[event for event in events if event.is_open][:count],
        earlier=max(len(events) - count, 0),
        events=events[-count:],
        groups=groups,
        failed_steps=failed[:count],
        before_retry=before_retry[-count:],
        may_change=await may_use_queue(context, vhost, queue.name, "write"),
    )
    if history.state == run_states.RUNNING and lacks_place(context.catalog.model, queue):
        details.state = run_states.WAITING
        details.waits = [place_wait(limits_of_run(queue))]
    if history.start is not None:
        record_id = names.progress_key(history.start.id)
        details.record = await summarize_record(context, vhost, record_id, is_run=True)
    start_ms = history.start.at_ms if history.start else None
    end_ms = history.end_record.at_ms if history.end_record else None
    details.set_times(start_ms, end_ms, context.services.now_ms())
    return details


def run_counts_by_state(model: CatalogModel, vhost: str) -> Iterator[tuple[str, str, int]]:
    """Yield (workflow, state, number of runs) for each state that the catalog tracks."""
    for exchange in model.exchanges(vhost):
        if exchange.internal and names.is_history_queue(exchange.name):
            workflow, state = names.split_history_queue_name(exchange.name)
            if state.upper() in run_states.LISTED_STATES:
                yield workflow, state, len(model.bindings_from(vhost, exchange.name))


def _runs_in_state(
    model: CatalogModel, vhost: str, workflow: str, state: str
) -> Collection[Binding]:
    return model.bindings_from(vhost, names.listing_exchange_name(workflow, state))


def is_waiting(model: CatalogModel, queue: Queue) -> bool:
    """Return whether a run waits for its place in a limit."""
    return lacks_place(model, queue) and listed_run_state(model, queue) == run_states.RUNNING


def shown_run_state(model: CatalogModel, queue: Queue) -> str:
    """Like `listed_run_state`, but tell the waiting runs from the running ones."""
    return run_states.WAITING if is_waiting(model, queue) else listed_run_state(model, queue)


async def history_queues(context: NodeContext, vhost: str, workflow: str) -> list[Queue]:
    """Return the history queues of one workflow or of all, oldest first."""
    prefix = names.history_queue_name(workflow, "") if workflow else names.QUEUE_PREFIX
    return [
        queue
        async for queue in paced(list(context.catalog.model.queues(vhost)))
        if queue.name.startswith(prefix) and is_run(context, queue)
    ]


async def _consumer_count(context: NodeContext, vhost: str, name: str) -> int | None:
    queue = context.catalog.model.queue(vhost, name)
    if queue is None:
        return 0
    with trio.move_on_after(1), suppress(OperationError):
        return (await ask_queue_actor(context, queue, GetCounts())).consumers
    return None


async def _read_failure_reason(context: NodeContext, queue: Queue, state: str) -> str:
    wanted = Paused if state == run_states.PAUSED else Ended
    for first in (-REASON_TAIL_RECORDS, 1):
        for stored in reversed(await read_history_messages(context, queue, first)):
            if isinstance(record := stored.to_record(), wanted):
                return failure_reason(record)
    return ""


@list_runs.command(LABEL_OPTION, without=("waits_for", "offset"))
def _print_runs(target: CommandTarget, reply: list[RunSummary]) -> None:
    # Scripts read the columns by position, so they get only the first four.
    columns = ["workflow", "run", "state", "reason", "started", "duration_s"]
    if target.as_json or any(run.labels for run in reply):
        columns.append("labels")
    rows = [
        msgspec.structs.asdict(run)
        | {"started": run.started_ms and format_utc_time(run.started_ms)}
        | {"labels": run.labels if target.as_json else format_labels(run.labels)}
        for run in reply
    ]
    target.print_table(rows, columns if target.as_json or target.is_table_output else columns[:4])


@show_run.command(without=("grouped",))
def _print_run(target: CommandTarget, reply: RunDetails) -> None:
    if not target.as_json:
        target.print_table(
            list(map(_event_row, reply.events)), ("time", "step", "event", "state", "value")
        )
    summary = "\n".join(_summary_lines(reply)).splitlines()
    step_names = {one.key: f"step {one.step}" for one in [*reply.before_retry, *reply.events]}
    summary += describe_record(reply.record, step_names)
    target.print_lines(reply, summary if target.is_table_output else ())


def _event_row(event: Event) -> dict[str, str]:
    value = event.error or event.value
    return {
        "time": format_utc_time(event.at_ms),
        "step": event.step,
        "event": event.title,
        "state": event.state,
        "value": value if len(value) <= CELL_LENGTH_MAX else f"{value[: CELL_LENGTH_MAX - 1]}…",
    }


def _summary_lines(details: RunDetails) -> list[str]:
    lines = [f"{details.state}: {details.reason}" if details.reason else details.state]
    if details.labels:
        lines.append(f"Labels: {format_labels(details.labels)}")
    lines += (f"Warning: {text}" for text in details.warnings)
    if details.earlier:
        lines.append(
            f"{Count(details.earlier, 'earlier events')} "
            f"{agree(details.earlier, 'is', 'are')} not shown; see --count."
        )
    lines += (
        f"Before a retry, step {event.step} was done: {event.title}"
        for event in details.before_retry
        if event.state == "done" and event.key
    )
    for event in details.waits_for:
        until = f" until {format_utc_time(event.due_ms)}" if event.due_ms else ""
        lines.append(f"Waiting in step {event.step}: {event.title}{until}")
    lines += (f"Waiting for a place in: {wait.name}" for wait in details.waits or ())
    if details.workers == 0 and details.state in run_states.OPEN_STATES:
        lines.append(
            "No worker is available for this workflow. To continue the run, start a worker that "
            "imports the workflow."
        )
    if details.state in _STATES_WITH_REASON:
        signals = [event for event in details.events if event.signal_id and not event.state]
        lines += (
            f"Signal {event.name} ({event.value[:CELL_LENGTH_MAX]}) has the ID {event.signal_id}"
            for event in signals[-SIGNAL_IDS_MAX:]
        )
    failed = [event for event in details.events if event.stack]
    if details.state not in {run_states.SUCCESS, run_states.CANCELLED} and failed:
        # Prefer a step's traceback, which shows the cause. The run's own traceback shows only where
        # the step was called.
        lines.append(next((one for one in reversed(failed) if one.step), failed[-1]).stack)
    return lines
