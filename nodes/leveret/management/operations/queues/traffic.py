"""What clients had of queues, and how these have been lately: each node tells its part."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from leveret.catalog.model import Queue
from leveret.management.operations.cluster_wide import ask_each
from leveret.management.operations.http_call import Call
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queue_pasts import Past, Sample
from leveret.management.operations.rates import PAST_EVERY_MS, PAST_MAX
from leveret.management.operations.rights import IN_VHOSTS
from leveret.management.operations.rows import Shown, shaped

from .counts import queues_of
from .leaders import find_queue

TELL_WITHIN_S: Final = 2.0


class Traffic(msgspec.Struct, frozen=True, array_like=True):
    """What clients of a node, or of all, had of a queue, and how much that grows a second."""

    vhost: str
    name: str
    counts: Sample
    rates: tuple[float, ...]
    changed: int
    """When it changed last, in `PAST_EVERY_MS` since 1970; 0: long ago."""
    eased: float
    """How much of the last minute nothing waited in it, as its leader knows: 0 to 1."""


class PastOfQueue(NamedTuple):
    """How a queue was at one time after the other, `PAST_EVERY_MS` apart, and when at last."""

    last_slot: int
    samples: list[Sample]


@operation(name="node list_traffic")
async def list_traffic_here(
    parts: NodeParts, vhost: str | None = None, names: list[str] | None = None
) -> list[Traffic]:
    """Return what this node's clients had of queues."""
    pasts = parts.pasts
    busy = pasts.busy()
    queues = queues_of(parts.catalog.model, vhost, names)

    def traffic(queue: Queue) -> Traffic:
        changed, eased = pasts.ease(queue)
        is_led = parts.directory.logs.leads(queue)
        return Traffic(
            queue.vhost, queue.name, *pasts.rates(queue), changed, eased if is_led else 0.0
        )

    return await shaped((queue for queue in queues if queue.uid in busy), traffic)


@operation(right=IN_VHOSTS)
async def list_traffic(
    parts: NodeParts, vhost: str | None = None, names: list[str] | None = None
) -> list[Traffic]:
    """Return what all clients had of queues."""
    told, _ = await ask_each(
        parts,
        list_traffic_here,
        within_s=TELL_WITHIN_S,
        vhost=vhost,
        names=names,
    )
    by_queue: dict[tuple[str, str], list[Traffic]] = {}
    for of_node in told.values():
        for one in of_node:
            by_queue.setdefault((one.vhost, one.name), []).append(one)
    return await shaped(by_queue.values(), _sum_of)


def _sum_of(parts: Sequence[Traffic]) -> Traffic:
    """Return what the clients of several nodes had of one queue together."""
    first, *others = parts
    if not others:
        return first
    counts = zip(*(one.counts for one in parts), strict=True)
    rates = zip(*(one.rates for one in parts), strict=True)
    return Traffic(
        first.vhost,
        first.name,
        Sample(*map(sum, counts)),
        tuple(map(sum, rates)),
        max(one.changed for one in parts),
        max(one.eased for one in parts),
    )


@operation(name="node queue_past")
async def queue_past_here(parts: NodeParts, uid: int) -> Past:
    """Return how a queue was lately, as far as this node knows."""
    queue = parts.catalog.model.queue_by_uid(uid)
    return [] if queue is None else parts.pasts.of(queue)


@operation(right=IN_VHOSTS)
async def queue_past(parts: NodeParts, vhost: str, queue: str) -> PastOfQueue:
    """Return how a queue was lately."""
    found = await find_queue(parts, vhost, queue)
    told, _ = await ask_each(parts, queue_past_here, within_s=TELL_WITHIN_S, uid=found.uid)
    last = parts.directory.now_ms() // PAST_EVERY_MS
    pasts = [past for past in told.values() if past]
    # Nobody knows how it was before, or whether it existed.
    first = min((past[0][0] for past in pasts), default=last)
    slots = range(max(min(first, last), last - PAST_MAX + 1), last + 1)
    of_nodes = [_filled(past, slots) for past in pasts]
    return PastOfQueue(last, [_together(samples) for samples in zip(*of_nodes, strict=True)])


@queue_past.route("GET /api/queues/{vhost}/{queue}/history")
async def show_queue_past(_: Call, reply: PastOfQueue) -> Shown:
    """Show a queue's message statistics for the last 15 minutes.

    The format is the same as for the whole cluster (`GET /history`).
    """
    samples, every_s = reply.samples, PAST_EVERY_MS / 1000

    def grown(name: str) -> list[float]:
        counts = [max(getattr(one, name), 0) for one in samples]
        return [max(after - before, 0) / every_s for before, after in pairwise(counts)]

    first = reply.last_slot - len(samples) + 2
    return {
        "every_ms": PAST_EVERY_MS,
        "times_ms": [slot * PAST_EVERY_MS for slot in range(first, reply.last_slot + 1)],
        "published": grown("arrived"),
        "delivered": grown("delivered"),
        "acknowledged": grown("acknowledged"),
        "ready": [one.ready for one in samples[1:]],
        "unacknowledged": [one.unacknowledged for one in samples[1:]],
    }


def _filled(past: Past, slots: range) -> list[Sample]:
    """Return a sample for each of `slots`; before a node's first one it was like that."""
    samples, left = [], list(past)
    for slot in slots:
        while len(left) > 1 and left[1][0] <= slot:
            del left[0]
        samples.append(left[0][1])
    return samples


def _together(samples: Sequence[Sample]) -> Sample:
    """Return what all nodes knew; how full a queue was knows the one that led it."""
    leader = max(samples, key=attrgetter("arrived"))
    return Sample(*leader[:3], *(sum(counts) for counts in list(zip(*samples, strict=True))[3:]))
