"""Tells users what their permissions allow, so that the page offers nothing else."""

from __future__ import annotations

from typing import Final

from leveret.broker.access import AccessRight
from leveret.management.operations.access_rules import (
    VHOST_CONTENTS_ACCESS,
    may_use,
    may_use_queue,
)
from leveret.management.operations.context import NodeContext
from leveret.management.operations.operation import operation

_RIGHTS: Final[tuple[AccessRight, ...]] = ("configure", "write", "read")


@operation(access=VHOST_CONTENTS_ACCESS, http="GET /api/queues/{vhost}/{queue}/rights")
async def show_queue_rights(context: NodeContext, vhost: str, queue: str) -> dict[str, bool]:
    """Show your permissions for a queue, and whether you may publish to the default exchange."""
    rights: dict[str, bool] = {
        right: await may_use_queue(context, vhost, queue, right) for right in _RIGHTS
    }
    return rights | {"publish": await may_use(context, vhost, "exchange", "amq.default", "write")}


@operation(access=VHOST_CONTENTS_ACCESS, http="GET /api/exchanges/{vhost}/{exchange}/rights")
async def show_exchange_rights(context: NodeContext, vhost: str, exchange: str) -> dict[str, bool]:
    """Show your permissions for an exchange."""
    return {right: await may_use(context, vhost, "exchange", exchange, right) for right in _RIGHTS}
