"""Finds the periodic tasks that their scheduler can't send."""

from __future__ import annotations

from contextlib import suppress

from leveret.amqp.delivery import Record
from leveret.broker.queues.replicated.state import QueueState
from leveret.catalog.model import Queue
from leveret.management.operations.context import NodeContext
from leveret.management.operations.problem_state import Problem, UnsentEntries
from leveret.management.operations.queues.schedules import scan, status_in
from leveret.node.operations.errors import OperationError
from leveret.task_protocol.names import SCHEDULE_QUEUE_PREFIX
from leveret.task_protocol.periodic import PeriodicStatus


async def unsent_entry_problems(
    context: NodeContext, queue: Queue, state: QueueState
) -> list[Problem]:
    """Return one problem for all such entries of a schedule. Each status is read only once."""
    after, unsent = context.problems.unsent_entries.get(queue.uid, (0, {}))
    new: list[PeriodicStatus] = []

    def visit(record: Record) -> bool:
        status = status_in(record)
        if status is None or not status.problem:
            return False
        new.append(status)
        return True

    with suppress(OperationError):  # another node has become the leader
        sequences, after = await scan(context, queue.uid, visit, after)
        unsent = unsent | dict(zip(sequences, new, strict=False))
    # The scheduler acknowledges a status when it replaces it.
    unsent = {sequence: one for sequence, one in unsent.items() if _is_live(state, sequence)}
    context.problems.unsent_entries[queue.uid] = UnsentEntries(after, unsent)
    if not unsent:
        return []
    app = queue.name.removeprefix(SCHEDULE_QUEUE_PREFIX)
    first = min(unsent.values(), key=lambda one: one.name)
    others = len({one.name for one in unsent.values()}) - 1
    # An entry's name may show its arguments, which not everybody may see.
    text = f'The scheduler of app "{app}" cannot send the periodic task {first.task}'
    text += f", and {others:,} more." if others else "."
    remedy = "`leveret ctl list_periodic_tasks` shows why. Make room if a queue is full."
    return [Problem("periodic_task_unsent", app, text, remedy, queue.vhost)]


def _is_live(state: QueueState, sequence: int) -> bool:
    return next((found for found, _ in state.live_from(sequence)), None) == sequence
