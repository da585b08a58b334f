"""Reads when runs started and ended, for a listing, without starting their queues' actors."""

from __future__ import annotations

from itertools import islice
from typing import Final, NamedTuple

from leveret.actors import paced
from leveret.jobs.workflows.history import read_local_record
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation
from leveret.task_protocol.histories.records import Ended, Start

RECORDS_READ_MAX: Final = 8
"""The number of records at each end of a history that are searched for its start and its end."""


class RunTimes(NamedTuple):
    """When a run started and last ended, in milliseconds since 1970, or None if unknown."""

    uid: int
    started_ms: int | None
    ended_ms: int | None


@operation(name="node run_times")
async def local_run_times(context: NodeContext, uids: list[int]) -> list[RunTimes]:
    """Return the times of those runs whose histories this node leads."""
    logs = context.services.logs
    found = []
    async for uid in paced(uids):
        queue = context.catalog.model.queue_by_uid(uid)
        if queue is None or not logs.is_leader_of(queue) or (state := logs.state(queue)) is None:
            continue
        head = islice(state.live_from(1), RECORDS_READ_MAX)
        tail = list(state.live_from(state.nth_live(max(state.live_count - RECORDS_READ_MAX, 0))))
        times = []
        for wanted, places in ((Start, head), (Ended, reversed(tail))):
            read = (read_local_record(context, queue, location) for _, location in places)
            times.append(next((one.at_ms for one in read if isinstance(one, wanted)), None))
        found.append(RunTimes(uid, *times))
    return found
