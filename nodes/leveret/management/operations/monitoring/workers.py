"""Lists Leveret's task workers, from what the nodes know about their connections."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from leveret.broker.access import ResourceRefused
from leveret.broker.clients.worker_roster import WorkerInfo
from leveret.broker.outside_users import settle
from leveret.management.operations.access_rules import VHOST_CONTENTS_ACCESS
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import CommandTarget, VhostArgument, operation
from leveret.management.operations.replies import ClusterListing
from leveret.management.operations.rows import format_utc_time
from leveret.node.operations.catalog_access import vhost_not_found
from leveret.node.operations.cluster_wide import call_all_nodes
from leveret.node.operations.errors import OperationError
from leveret.node.operations.table import SUPERUSER, current_principal
from leveret.task_protocol.events import EXCHANGE

SUBJECT: Final = "Queues, exchanges and clients"
RPC_TIMEOUT_S: Final = 2.0


async def check_may_see_workers(context: NodeContext, vhost: str) -> None:
    """Raise `OperationError` unless the user of the current request may read workers' events."""
    if (principal := current_principal.get()) is SUPERUSER:
        return
    user = principal.subject
    check = context.access.check_resource
    try:
        await settle(user, lambda: check(user, vhost, "exchange", EXCHANGE, "read"))
    except ResourceRefused as error:
        raise OperationError("forbidden", str(error)) from None


@operation(access=VHOST_CONTENTS_ACCESS, http_equivalent="GET /api/tasks/{vhost}")
async def list_workers(context: NodeContext, vhost: VhostArgument) -> ClusterListing[WorkerInfo]:
    """List Leveret's task workers, including silent and recently lost ones.

    A silent worker is connected, but has sent nothing for 3 s. A lost worker has disconnected
    without stopping, and stays in the list for 10 minutes.

    Examples:
      leveret ctl list_workers
      leveret ctl list_workers -p shop --json
    """
    if context.catalog.model.vhost(vhost) is None:
        raise vhost_not_found(vhost)
    await check_may_see_workers(context, vhost)
    replies, silent = await call_all_nodes(
        context, local_workers, timeout_s=RPC_TIMEOUT_S, vhost=vhost
    )
    known = [worker for reply in replies.values() for worker in reply]
    # A worker may have come back, also through another node, so only its last connection counts.
    known.sort(key=lambda worker: (worker.name, worker.disconnected_ms or math.inf))
    latest = {worker.name: worker for worker in known}
    rows = [
        worker
        for worker in known
        if worker.disconnected_ms is None
        or (worker.state == "lost" and worker is latest[worker.name])
    ]
    return ClusterListing(rows=rows, silent=silent)


@operation(name="node workers")
async def local_workers(context: NodeContext, vhost: str) -> list[WorkerInfo]:
    """Return the workers that are this node's clients, or recently were."""
    roster = context.services.workers
    return [one for one in (*roster.connected(), *roster.departed()) if one.vhost == vhost]


@list_workers.command()
def _print_workers(target: CommandTarget, reply: ClusterListing[WorkerInfo]) -> None:
    rows = [
        {
            **msgspec.structs.asdict(one),
            "last_heard": one.last_heard_ms and format_utc_time(one.last_heard_ms),
        }
        for one in reply.rows
    ]
    target.print_table(rows, ("name", "state", "last_heard", "held_calls"))
    target.warn_unresponsive(reply.silent, "the list may lack some workers")
