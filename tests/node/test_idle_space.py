"""How often a node looks for disk space to give back."""

from types import SimpleNamespace

import trio

from leveret.node.machine import disk_space
from leveret.storage.reclaim import ReclaimResult


async def test_a_node_that_writes_nothing_rarely_goes_over_its_queues(monkeypatch, autojump_clock):
    journal, looks = (
        SimpleNamespace(
            segment_bytes=100, damaged_file_count=0, appended_count=7, sealed_segment_sizes={1: 100}
        ),
        [],
    )

    async def reclaim(_):
        looks.append(round(trio.current_time()))
        return ReclaimResult((), 0)

    async def plan_sparse_entries(_):
        return False

    replicas = SimpleNamespace(plan_sparse_entries=plan_sparse_entries)
    monkeypatch.setattr(disk_space, "reclaim", reclaim)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            lambda: disk_space.reclaim_disk_space(journal, replicas, is_disk_low=bool)
        )
        await trio.sleep(201)
        journal.appended_count += 1
        await trio.sleep(5)
        nursery.cancel_scope.cancel()

    assert [5, 10, 15, 125, 205] == looks
