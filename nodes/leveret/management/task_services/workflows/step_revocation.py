"""Revokes the waiting tasks of a cancelled run, and those of its children.

The run's worker does that too. But if it is busy or away, another may start a task before then.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from leveret.amqp.errors import AmqpError
from leveret.catalog.model import Queue
from leveret.extensions.revocations import KEYS_MAX, Revoke
from leveret.management.operations.context import NodeContext
from leveret.management.operations.table import OperationError
from leveret.management.operations.workflows.history import is_run, load_history
from leveret.management.operations.workflows.publishing import publish_records
from leveret.management.task_services.revocations.requests import serve_revocations
from leveret.task_protocol.histories import records
from leveret.task_protocol.histories.history import History
from leveret.task_protocol.histories.records import Record
from leveret.transport import Format

TIMEOUT_S: Final = 5.0


async def revoke_steps(context: NodeContext, run: Queue) -> None:
    """Act on the cancel in a run's history. Whatever fails here is left to the run's worker."""
    if not context.services.supports_format(Format.RUN_STATES):
        return
    with trio.move_on_after(TIMEOUT_S), suppress(OperationError, AmqpError):
        runs = [(run, await load_history(context, run))]
        seen = {run.uid}
        while runs:
            parent, history = runs.pop()
            steps = list(_cancelled_steps(history))
            ids = [key for step, key in steps if step.step == "task"]
            for start in range(0, len(ids), KEYS_MAX):
                await serve_revocations(context, run.vhost, Revoke(ids[start : start + KEYS_MAX]))
            context.runs_with_revocations.add(run.vhost, [parent.name])
            for step, key in steps:
                name = records.history_queue_name(step.name, step.child or key)
                child = context.catalog.model.queue(run.vhost, name)
                if child is None or child.uid in seen or not is_run(context, child):
                    continue
                seen.add(child.uid)
                child_history = await load_history(context, child)
                # Anybody who may write to the parent can name any run as its child.
                if child_history.start and child_history.start.reply_to == parent.name:
                    child_history.add(await _cancel_child(context, history, child, key))
                    runs.append((child, child_history))


def _cancelled_steps(history: History) -> Iterator[tuple[Record, str]]:
    """Yield the first record and the key of each open task or child that a cancel has hit."""
    cancels = [event.position for event in history.events if event.kind == records.CANCEL]
    if not cancels or history.end_record is not None:
        return
    forced = history.forced_cancel
    for step_id, step in history.steps.items():
        is_open = step_id not in history.results and step_id not in history.closed_steps
        is_hit = (step.reason == records.CANCELLABLE and step.after < cancels[-1]) or (
            forced is not None and step.after < forced.position
        )
        if is_open and is_hit and step.step in {"task", "workflow"}:
            yield step, history.step_key(step_id)


async def _cancel_child(context: NodeContext, parent: History, child: Queue, key: str) -> Record:
    cancel = records.cancel_record(
        is_forced=parent.forced_cancel is not None, terminates=parent.terminating_cancel is not None
    )
    cancel.id = records.child_cancel_id(key, cancel.name + cancel.reason)
    cancel.run = child.name
    wakeups = records.wakeup_queue_name(records.split_history_queue_name(child.name)[0])
    await publish_records(context, child.vhost, [cancel], child.name, wakeups)
    return cancel
