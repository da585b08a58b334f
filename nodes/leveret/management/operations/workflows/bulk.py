"""Resumes or cancels many workflow runs."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Final, Literal

import click
import trio

from leveret.actors import paced
from leveret.management.operations.access_rules import VhostAccess, may_use_queue
from leveret.management.operations.bulk import (
    BATCH_TIME_LIMIT_S,
    BULK_OPTIONS,
    BatchLimit,
    BatchResult,
    Cursor,
    batch_request,
    confirm_and_apply,
    repeat_through_failover,
)
from leveret.management.operations.catalog_access import read_catalog_requiring
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import (
    CommandTarget,
    Option,
    OptionalArgument,
    VhostArgument,
    operation,
)
from leveret.management.operations.table import OperationError
from leveret.task_protocol.bulk import BATCH_MAX, Selection
from leveret.task_protocol.histories import records

from .control import cancel_run, resume_run
from .runs import history_queues, listed_run_state

SUBJECT: Final = "Workflows"
ENDPOINT: Final = "/api/workflow-batches/{vhost}"


@operation(access=VhostAccess(), http=f"GET {ENDPOINT}")
async def run_batch(
    context: NodeContext,
    vhost: VhostArgument,
    state: Literal["running", "paused", "failure"],
    workflow: Annotated[str | None, OptionalArgument()] = None,
    *,
    text: Annotated[str, Option("Only runs whose ID contains this text.")] = "",
    action: Literal["count", "resume", "cancel"] = "count",
    cursor: str = "",
    limit: BatchLimit = BATCH_MAX,
) -> BatchResult:
    """Count a [batch](../guides/failed-tasks.md#over-http) of the runs that you may change."""
    model = await read_catalog_requiring(context, vhost=vhost)
    position = Cursor.parse(cursor) if cursor else Cursor(0, model.next_queue_uid - 1, 0)
    queues = await history_queues(context, vhost, workflow or "")
    remaining = {one.uid: one for one in queues if position.after < one.uid <= position.until}
    result, last = BatchResult(), position.until
    deadline_s = trio.current_time() + BATCH_TIME_LIMIT_S
    async for uid in paced(sorted(remaining)):
        queue = remaining[uid]
        name, run = records.split_history_queue_name(queue.name)
        if (
            text.lower() in run.lower()
            and listed_run_state(model, queue) == state.upper()
            and await may_use_queue(context, vhost, queue.name, "write")
        ):
            result.matched += 1
            if action != "count":
                change = partial(_change_run, context, action, vhost, name, run)
                result.changed += (await repeat_through_failover(change))[0]
        if result.changed >= limit or trio.current_time() >= deadline_s:
            last = uid
            break
    position.describe(result, last)
    return result


run_batch.variant(
    "resume_runs", text="Resume a batch of runs.", http=f"POST {ENDPOINT}/resume", action="resume"
)
run_batch.variant(
    "cancel_runs", text="Cancel a batch of runs.", http=f"POST {ENDPOINT}/cancel", action="cancel"
)


async def _change_run(context: NodeContext, action: str, vhost: str, name: str, run: str) -> bool:
    """Return False if the run has ended or expired meanwhile."""
    try:
        if action == "resume":
            await resume_run(context, vhost, name, run)
        else:
            await cancel_run(context, vhost, name, run)
    except OperationError as error:
        if error.kind not in {"refused", "not_found"}:
            raise
        return False
    return True


def _state_option(*states: str) -> click.Option:
    return click.Option(
        ["--state"], type=click.Choice(states), required=True, help="The state of the runs."
    )


@run_batch.command(_state_option("failure", "paused"), *BULK_OPTIONS)
def resume_runs(target: CommandTarget, rate: int, **filters: Any) -> None:  # noqa: ANN401 - click's
    """Continue all failed or all paused runs, without repeating a completed step.

    Examples:
      leveret ctl resume_runs shop.order --state failure --rate 20
    """
    selection = Selection([batch_request(target, run_batch, **filters)])
    confirm_and_apply(target, selection, "resume", rate, "runs", "resumed")


@run_batch.command(_state_option("running", "paused"), *BULK_OPTIONS)
def cancel_runs(target: CommandTarget, rate: int, **filters: Any) -> None:  # noqa: ANN401
    """Cancel all running or all paused runs.

    Examples:
      leveret ctl cancel_runs shop.order --state running --text test-
    """
    selection = Selection([batch_request(target, run_batch, **filters)])
    confirm_and_apply(target, selection, "cancel", rate, "runs", "asked to cancel")
