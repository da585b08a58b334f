"""Lists the periodic tasks, from the statuses that their schedulers have stored."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec
import trio

from leveret.actors import paced
from leveret.amqp.delivery import Record
from leveret.broker.queues.actions.criteria import CriteriaMatcher, SearchCriteria
from leveret.broker.queues.actions.search import SearchStep
from leveret.management.operations.access_rules import ReadableQueueAccess
from leveret.management.operations.catalog_access import read_catalog_requiring
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import CommandTarget, VhostArgument, operation
from leveret.management.operations.problems.failure_records import header_text
from leveret.management.operations.queues.leaders import call_queue_leader, run_as_leader
from leveret.management.operations.rows import format_utc_time
from leveret.task_protocol.names import SCHEDULE_QUEUE_PREFIX
from leveret.task_protocol.periodic import STATUS_HEADER, PeriodicStatus

SUBJECT: Final = "Periodic tasks"


class PeriodicTask(PeriodicStatus, frozen=True, kw_only=True):
    """A periodic task, and the queue that holds its app's schedule."""

    vhost: str
    queue: str
    app: str


class _StatusCollector(CriteriaMatcher):
    def __init__(self) -> None:
        super().__init__(SearchCriteria())
        self.latest: dict[str, PeriodicStatus] = {}

    def matches(self, record: memoryview, arrived_ms: int | None) -> bool:
        if text := header_text(Record(record).header, STATUS_HEADER):
            with suppress(ValueError, RecursionError):  # anybody may write to the queue
                status = msgspec.json.decode(text, type=PeriodicStatus)
                self.latest[status.name] = status
        return super().matches(record, arrived_ms)


@operation(access=ReadableQueueAccess(), http="GET /api/periodic-tasks/{vhost}")
async def list_periodic_tasks(context: NodeContext, vhost: VhostArgument) -> list[PeriodicTask]:
    """List the periodic tasks, with their last and next run."""
    await read_catalog_requiring(context, vhost=vhost)
    rows: list[PeriodicTask] = []
    async for queue in paced(list(context.services.queues_without_histories.values())):
        if queue.vhost == vhost and context.services.system_queues.get(queue.uid) == "schedule":
            app = queue.name.removeprefix(SCHEDULE_QUEUE_PREFIX)
            rows += (
                PeriodicTask(**msgspec.structs.asdict(one), vhost=vhost, queue=queue.name, app=app)
                for one in await call_queue_leader(context, queue, read_local_statuses)
            )
    return sorted(rows, key=lambda row: (row.app, row.name))


@operation(name="node periodic_statuses")
async def read_local_statuses(context: NodeContext, uid: int) -> list[PeriodicStatus]:
    """Return the statuses in a schedule's queue that this node leads."""
    collector = _StatusCollector()
    after = 0
    until = None
    while until is None or after < until:
        search = SearchStep(
            collector, after=after, until=until, count=0, body_bytes=0, is_replicated=True
        )
        step = await run_as_leader(context, uid, search)
        after = step.last
        until = step.until
        await trio.lowlevel.checkpoint()
    return list(collector.latest.values())


@list_periodic_tasks.command()
def _print_periodic_tasks(target: CommandTarget, reply: list[PeriodicTask]) -> None:
    rows = [
        {
            **msgspec.structs.asdict(one),
            "last_run": one.last_run_ms and format_utc_time(one.last_run_ms),
            "next_run": one.next_run_ms and format_utc_time(one.next_run_ms),
        }
        for one in reply
    ]
    target.print_table(rows, ("app", "name", "task", "schedule", "last_run", "next_run"))
