"""How full queues are, and how fast they fill: each node tells of those that it leads."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal, TypeVar

import msgspec
import trio

from leveret.actors import tell
from leveret.broker.queues.messages import Count, QueueFailed, QueueGone
from leveret.broker.queues.protocol import QueueCounts
from leveret.catalog.model import Model, Queue
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rights import MONITORING
from leveret.management.operations.rows import ROWS_AT_ONCE, shaped

E = TypeVar("E")

COUNT_WITHIN_S: Final = 2.0
"""A queue that has not told how full it is by then is shown without: its leader changes."""


Rank = Literal[
    "messages", "ready", "unacknowledged", "consumers", "message_bytes", "arriving", "leaving"
]
"""What queues can be sorted by."""


class QueueFill(msgspec.Struct, frozen=True, array_like=True):
    """How full a queue is."""

    uid: int
    ready: int
    unacknowledged: int
    consumers: int
    message_bytes: int = 0
    is_paused: bool = False
    cycles: int = 0
    is_crashed: bool = False
    arrived: int = 0
    """All messages that ever came into it."""
    arriving: float = 0.0
    """A second, lately; likewise `leaving`."""
    leaving: float = 0.0


@operation(name="node count_queues", right=MONITORING)
async def count_queues_here(
    parts: NodeParts,
    vhost: str | None = None,
    names: list[str] | None = None,
    *,
    is_rough: bool = False,
) -> list[QueueFill]:
    """Return how full the queues are that this node leads: of all virtual hosts, all names.

    is_rough: without asking any queue, which takes a tenth of a millisecond each: nothing is told
        of consumers, and what is delayed or being settled counts as ready.
    """
    here, directory = parts.identity.node, parts.directory
    counted: dict[int, QueueCounts] = {}
    asked: list[tuple[int, Count]] = []
    for place, queue in enumerate(queues_of(parts.catalog.model, vhost, names)):
        if not place % ROWS_AT_ONCE:
            await trio.lowlevel.checkpoint()
        group = parts.replicas.groups[queue.shard] if queue.shard else None
        if not (queue.home == here if group is None else group.is_leader):
            continue
        # For being looked at a queue gets no actor: ten thousand take 150 MB.
        if is_rough or queue.uid not in directory.awake:
            state, unacked = directory.state(queue.uid), directory.unacked(queue.uid)
            live = 0 if state is None else state.live
            counted[queue.uid] = QueueCounts(max(live - unacked, 0), unacked, 0)
            continue
        ref, count = directory.queue(queue.uid), Count()
        if ref is not None and tell(ref, count):
            asked.append((queue.uid, count))
    with trio.move_on_after(COUNT_WITHIN_S):
        for uid, count in asked:
            try:
                counted[uid] = await count.answered()
            except QueueGone:
                continue
            except QueueFailed:
                state = directory.state(uid)
                counted[uid] = QueueCounts(0 if state is None else state.live, 0, 0)
    for _, count in asked:
        count.is_withdrawn = True
    return await shaped(counted.items(), lambda one: _fill(parts, *one))


@operation(name="node count_messages")
async def count_messages_here(
    parts: NodeParts,
    vhost: str | None = None,
    names: list[str] | None = None,
    *,
    is_rough: bool = False,
) -> dict[str, tuple[int, int]]:
    """Return how many messages are ready and unacknowledged there, by virtual host."""
    return sum_fills(parts, await count_queues_here(parts, vhost, names, is_rough=is_rough))


def sum_fills(parts: NodeParts, fills: Iterable[QueueFill]) -> dict[str, tuple[int, int]]:
    """Return how many messages these are together, ready and unacknowledged, by virtual host."""
    sums: dict[str, tuple[int, int]] = {}
    for fill in fills:
        queue = parts.catalog.model.queue_by_uid(fill.uid)
        if queue is not None:
            ready, unacknowledged = sums.get(queue.vhost, (0, 0))
            sums[queue.vhost] = ready + fill.ready, unacknowledged + fill.unacknowledged
    return sums


def _fill(parts: NodeParts, uid: int, counts: QueueCounts) -> QueueFill:
    directory = parts.directory
    state = directory.state(uid)
    if state is None:  # nothing ever came
        return QueueFill(uid, counts.ready, counts.unacked, counts.consumers)
    queue = parts.catalog.model.queue_by_uid(uid)
    rates = (0.0, 0.0, 0.0) if queue is None else parts.pasts.rates(queue)[1]
    return QueueFill(
        uid,
        counts.ready,
        counts.unacked,
        counts.consumers,
        state.size_bytes,
        state.is_paused,
        directory.cycles(uid),
        directory.failure(uid) is not None,
        state.next - 1,
        max(rates[0], 0.0),
        max(rates[0] - rates[1] - rates[2], 0.0),
    )


def queues_of(model: Model, vhost: str | None, names: Sequence[str] | None) -> list[Queue]:
    """Return the queues of a virtual host, or of all; of these only those of such a name."""
    if names is None:
        return within(model, vhost, model.queues)
    vhosts = [one.name for one in model.vhosts()] if vhost is None else [vhost]
    found = (model.queue(vhost, name) for vhost in vhosts for name in names)
    return [queue for queue in found if queue is not None]


def within(model: Model, vhost: str | None, entities_of: Callable[[str], Iterable[E]]) -> list[E]:
    """Return the entities of a virtual host, or of all."""
    names = [one.name for one in model.vhosts()] if vhost is None else [vhost]
    return [entity for name in names for entity in entities_of(name)]
