"""Counts the cluster's messages by Raft group, so that a change of leader changes no total.

Every replica reports its group. A sum over the leaders would miss a group during an election, and
count it twice during a handover.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from leveret.broker.directory import ActorDirectory


class GroupDepth(NamedTuple):
    """A node's count of the messages in one group. Group 0 is the node's transient queues."""

    group: int
    term: int
    is_leader: bool
    ready: int
    unacknowledged: int


def local_depths(directory: ActorDirectory) -> list[GroupDepth]:
    """Count the messages in this node's replicas and transient queues, except system queues."""
    model, system, unacked = directory.catalog.model, directory.system_queues, Counter[int]()
    for uid in directory.queue_actors:
        if uid not in system and (queue := model.queue_by_uid(uid)) is not None:
            unacked[queue.shard] += directory.unacked_count(uid)
    transient = map(directory.logs.state, model.local_queues(directory.node))
    counts = [(0, 0, True, sum(state.live_count for state in transient if state is not None))]
    counts += (
        (number, shard.term, shard.is_leader, shard.message_count(system))
        for number, shard in directory.logs.shards.items()
        if not shard.is_remote
    )
    # Approximate: the two counts are taken at different times, and omit messages being settled.
    return [
        GroupDepth(group, term, is_leader, max(live - unacked[group], 0), unacked[group])
        for group, term, is_leader, live in counts
    ]


def led_totals(depths: list[GroupDepth]) -> tuple[int, int]:
    """Return the ready and unacknowledged messages in the queues that a node leads."""
    led = [one for one in depths if one.is_leader]
    return sum(one.ready for one in led), sum(one.unacknowledged for one in led)


def cluster_totals(reports: Iterable[list[GroupDepth]]) -> tuple[int, int]:
    """Return the ready and unacknowledged messages, given the report of each node."""
    newest: dict[tuple[int, int], GroupDepth] = {}
    for index, report in enumerate(reports):
        for one in report:
            key = one.group, 0 if one.group else index
            newest[key] = max(one, newest.get(key, one))
    chosen = newest.values()
    return sum(one.ready for one in chosen), sum(one.unacknowledged for one in chosen)
