"""The faults of `leveret chaos` that wait for an acknowledgement hit slow and new consumers."""

from itertools import combinations
from types import SimpleNamespace

import pytest
import trio
from trio.testing import memory_stream_pair

from leveret.amqp import spec
from leveret.amqp.frames import encode_method
from leveret.cli.chaos.nemesis import Nemesis
from leveret.cli.chaos.observations import Activity
from leveret.cli.chaos.observer import PROTOCOL_HEADER, ConnectionObserver
from leveret.cli.chaos.proxy import ProxiedConnection, Proxy
from leveret.cli.local.faults import FaultNotApplicable

INTERVALS_S = [one for count in (1, 2, 3) for one in combinations([0.33, 1.77, 4.11], count)]
GET_OK = spec.BasicGetOk(delivery_tag=1, exchange="", routing_key="q", message_count=0)


class Consumer:
    """A program that acknowledges a message at a fixed interval, through the proxy."""

    def __init__(self, nursery, proxy, interval_s):
        self.activity = Activity("shop", is_supervised=True)
        observer = ConnectionObserver(self.activity, set(), trio.current_time)
        observer.on_client_data(
            PROTOCOL_HEADER + encode_method(1, spec.BasicGet(queue="q").encode())
        )
        observer.on_broker_data(encode_method(1, GET_OK.encode()))
        self.connection = ProxiedConnection(None, observer, proxy.on_ack)
        self.process = True
        self.is_connected = True
        self.acked_at_s = -1000
        self.kill_delays_s = []
        stream, proxied = memory_stream_pair()
        nursery.start_soon(self.forward, proxied)
        nursery.start_soon(self.acknowledge, stream, interval_s)

    async def forward(self, stream):
        client = SimpleNamespace(receive_some=stream.receive_some, setsockopt=lambda *_: None)
        await self.connection.run(client, memory_stream_pair()[0])
        self.is_connected = False

    async def acknowledge(self, stream, interval_s):
        while True:
            await trio.sleep(interval_s)
            self.acked_at_s = trio.current_time()
            await stream.send_all(encode_method(1, spec.BasicAck(delivery_tag=1).encode()))

    def kill(self):
        self.process = None
        self.kill_delays_s.append(trio.current_time() - self.acked_at_s)

    def start(self):
        self.process = True


async def inject(fault, nursery, intervals_s, connect_late):
    proxy = Proxy(None, trio.current_time)
    consumers = [Consumer(nursery, proxy, interval_s) for interval_s in intervals_s]
    if not connect_late:
        proxy.connections += [one.connection for one in consumers]
    await fault(Nemesis(None, proxy, consumers), None, 0.5)
    await trio.sleep(1)
    return consumers


@pytest.mark.parametrize("connect_late", [False, True])
@pytest.mark.parametrize("intervals_s", INTERVALS_S, ids=str)
async def test_each_busy_consumer_loses_an_ack(autojump_clock, nursery, intervals_s, connect_late):
    idle, *busy = await inject(Nemesis.lose_acks, nursery, [60, *intervals_s], connect_late)

    assert not any(one.is_connected for one in busy)
    assert idle.is_connected


async def test_idle_consumers_cannot_lose_acks(autojump_clock, nursery):
    with pytest.raises(FaultNotApplicable):
        await inject(Nemesis.lose_acks, nursery, [60], connect_late=False)


@pytest.mark.parametrize("connect_late", [False, True])
@pytest.mark.parametrize("intervals_s", INTERVALS_S, ids=str)
async def test_each_program_is_killed_just_after_its_own_ack(
    autojump_clock, nursery, intervals_s, connect_late
):
    idle, *busy = await inject(Nemesis.kill_programs, nursery, [60, *intervals_s], connect_late)

    assert all(one.process and len(one.kill_delays_s) == 1 for one in (idle, *busy))
    assert max(one.kill_delays_s[0] for one in busy) == 0


@pytest.mark.parametrize("fault", [Nemesis.reset, Nemesis.silence])
async def test_a_fault_that_meets_no_connection_does_not_count(autojump_clock, nursery, fault):
    with pytest.raises(FaultNotApplicable):
        await inject(fault, nursery, [], connect_late=False)
