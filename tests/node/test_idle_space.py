"""How often a node looks for disk space to give back."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from leveret.node.machine import disk_space
from leveret.storage.reclaim import ReclaimResult


class Node:
    """Runs the loop that frees space, and records the times of its checks."""

    def __init__(self) -> None:
        self.journal = SimpleNamespace(
            segment_bytes=100,
            damaged_file_count=0,
            appended_count=7,
            sealed_segment_sizes={1: 100},
            logs=[],
        )
        self.looks = []
        self.queue_count = self.moved_bytes = 0
        self.is_disk_low = False

    async def run(self) -> None:
        replicas = AsyncMock(**{"plan_sparse_entries.return_value": False})
        await disk_space.reclaim_disk_space(
            self.journal,
            replicas,
            is_disk_low=lambda: self.is_disk_low,
            count_queues=lambda: self.queue_count,
        )

    async def reclaim(self, _) -> ReclaimResult:
        self.looks.append(round(trio.current_time()))
        return ReclaimResult((), self.moved_bytes)

    async def write_for(self, seconds: int) -> None:
        for _ in range(seconds):
            self.journal.appended_count += 1
            await trio.sleep(1)


@pytest.fixture
def node(monkeypatch, autojump_clock, nursery):
    node = Node()
    monkeypatch.setattr(disk_space, "reclaim", node.reclaim)
    nursery.start_soon(node.run)
    return node


async def test_checks_become_rarer_as_entries_and_queues_pile_up(node):
    node.journal.logs = [SimpleNamespace(table=range(1_000_000))]
    node.queue_count = 125_000

    await node.write_for(1000)

    assert [375, 875] == node.looks


@pytest.mark.parametrize("cause", ["low disk", "damage", "fast writes"])
async def test_a_large_node_checks_at_once_if_needed_and_finishes_its_compaction(node, cause):
    node.queue_count = 250_000
    await node.write_for(11)

    node.moved_bytes = 1
    node.is_disk_low = cause == "low disk"
    node.journal.damaged_file_count = int(cause == "damage")
    if cause == "fast writes":
        node.journal.sealed_segment_sizes[5] = 100
    await node.write_for(10)

    assert {15, 20} <= set(node.looks)


async def test_a_node_that_writes_nothing_rarely_goes_over_its_queues(node):
    await trio.sleep(201)
    node.journal.appended_count += 1
    await trio.sleep(5)

    assert [5, 10, 15, 125, 205] == node.looks
