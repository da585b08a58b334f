"""Readers with a filter get exactly their messages, and the others cost them nothing."""

from random import Random

import pytest
import trio

from leveret.broker.queues.leader import filter_index, stream_leader
from leveret.broker.queues.leader.filters import FILTER_VALUE_HEADER, FilterValueCache
from leveret.broker.queues.replicated.key_index import KeyIndex
from leveret.client import Properties
from leveret.testing import cluster
from tests.support import keyed_streams
from tests.support.keyed_streams import put, stream_at

_no_errors = keyed_streams._no_errors
_small_batches = keyed_streams._small_batches
leaders = keyed_streams.leaders


@pytest.fixture
def tested(monkeypatch):
    """A note for each time that a reader has tested a message."""
    calls, matches = [], FilterValueCache.matches
    monkeypatch.setattr(FilterValueCache, "matches", lambda *a: calls.append(a) or matches(*a))
    return calls


async def collect(channel, values, unfiltered, *, task_status):
    arguments = {"x-stream-filter": values, "x-stream-match-unfiltered": unfiltered}
    async with channel.consume("s", offset="first", prefetch=3, arguments=arguments) as messages:
        task_status.started(offsets := [])
        async for message in messages:
            offsets.append(message.offset)
            await message.ack()


@pytest.mark.parametrize("size", [1, 3])
async def test_quiet_readers_skip_the_messages_of_others_also_after_restarts(size, tested, leaders):
    async with cluster(size) as nodes, stream_at(nodes.url) as channel:
        async with trio.open_nursery() as nursery:
            received = [await nursery.start(collect, channel, name, True) for name in "abc"]
            await trio.sleep(30)  # A new cluster still moves its leaders.
            await put(channel, "first", **{FILTER_VALUE_HEADER: "other"})
            await trio.sleep(1)
            tested.clear()
            await put(channel, *map(str, range(500)), **{FILTER_VALUE_HEADER: "other"})
            await trio.sleep(5)
            assert [] == tested

            for number in range(1, size + 1):
                await nodes.restart(number)
            await put(channel, "last", **{FILTER_VALUE_HEADER: "b"})
            await trio.sleep(10)
            assert [[], [501], []] == received
            assert len(tested) < 150 * size
            nursery.cancel_scope.cancel()
        await trio.sleep(1)
        assert ({}, {}) == (leaders[-1]._idle_readers, leaders[-1]._readers_by_value)


@pytest.mark.parametrize("has_older_index", [False, True])
async def test_early_and_late_readers_get_every_match(monkeypatch, has_older_index):
    monkeypatch.setattr(filter_index, "SEGMENT_MESSAGES", 50)
    monkeypatch.setattr(stream_leader, "SKIPPED_PER_LOOKUP", 1)
    rng, published, readers = Random(1), [], []
    choices = [[], ["a"], ["b"], ["a", "c"], [*"cdefghijklmnopqrstu"], *[["z"]] * 20]
    async with cluster(1) as nodes, stream_at(nodes.url) as channel, trio.open_nursery() as nursery:
        if has_older_index:
            async with channel.consume("s", arguments={"x-stream-key": "a"}):
                pass
        for round_number in range(12):
            for values in rng.choices(choices, k=21):
                key = rng.choice(["a", "b", None])
                properties = Properties(correlation_id=key, headers={FILTER_VALUE_HEADER: values})
                await channel.publish(b"", "s", properties=properties)
                published.append(values)
            wanted = "abc"[round_number % 3], round_number % 2 == 0
            readers.append((*wanted, await nursery.start(collect, channel, *wanted)))
            await trio.sleep(2)
            if round_number == 6:
                await nodes.restart(1)
        nursery.cancel_scope.cancel()

    for value, unfiltered, offsets in readers:
        matches = [value in values if values else unfiltered for values in published]
        assert [offset for offset, is_match in enumerate(matches) if is_match] == offsets


async def test_a_replaced_message_leaves_no_filter_value_in_the_index(leaders):
    async with cluster(1) as nodes, stream_at(nodes.url, stream_compact=True) as channel:
        async with channel.consume("s", arguments={"x-stream-filter": "a"}):
            await put(channel, *["key"] * 80, **{FILTER_VALUE_HEADER: "b"})
            await trio.sleep(10)
        assert 2 == len(leaders[-1].state.keys)


def test_an_index_knows_since_when_it_has_all_filter_values():
    index, starts = KeyIndex(), []
    for stop, has_values in (5, False), (9, True), (7, False), (12, False), (20, True), (30, True):
        index.extend(stop, [], has_filter_values=has_values)
        index = KeyIndex.from_wire(index.to_wire())
        starts.append(index.filter_values_from)
    assert [0, 5, 5, 0, 12, 12] == starts
