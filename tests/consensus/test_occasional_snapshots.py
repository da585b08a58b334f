"""Large states get snapshots before their replays add up to a slow restart."""

from types import SimpleNamespace

import trio

from leveret.consensus.config import GroupConfig
from leveret.consensus.replicas.snapshotter import OCCASIONAL_INTERVAL_S, Snapshotter
from leveret.consensus.snapshots.retention import LogRetention


def group_with(group_id: int, *, entries: int, state_mb: int) -> SimpleNamespace:
    retention = LogRetention(GroupConfig())
    retention.snapshot_size_bytes = state_mb << 20
    applier = SimpleNamespace(entries_since_snapshot=entries, bytes_since_snapshot=0)
    member = SimpleNamespace(retention=retention, applier=applier)
    return SimpleNamespace(group_id=group_id, member=member)


async def test_the_longest_replay_goes_first_unless_its_snapshot_costs_too_much(autojump_clock):
    groups = [
        group_with(0, entries=500, state_mb=1),
        group_with(1, entries=10_000, state_mb=5),
        group_with(2, entries=20_000, state_mb=5),
        group_with(3, entries=40_000, state_mb=500),
    ]
    saved = []

    async def save(group_id: int) -> None:
        saved.append((trio.current_time() // OCCASIONAL_INTERVAL_S, group_id))
        groups[group_id].member.applier.entries_since_snapshot = 0

    snapshotter = Snapshotter(groups, [])
    snapshotter.save = save
    with trio.move_on_after(5 * OCCASIONAL_INTERVAL_S):
        await snapshotter.run(10)

    assert [(1, 2), (2, 1)] == saved
