"""Finds out whether the tasks that workflow runs wait for still exist."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec
import trio

from leveret.actors import paced
from leveret.extensions.resumption import digest_of
from leveret.jobs.context import JobContext
from leveret.node.operations.cluster_wide import call_all_nodes
from leveret.node.operations.operation import node_operation
from leveret.task_protocol.names import LEASE_EXCHANGE
from leveret.task_protocol.work_reports import RUNNING_GROUP, WorkReport

RPC_TIMEOUT_S: Final = 5.0
SCAN_TIMEOUT_S: Final = 3.0
IDS_PER_REQUEST: Final = 10_000


class QueuedTasks(msgspec.Struct, frozen=True):
    """The IDs that a node has found in the queues that it leads."""

    found: list[str]
    groups: list[int]
    """The Raft groups whose queues it has searched completely."""


@node_operation("node find_step_tasks")
async def find_local_step_tasks(context: JobContext, ids: list[str]) -> QueuedTasks:
    """Return those of the task IDs that a queue of this node has, or knows to be running."""
    index = context.step_tasks
    groups = []
    announced: set[bytes] = set()
    with trio.move_on_after(SCAN_TIMEOUT_S):
        led = [number for number, one in context.services.logs.shards.items() if one.is_leader]
        await index.update()
        announced = await _announced_digests(context)
        groups = led
    found = [id_ async for id_ in paced(ids) if index.has_task(id_) or digest_of(id_) in announced]
    return QueuedTasks(found, groups)


async def _announced_digests(context: JobContext) -> set[bytes]:
    digests: set[bytes] = set()
    async for uid in paced(list(context.services.queues_without_histories)):
        state = context.services.queue_state(uid)
        if state is not None and state.sessions is not None:
            digests |= state.sessions.announced_digests()
    return digests


def leased_tasks(context: JobContext) -> set[str]:
    """Return the running tasks whose workers have taken a lease, as they can't announce them."""
    model = context.catalog.model
    return {
        lease.routing_key.rpartition(".")[0]
        for vhost in model.vhosts()
        for lease in model.bindings_from(vhost.name, LEASE_EXCHANGE)
    }


async def running_groups(context: JobContext) -> set[str]:
    """Return the groups of which a worker reports a long task."""
    model = context.catalog.model
    return {
        report.id
        for vhost in list(model.vhosts())
        async for lease in paced(list(model.bindings_from(vhost.name, LEASE_EXCHANGE)))
        if (report := WorkReport.from_key(lease.routing_key)) and report.kind == RUNNING_GROUP
    }


async def missing_tasks(context: JobContext, ids: Collection[str]) -> set[str]:
    """Return the tasks that are neither in a queue nor running. If in doubt, a task exists."""
    missing = set(ids) - leased_tasks(context)
    groups = {group.group_id for group in context.groups if group.group_id}
    unleased = sorted(missing)
    for start in range(0, len(unleased), IDS_PER_REQUEST):
        replies, _ = await call_all_nodes(
            context,
            find_local_step_tasks,
            timeout_s=RPC_TIMEOUT_S,
            ids=unleased[start : start + IDS_PER_REQUEST],
        )
        if not groups <= {group for reply in replies.values() for group in reply.groups}:
            return set()
        missing.difference_update(*(reply.found for reply in replies.values()))
    return missing
