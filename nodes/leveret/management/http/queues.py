"""Queues: how callers read them, with what clients had of them, and what is done with one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise
from operator import attrgetter
from typing import Any, Final

from starlette.responses import Response

from leveret.management.http.paging import PAGE_SIZE, Rows, Shown, fields
from leveret.management.http.request import EMPTY, Call, bad_request, not_found
from leveret.management.http.routing import route
from leveret.management.operations.cluster.leadership import cluster_rebalance
from leveret.management.operations.cluster.status import cluster_status
from leveret.management.operations.entities import (
    QueueNamed,
    QueueRanked,
    QueueSeen,
    delete_queue,
    filled,
    list_queues,
    name_queues,
    rank_queues,
)
from leveret.management.operations.queue_pasts import Sample
from leveret.management.operations.queues.actions import pause_queue, resume_queue
from leveret.management.operations.queues.counts import QueueFill, Rank
from leveret.management.operations.queues.dead_letters import list_graves
from leveret.management.operations.queues.traffic import (
    PastOfQueue,
    Traffic,
    list_traffic,
    queue_past,
)
from leveret.management.operations.rates import PAST_EVERY_MS
from leveret.management.operations.rights import check_tag

from .amqp import channel
from .clients import consumers_of
from .stats import AGES, DELIVERIES, add_past, counted, less

RANKS: Final[Mapping[str, Rank]] = {
    "messages": "messages",
    "messages_ready": "ready",
    "messages_unacknowledged": "unacknowledged",
    "consumers": "consumers",
    "message_bytes": "message_bytes",
    "message_stats.publish_details.rate": "arriving",
    "message_stats.ack_details.rate": "leaving",
    "message_stats.deliver_get_details.rate": "leaving",
}
"""Fields by which queues are sorted without a description of each."""
QUEUE_BYTES: Final = 1_100
"""What a queue takes of memory, and a message beside its body: see the figures in the docs."""
MESSAGE_BYTES: Final = 17
NOTHING: Final = Sample(0, 0, 0)
NO_DELIVERIES: Final = counted(DELIVERIES, [(NOTHING, NOTHING)])
"""Of the many queues that nobody takes from."""
FIELDS: Final = (
    *("name", "vhost", "type", "durable", "auto_delete", "exclusive", "arguments", "state"),
    *("policy", "operator_policy", "effective_policy_definition"),
)
"""What is known of a queue without asking its leader."""


class _Ranked(Rows[QueueNamed]):
    """Queues of which only those of a page are described."""

    is_sorted = True

    def __init__(self, call: Call, places: Sequence[QueueNamed]) -> None:
        super().__init__(places)
        self._call = call

    async def shown(self, rows: Sequence[QueueNamed]) -> list[Shown]:
        return await _described(self._call, rows)


@route("GET /api/queues", "GET /api/queues/detailed", "GET /api/queues/{vhost}")
async def show_queues(call: Call, vhost: str | None = None) -> object:
    """List queues."""
    query = call.query
    order, is_reversed = query.get("sort") or "name", query.get("sort_reverse") == "true"
    if "page" in query and order in RANKS:
        by = RANKS[order]
        places = await call.ask(rank_queues, vhost=vhost, by=by, is_reversed=is_reversed)
        return _Ranked(call, places)
    if "page" in query and order == "name":
        places = await call.ask(name_queues, vhost=vhost)
        if query.get("sort"):
            places.sort(key=attrgetter("name"))
        return _Ranked(call, places[::-1] if is_reversed else places)
    has_counts = query.get("disable_stats") != "true" or query.get("enable_queue_totals") == "true"
    queues = await call.ask(list_queues, vhost=vhost, counts=has_counts)
    return Rows(queues.rows, await _showing(call) if has_counts else partial(_shown, None))


@route("GET /api/queues/{vhost}/{queue}")
async def show_queue(call: Call, vhost: str, queue: str) -> Shown:
    """Show a queue with its consumers."""
    seen = await find_queue(call, vhost, queue)
    consumers = await consumers_of(call, seen) if seen.consumers else []
    shown = (await _showing(call, [queue]))(seen)
    if seen.messages is not None and not call.query.keys().isdisjoint(AGES):
        _add_past(shown, call.query, await call.ask(queue_past, vhost=vhost, queue=queue))
    return shown | {"consumer_details": consumers}


@route("GET /api/queues/{vhost}/{queue}/history")
async def show_queue_past(call: Call, vhost: str, queue: str) -> Shown:
    """Show a queue's message statistics for the last 15 minutes.

    The format is the same as for the whole cluster (`GET /history`).
    """
    past = await call.ask(queue_past, vhost=vhost, queue=queue)
    samples, every_s = past.samples, PAST_EVERY_MS / 1000

    def grown(name: str) -> list[float]:
        counts = [max(getattr(one, name), 0) for one in samples]
        return [max(after - before, 0) / every_s for before, after in pairwise(counts)]

    first = past.last_slot - len(samples) + 2
    return {
        "every_ms": PAST_EVERY_MS,
        "times_ms": [slot * PAST_EVERY_MS for slot in range(first, past.last_slot + 1)],
        "published": grown("arrived"),
        "delivered": grown("delivered"),
        "acknowledged": grown("acknowledged"),
        "ready": [one.ready for one in samples[1:]],
        "unacknowledged": [one.unacknowledged for one in samples[1:]],
    }


@route("GET /api/dead-letters", "GET /api/dead-letters/{vhost}")
async def show_graves(call: Call, vhost: str | None = None) -> list[Shown]:
    """List the queues that contain dead letters. The queue with the most messages comes first.

    The field `dead_letters_of` names the queues that the messages came from.
    """
    graves = await call.ask(list_graves, vhost=vhost)
    sources = {(grave.vhost, grave.queue): grave.sources for grave in graves}
    queues = await _described(call, [QueueNamed(*place) for place in sorted(sources)])
    queues.sort(key=lambda queue: -queue.get("messages", 0))
    return [
        queue | {"dead_letters_of": sources[queue["vhost"], queue["name"]]}
        for queue in queues[:PAGE_SIZE]
    ]


@route("GET /api/queues/quorum/{vhost}/{queue}/status")
async def show_replicas(call: Call, vhost: str, queue: str) -> list[Shown]:
    """Show the replicas of a queue."""
    number = (await find_queue(call, vhost, queue)).group
    if number is None:
        raise bad_request("the queue is not replicated")
    status = await call.ask(cluster_status)
    names = {node.node: node.name for node in status.nodes}
    group = status.groups[number]
    return [
        {
            "Node Name": names.get(member.node, str(member.node)),
            "Raft State": member.role or "noproc",
            "Membership": "voter" if member.is_voter else "promotable",
            "Last Log Index": group.last_index - (member.lag or 0),
            "Last Written": group.last_index - (member.lag or 0),
            "Last Applied": member.applied_index or 0,
            "Commit Index": group.commit_index,
            "Snapshot Index": 0,
            "Term": group.term,
            "Machine Version": status.format,
        }
        for member in group.members
    ]


@route("POST /api/rebalance/queues")
async def rebalance(call: Call) -> None:
    """Spread the leaders of the queues over the nodes."""
    await call.ask(cluster_rebalance)


@route("PUT /api/queues/{vhost}/{queue}")
async def put_queue(
    call: Call,
    vhost: str,
    queue: str,
    *,
    durable: bool = False,
    auto_delete: bool = False,
    exclusive: bool = False,
    arguments: dict[str, Any] = EMPTY,
) -> Response:
    """Declare a queue. The queue is transient unless you set `"durable": true`.

    The field `exclusive` must be false or left out.
    """
    if exclusive:
        raise bad_request(
            "an exclusive queue cannot be declared over HTTP, because it would be deleted as soon "
            "as the request ends: declare it over AMQP"
        )
    known = await call.ask(list_queues, vhost=vhost, names=[queue], counts=False)
    async with channel(call, vhost) as opened:
        await opened.declare_queue(
            queue, durable=durable, auto_delete=auto_delete, arguments=arguments
        )
    return Response(status_code=204 if known.rows else 201)


@route("DELETE /api/queues/{vhost}/{queue}")
async def remove_queue(call: Call, vhost: str, queue: str) -> None:
    """Delete a queue.

    With `if-empty=true`, the call fails if the queue has ready messages. With `if-unused=true`, the
    call fails if the queue has consumers.
    """
    seen = await find_queue(call, vhost, queue)
    is_empty, is_unused = (call.query.get(name) == "true" for name in ("if-empty", "if-unused"))
    # As over AMQP, where messages that consumers hold do not count.
    if is_unused and seen.consumers:
        raise bad_request(f"queue '{queue}' in vhost '{vhost}' in use")
    if is_empty and seen.messages_ready:
        raise bad_request(f"queue '{queue}' in vhost '{vhost}' not empty")
    # If its leader did not tell how full it is, it has to now.
    is_asked = is_empty and seen.messages is None
    place = {"vhost": vhost, "queue": queue}
    await call.ask(delete_queue, **place, if_empty=is_asked, if_unused=is_unused)


@route("POST /api/queues/{vhost}/{queue}/actions")
async def act_on_queue(call: Call, vhost: str, queue: str, action: str) -> None:
    """Stop (`pause`) or start (`resume`) the deliveries of a queue."""
    if action not in {"pause", "resume"}:
        # RabbitMQ had `sync` for mirrored queues, for administrators, and knows it no more.
        check_tag(call.asker, "administrator")
        raise bad_request(["unknown", action])
    operation = pause_queue if action == "pause" else resume_queue
    await call.ask(operation, vhost=vhost, queue=queue)


async def find_queue(call: Call, vhost: str, queue: str) -> QueueSeen:
    """Return a queue with how full it is.

    Raises:
        CallError: there is none.
    """
    found = await call.ask(list_queues, vhost=vhost, names=[queue])
    if not found.rows:
        raise not_found()
    return found.rows[0]


async def _described(call: Call, places: Sequence[QueueNamed]) -> list[Shown]:
    """Return queues as callers read them, in this order, without those that are gone."""
    names = sorted({place.name for place in places})
    fills: dict[QueueNamed, QueueFill | None] = {
        place: place.fill for place in places if isinstance(place, QueueRanked)
    }
    vhost, counts = call.path.get("vhost"), not fills
    queues = await call.ask(list_queues, vhost=vhost, names=names, counts=counts)
    by_place = {QueueNamed(queue.vhost, queue.name): queue for queue in queues.rows}
    show = await _showing(call, names)
    found = [(by_place[place], fills.get(place)) for place in places if place in by_place]
    return [show(filled(queue, fill)) for queue, fill in found]


async def _showing(call: Call, names: list[str] | None = None) -> Callable[[QueueSeen], Shown]:
    """Return what gives queues their shape, with what clients had of them."""
    rows = await call.ask(list_traffic, vhost=call.path.get("vhost"), names=names)
    traffic = {(row.vhost, row.name): row for row in rows}
    return lambda queue: _shown(traffic.get((queue.vhost, queue.name)), queue)


def _shown(traffic: Traffic | None, queue: QueueSeen) -> Shown:
    """Return a queue as callers read it; what nobody told is left out."""
    shown = fields(queue, *FIELDS)
    if queue.messages is not None:
        shown |= _counts(queue, traffic)
    if queue.leader is not None:
        shown |= {"node": queue.leader, "leader": queue.leader}
    if queue.group is not None:
        shown |= {"members": queue.members, "online": queue.online}
    return shown


def _counts(queue: QueueSeen, traffic: Traffic | None) -> Shown:
    ready, unacknowledged = queue.messages_ready or 0, queue.messages_unacknowledged or 0
    arriving = queue.arriving or 0.0
    growing = arriving - (queue.leaving or 0.0)
    rates, eased = NOTHING, float(not ready)
    shown: Shown = {}
    deliveries = NO_DELIVERIES
    if traffic is not None:
        rates, eased = Sample._make(traffic.rates), traffic.eased
        deliveries = counted(DELIVERIES, [(traffic.counts, rates)])
        if traffic.changed:
            since = datetime.fromtimestamp(traffic.changed * PAST_EVERY_MS // 1000, UTC)
            shown["idle_since"] = since.isoformat(timespec="milliseconds")
    # Nothing waits where consumers have room.
    capacity = eased if queue.consumers else 0.0
    return shown | {
        "consumers": queue.consumers,
        "consumer_capacity": capacity,
        "consumer_utilisation": capacity,
        "messages": queue.messages,
        "messages_details": {"rate": growing},
        "messages_ready": ready,
        "messages_ready_details": {"rate": growing - rates.unacknowledged},
        "messages_unacknowledged": unacknowledged,
        "messages_unacknowledged_details": {"rate": float(rates.unacknowledged)},
        **_sizes(queue, ready, unacknowledged),
        "message_stats": {
            "publish": queue.arrived or 0,
            "publish_details": {"rate": arriving},
            **deliveries,
        },
    }


def _sizes(queue: QueueSeen, ready: int, unacknowledged: int) -> Shown:
    """Return what messages take; those of replicated queues are on disk, the others in memory."""
    size_bytes, messages = queue.message_bytes or 0, ready + unacknowledged
    ready_bytes = size_bytes * ready // (messages or 1)
    in_memory, on_disk = (0, 1) if queue.group is not None else (1, 0)
    return {
        "memory": QUEUE_BYTES + MESSAGE_BYTES * messages + size_bytes * in_memory,
        "message_bytes": size_bytes,
        "message_bytes_ready": ready_bytes,
        "message_bytes_unacknowledged": size_bytes - ready_bytes,
        "message_bytes_ram": size_bytes * in_memory,
        "message_bytes_persistent": size_bytes * on_disk,
        "messages_ram": messages * in_memory,
        "messages_ready_ram": ready * in_memory,
        "messages_unacknowledged_ram": unacknowledged * in_memory,
        "messages_persistent": messages * on_disk,
    }


def _add_past(shown: Shown, query: Mapping[str, str], past: PastOfQueue) -> None:
    """Add to a queue's numbers how they were, as callers ask for it."""
    samples, end = past.samples, past.last_slot
    publishes = {"publish": [max(one.arrived, 0) for one in samples]}
    deliveries = {
        name: [int(less(one, parts)) for one in samples] for name, parts in DELIVERIES.items()
    }
    add_past(shown["message_stats"], query, "msg_rates", publishes | deliveries, end=end)
    ready = [one.ready for one in samples]
    unacknowledged = [one.unacknowledged for one in samples]
    lengths = {
        "messages_ready": ready,
        "messages_unacknowledged": unacknowledged,
        "messages": [sum(pair) for pair in zip(ready, unacknowledged, strict=True)],
    }
    add_past(shown, query, "lengths", lengths, end=end)
