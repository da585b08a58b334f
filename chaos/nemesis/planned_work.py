"""Planned work on a whole cluster, as the guides describe it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from chaos.nemesis.fault import NotNow, Target

WELL_S: Final = 60.0


@asynccontextmanager
async def rolling_restart(target: Target) -> AsyncIterator[None]:
    """Each node is stopped in order and started again, as soon as the cluster is well."""
    cluster = target.cluster
    amiss = await cluster.wait_well(within_s=WELL_S)
    if amiss is not None:
        raise NotNow(f"a rolling restart needs a cluster that is well: {amiss}")
    for node in target.nodes:
        await cluster.stop(node)
        cluster.launch([node])
        if await cluster.wait_well(within_s=WELL_S) is not None:
            break  # the probes after the fault report it
    yield
