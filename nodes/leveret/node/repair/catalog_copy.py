"""Keeps the definitions of a node without others twice: in the journal and in a snapshot."""

from __future__ import annotations

from typing import Final

import trio

from leveret.catalog import Catalog
from leveret.consensus import Replicas

DELAY_S: Final = 5.0
STATE_BYTES_PER_S: Final = 100_000
"""A large catalog is saved less often, so that this takes about a hundredth of the CPU time."""


async def save_after_changes(catalog: Catalog, replicas: Replicas) -> None:
    """Save a snapshot of the catalog soon after each change, until cancelled or others join."""
    group, changed = replicas.groups[0], trio.Event()
    group.on_applied(lambda: changed.set())  # noqa: PLW0108 - the event is replaced
    while len(catalog.model.nodes()) < 2:
        if group.applied_index == group.snapshot_index:
            changed = trio.Event()
            await changed.wait()
        await trio.sleep(max(DELAY_S, group.member.retention.state_bytes / STATE_BYTES_PER_S))
        await replicas.save_snapshot(0)
