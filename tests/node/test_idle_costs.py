"""An empty node rarely wakes up. `bench_brokers.py --idle` measures the CPU time."""

import trio

from leveret.testing import broker

SECONDS = 20


class WakeUps(trio.abc.Instrument):
    def __init__(self):
        self.moments = []

    def before_task_step(self, task):
        self.moments.append(trio.current_time())


async def test_the_periodic_jobs_of_an_idle_node_share_their_wake_ups(autojump_clock):
    async with broker():
        await trio.sleep(10)
        trio.lowlevel.add_instrument(wake_ups := WakeUps())
        await trio.sleep(SECONDS)
        trio.lowlevel.remove_instrument(wake_ups)

    assert len(set(wake_ups.moments)) <= 4 * SECONDS
    assert len(wake_ups.moments) <= 10 * SECONDS
