"""How soon a worker reaches its full speed in a backlog."""

import math

import trio

from leveret.tasks.worker.intake import prefetch


class RecordingChannel:
    def __init__(self):
        self.counts = []

    async def set_prefetch(self, count):
        self.counts.append(count)


async def test_the_prefetch_count_rises_early_and_then_changes_seldom(autojump_clock, nursery):
    channel = RecordingChannel()
    credit = prefetch.AdaptivePrefetch(2)
    await credit.start(channel, None)
    nursery.start_soon(credit.follow_runtimes)

    for _ in range(100):
        credit.record_runtime(0.000_01)
    await trio.sleep(0.03)
    assert [2, 1_002] == channel.counts

    credit.record_runtime(10.0)
    await trio.sleep(0.2)
    assert [2, 1_002] == channel.counts
    await trio.sleep(0.1)
    assert [2, 1_002, 2] == channel.counts


async def test_steady_run_times_start_no_timer(autojump_clock, nursery):
    credit = prefetch.AdaptivePrefetch(2)
    for _ in range(100):
        credit.record_runtime(0.001)
    await credit.start(RecordingChannel(), None)
    nursery.start_soon(credit.follow_runtimes)
    await trio.sleep(1)

    credit.record_runtime(0.001)
    await trio.testing.wait_all_tasks_blocked()

    assert math.inf == trio.lowlevel.current_statistics().seconds_to_next_deadline
