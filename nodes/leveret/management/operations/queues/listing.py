"""Queues: listing, declaring and deleting them.

Only a queue's leader knows its message counts, so each node reports on the queues that it leads.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from leveret.broker.queues.messages import Count, Purge
from leveret.catalog.commands import DeleteQueue
from leveret.catalog.model import Exchange, Policy, Queue
from leveret.management.operations.changes import Outcome, change, fresh_with
from leveret.management.operations.clients import consumers_of
from leveret.management.operations.cluster.status import cluster_status
from leveret.management.operations.cluster_wide import ask_each
from leveret.management.operations.controls import ControlError
from leveret.management.operations.direct_channel import direct_channel
from leveret.management.operations.http_call import EMPTY, Call, bad_request, not_found
from leveret.management.operations.operation import (
    Option,
    Terminal,
    VirtualHost,
    Where,
    columns_argument,
    operation,
)
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queue_pasts import Sample
from leveret.management.operations.queues.counts import (
    QueueFill,
    Rank,
    count_messages_here,
    count_queues_here,
    queues_of,
    sum_fills,
    within,
)
from leveret.management.operations.queues.leaders import ask_actor, find_queue, no_queue
from leveret.management.operations.rates import PAST_EVERY_MS
from leveret.management.operations.replies import Listed
from leveret.management.operations.rights import IN_VHOSTS, OF_VHOSTS, AsClients
from leveret.management.operations.rows import Rows, Shown, fields, shaped
from leveret.management.operations.stats import AGES, DELIVERIES, add_past, counted, less
from leveret.node.definitions.plain_tables import plain_arguments
from leveret.transport import NodeId

from .traffic import PastOfQueue, Traffic, list_traffic, queue_past

SUBJECT: Final = "Queues, exchanges and clients"
TELL_WITHIN_S: Final = 4.0
COUNTED_MAX: Final = 1_000
"""Queues that are counted exactly to be ranked, which takes up to a tenth of a millisecond each."""


State = Literal["running", "paused", "crashed", "down"]
COUNT_COLUMNS: Final = frozenset(
    {
        *("messages", "messages_ready", "messages_unacknowledged", "consumers", "message_bytes"),
        *("dead_letter_cycles", "state", "arrived", "arriving", "leaving"),
    }
)
"""The columns whose values come from the queues' leaders."""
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


class QueueSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A queue; the names of the fields are rabbitmqctl's columns, but for group.

    The counts are None if nobody told them. `leader` is the node that has the queue, None without;
    `group` is the Raft group that replicates it, None if it is on that node alone. `members` are
    the nodes that keep it, `online` those of them that are there. `message_bytes` are those of
    stored messages with their properties. `dead_letter_cycles` are the dead letters that its node
    dropped, since it leads, because they would have gone round.
    """

    name: str
    type: str
    messages: int | None = None
    messages_ready: int | None = None
    messages_unacknowledged: int | None = None
    consumers: int | None = None
    message_bytes: int | None = None
    dead_letter_cycles: int | None = None
    state: State
    leader: str | None
    members: list[str]
    online: list[str]
    group: int | None
    durable: bool
    auto_delete: bool
    exclusive: bool
    arguments: dict[str, object]
    policy: str | None
    operator_policy: str | None
    effective_policy_definition: dict[str, Any]
    """What the two say together; an argument goes before it, or the smaller number counts."""
    vhost: str
    arrived: int | None = None
    """All messages that ever came into it."""
    arriving: float | None = None
    """Messages a second that come, lately; likewise `leaving`."""
    leaving: float | None = None


class QueueNamed(NamedTuple):
    """A queue, and nothing of what it is like: for who looks for a few among many."""

    vhost: str
    name: str


class QueueRanked(QueueNamed):
    """One that was counted to be ranked, so that whoever shows it need not ask again."""

    fill: QueueFill | None = None


class VirtualHostFill(msgspec.Struct, frozen=True, kw_only=True):
    """How many messages the queues of a virtual host have."""

    vhost: str
    messages_ready: int
    messages_unacknowledged: int


class Purged(msgspec.Struct, frozen=True, kw_only=True):
    """How many messages went."""

    messages: int


@operation(right=IN_VHOSTS)
async def list_queues(
    parts: NodeParts,
    vhost: Where = None,
    *,
    counts: bool = True,
    names: list[str] | None = None,
) -> Listed[QueueSeen]:
    """List queues with their numbers of messages.

    Columns: name type messages messages_ready messages_unacknowledged consumers message_bytes
    state leader members online group durable auto_delete exclusive arguments policy
    operator_policy effective_policy_definition vhost arrived arriving leaving

    The state is running, paused, crashed or down. Counts are empty while the queue has no leader.
    The members are the nodes with a replica of the queue. The last three columns are the number of
    messages since the queue was declared, and the messages per second that arrive and leave.

    Examples:
      leveret ctl list_queues
      leveret ctl list_queues -q name messages
      leveret ctl list_queues -p shop name leader --json
    """
    model = await fresh_with(parts, vhost=vhost)
    fills: dict[int, QueueFill] = {}
    silent: list[str] = []
    if counts:
        fills, silent = await _fills(parts, vhost, names)
    queues = sorted(queues_of(model, vhost, names), key=full_name)
    groups = {queue.shard for queue in queues if queue.shard}
    voters = {group: sorted(parts.replicas.groups[group].status().voters) for group in groups}

    def seen(queue: Queue) -> QueueSeen:
        return filled(_queue_seen(parts, queue, voters.get(queue.shard)), fills.get(queue.uid))

    return Listed(rows=await shaped(queues, seen), silent=silent)


@list_queues.command(columns_argument(QueueSeen))
def _print_queues(target: Terminal, vhost: str, columns: tuple[str, ...]) -> None:
    counts = ("messages_ready", "messages_unacknowledged", "messages", "consumers")
    columns = columns or ("name", "type", *counts, "leader")
    listed = target.do(list_queues, vhost=vhost, counts=not COUNT_COLUMNS.isdisjoint(columns))
    target.show(listed.rows, columns)
    target.warn_of(listed.silent, "the list lacks the message counts of some queues")


@operation(right=IN_VHOSTS)
async def rank_queues(
    parts: NodeParts, by: Rank, vhost: str | None = None, *, is_reversed: bool = False
) -> list[QueueNamed]:
    """Return the names in that order; of equal ones the first by name is always first."""
    queues = queues_of(await fresh_with(parts, vhost=vhost), vhost, None)
    is_rough = by != "consumers" and len(queues) > COUNTED_MAX
    fills, _ = await _fills(parts, vhost, None, is_rough=is_rough)
    sign = -1 if is_reversed else 1

    def rank(queue: Queue) -> tuple[float, QueueNamed]:
        fill = fills.get(queue.uid)
        if is_rough:
            place = QueueNamed(queue.vhost, queue.name)
        else:
            place = QueueRanked(queue.vhost, queue.name)
            place.fill = fill
        if fill is None:
            return -sign, place
        count = fill.ready + fill.unacknowledged if by == "messages" else getattr(fill, by)
        return sign * count, place

    return [place for _, place in sorted(await shaped(queues, rank))]


async def _fills(
    parts: NodeParts, vhost: str | None, names: list[str] | None, *, is_rough: bool = False
) -> tuple[dict[int, QueueFill], list[str]]:
    """Return how full queues are by uid, and the nodes that did not tell."""
    told, silent = await ask_each(
        parts,
        count_queues_here,
        within_s=TELL_WITHIN_S,
        as_before=partial(_fills_as_before, parts, vhost),
        vhost=vhost,
        names=names,
        **({"is_rough": True} if is_rough else {}),  # earlier releases do not know it
    )
    return {fill.uid: fill for of_node in told.values() for fill in of_node}, silent


async def _fills_as_before(parts: NodeParts, vhost: str | None, node: NodeId) -> list[QueueFill]:
    """Ask a node of the first release, which tells of one virtual host at a time."""
    vhosts = [one.name for one in parts.catalog.model.vhosts()] if vhost is None else [vhost]
    return [
        fill
        for name in vhosts
        for fill in await parts.admin.ask(
            node, count_queues_here, within_s=TELL_WITHIN_S, vhost=name
        )
    ]


def filled(seen: QueueSeen, fill: QueueFill | None) -> QueueSeen:
    """Return a queue with how full it is."""
    if fill is None:
        return seen
    return msgspec.structs.replace(
        seen,
        messages=fill.ready + fill.unacknowledged,
        messages_ready=fill.ready,
        messages_unacknowledged=fill.unacknowledged,
        consumers=fill.consumers,
        message_bytes=fill.message_bytes,
        dead_letter_cycles=fill.cycles,
        state="crashed" if fill.is_crashed else "paused" if fill.is_paused else seen.state,
        arrived=fill.arrived,
        arriving=fill.arriving,
        leaving=fill.leaving,
    )


def _queue_seen(parts: NodeParts, queue: Queue, voters: Sequence[int] | None) -> QueueSeen:
    arguments = plain_arguments(queue.arguments)
    leader: int | None = queue.home
    if queue.shard:
        leader = parts.replicas.groups[queue.shard].leader
    if leader is not None and leader != parts.admin.node and leader not in parts.admin.others:
        leader = None
    in_force = parts.directory.policies.of_queue(queue)
    node = parts.catalog.model.node(leader) if leader is not None else None
    members = [queue.home] if voters is None else voters
    known = [member for number in members if (member := parts.catalog.model.node(number))]
    return QueueSeen(
        name=queue.name,
        type=str(arguments.get("x-queue-type", "classic")),
        state="running" if node is not None else "down",
        leader=node.name if node is not None else None,
        members=[member.name for member in known],
        online=[m.name for m in known if m.id == parts.admin.node or m.id in parts.admin.others],
        group=queue.shard or None,
        durable=queue.durable,
        auto_delete=queue.auto_delete,
        exclusive=queue.exclusive,
        arguments=arguments,
        policy=policy_name(in_force.policy),
        operator_policy=policy_name(in_force.operator_policy),
        effective_policy_definition=dict(parts.directory.policies.definition(queue)),
        vhost=queue.vhost,
    )


def full_name(entity: Queue | Exchange) -> tuple[str, str]:
    """Return the virtual host and the name, as a key for sorting."""
    return entity.vhost, entity.name


def policy_name(policy: Policy | None) -> str | None:
    """Return the name of a policy, if there is one."""
    return None if policy is None else policy.name


@operation(right=OF_VHOSTS)
async def count_messages(
    parts: NodeParts,
    vhost: str | None = None,
    names: list[str] | None = None,  # noqa: ARG001 - some scripts give it, to no effect
    *,
    is_rough: bool = False,  # noqa: ARG001 - likewise
) -> list[VirtualHostFill]:
    """Return how many messages the virtual hosts have."""

    async def as_before(node: NodeId) -> dict[str, tuple[int, int]]:
        return sum_fills(parts, await _fills_as_before(parts, vhost, node))

    told, _ = await ask_each(
        parts, count_messages_here, within_s=TELL_WITHIN_S, as_before=as_before, vhost=vhost
    )
    return [
        VirtualHostFill(
            vhost=where,
            messages_ready=sum(sums.get(where, (0, 0))[0] for sums in told.values()),
            messages_unacknowledged=sum(sums.get(where, (0, 0))[1] for sums in told.values()),
        )
        for where in sorted({where for sums in told.values() for where in sums})
    ]


@operation(right=IN_VHOSTS)
async def name_queues(parts: NodeParts, vhost: str | None = None) -> list[QueueNamed]:
    """Return the names of the queues, in order."""
    model = await fresh_with(parts, vhost=vhost)
    queues = within(model, vhost, model.queues)
    return sorted(QueueNamed(queue.vhost, queue.name) for queue in queues)


@operation(right=IN_VHOSTS, http="PUT /api/queues/{vhost}/{queue}")
async def declare_queue(
    parts: NodeParts,
    vhost: str,
    queue: str,
    *,
    durable: bool = False,
    auto_delete: bool = False,
    exclusive: bool = False,
    arguments: dict[str, Any] = EMPTY,
) -> Outcome:
    """Declare a queue. The queue is transient unless you set `"durable": true`.
    The field `exclusive` must be false or left out.
    """  # noqa: D205 - the reference shows only the first paragraph
    if exclusive:
        raise ControlError(
            "refused",
            "an exclusive queue cannot be declared over HTTP, because it would be deleted as soon "
            "as the request ends: declare it over AMQP",
        )
    is_new = (await fresh_with(parts, vhost=vhost)).queue(vhost, queue) is None
    async with direct_channel(parts, vhost) as channel:
        await channel.declare_queue(queue, arguments, durable=durable, auto_delete=auto_delete)
    return Outcome(outcome="created" if is_new else "exists")


@operation(
    right=AsClients("read", "queue.purge"),
    http="DELETE /api/queues/{vhost}/{queue}/contents",
    said='{messages} messages of queue "{queue}" were deleted',
)
async def purge_queue(parts: NodeParts, vhost: VirtualHost, queue: str) -> Purged:
    """Delete all ready messages of QUEUE.

    Consumers keep the messages that they have not acknowledged yet.

    Examples:
      leveret ctl purge_queue -p shop orders
    """
    found = await find_queue(parts, vhost, queue)
    return Purged(messages=await ask_actor(parts, found, Purge()))


@operation(right=AsClients("configure"), said='queue "{queue}" is deleted')
async def delete_queue(
    parts: NodeParts,
    vhost: VirtualHost,
    queue: str,
    *,
    if_empty: Annotated[
        bool, Option("Only if the queue has no messages.", ("--if-empty", "-e"))
    ] = False,
    if_unused: Annotated[
        bool, Option("Only if the queue has no consumers.", ("--if-unused", "-u"))
    ] = False,
) -> Outcome:
    """Delete QUEUE with its messages and bindings.

    Its consumers are cancelled.

    Examples:
      leveret ctl delete_queue orders --if-unused --if-empty
    """
    found = await find_queue(parts, vhost, queue)
    if if_empty or if_unused:
        counts = await ask_actor(parts, found, Count())
        if if_empty and counts.ready + counts.unacked:
            raise ControlError(
                "refused",
                f'queue "{found.name}" has {counts.ready + counts.unacked} messages',
                remedy="purge it first, or leave out --if-empty",
            )
        if if_unused and counts.consumers:
            raise ControlError(
                "refused",
                f'queue "{found.name}" has {counts.consumers} consumers',
                remedy="see `leveret ctl list_consumers`, or leave out --if-unused",
            )
    done = await change(parts, DeleteQueue(found.vhost, found.name, found.uid))
    if done.outcome == "absent":
        raise no_queue(found.vhost, found.name)
    return Outcome(outcome="deleted")


@delete_queue.route("DELETE /api/queues/{vhost}/{queue}")
async def remove_queue(call: Call, vhost: str, queue: str) -> None:
    """Delete a queue.

    With `if-empty=true`, the call fails if the queue has ready messages. With `if-unused=true`, the
    call fails if the queue has consumers.
    """
    seen = await queue_in_path(call, vhost, queue)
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


class _Ranked(Rows[QueueNamed]):
    """Queues of which only those of a page are described."""

    is_sorted = True

    def __init__(self, call: Call, places: Sequence[QueueNamed]) -> None:
        super().__init__(places)
        self._call = call

    async def shown(self, rows: Sequence[QueueNamed]) -> list[Shown]:
        return await describe_queues(self._call, rows)


@list_queues.route("GET /api/queues", "GET /api/queues/detailed", "GET /api/queues/{vhost}")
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


@list_queues.route("GET /api/queues/{vhost}/{queue}")
async def show_queue(call: Call, vhost: str, queue: str) -> Shown:
    """Show a queue with its consumers."""
    seen = await queue_in_path(call, vhost, queue)
    consumers = await consumers_of(call, vhost, queue) if seen.consumers else []
    shown = (await _showing(call, [queue]))(seen)
    if seen.messages is not None and not call.query.keys().isdisjoint(AGES):
        _add_past(shown, call.query, await call.ask(queue_past, vhost=vhost, queue=queue))
    return shown | {"consumer_details": consumers}


@list_queues.route("GET /api/queues/quorum/{vhost}/{queue}/status")
async def show_replicas(call: Call, vhost: str, queue: str) -> list[Shown]:
    """Show the replicas of a queue."""
    number = (await queue_in_path(call, vhost, queue)).group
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


async def queue_in_path(call: Call, vhost: str, queue: str) -> QueueSeen:
    """Return a queue with how full it is.

    Raises:
        CallError: there is none.
    """
    found = await call.ask(list_queues, vhost=vhost, names=[queue])
    if not found.rows:
        raise not_found()
    return found.rows[0]


async def describe_queues(call: Call, places: Sequence[QueueNamed]) -> list[Shown]:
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
