"""Queues, exchanges and bindings: what there is, and how full the queues are.

How full a queue is knows its leader, so each node tells of those that it leads.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from leveret.broker.queues.messages import Count, Purge
from leveret.catalog.commands import DeleteQueue
from leveret.catalog.model import Binding, Exchange, Policy, Queue
from leveret.node.definitions.plain_tables import plain_arguments
from leveret.transport import NodeId

from .changes import Outcome, change, fresh_with
from .cluster_wide import ask_each
from .controls import ControlError
from .long_lists import shaped
from .operation import Option, Terminal, VirtualHost, Where, columns_argument, operation
from .parts import NodeParts
from .queues.counts import (
    QueueFill,
    Rank,
    count_messages_here,
    count_queues_here,
    queues_of,
    sum_fills,
    within,
)
from .queues.leaders import ask_actor, find_queue, no_queue
from .replies import Listed
from .rights import IN_VHOSTS, OF_VHOSTS, AsClients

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


class ExchangeSeen(msgspec.Struct, frozen=True, kw_only=True):
    """An exchange; likewise."""

    name: str
    type: str
    durable: bool
    auto_delete: bool
    internal: bool
    arguments: dict[str, object]
    policy: str | None
    vhost: str
    flow: ExchangeFlow | None = None
    """What all nodes counted together; None if nothing went through it, or it was not asked."""


class ExchangeFlow(msgspec.Struct, frozen=True, array_like=True):
    """Messages that came to an exchange, their copies that went to queues, and those to none.

    Since the nodes started; `coming`, `going` and `losing` are the same a second, lately.
    """

    vhost: str
    name: str
    came: int
    went: int
    lost: int
    coming: float
    going: float
    losing: float


class BindingSeen(msgspec.Struct, frozen=True, kw_only=True):
    """A binding; likewise."""

    source_name: str
    source_kind: str
    destination_name: str
    destination_kind: str
    routing_key: str
    arguments: dict[str, object]
    vhost: str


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
    queues = sorted(queues_of(model, vhost, names), key=_place_of)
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
        policy=_name_of(in_force.policy),
        operator_policy=_name_of(in_force.operator_policy),
        effective_policy_definition=dict(parts.directory.policies.definition(queue)),
        vhost=queue.vhost,
    )


def _place_of(entity: Queue | Exchange) -> tuple[str, str]:
    return entity.vhost, entity.name


def _name_of(policy: Policy | None) -> str | None:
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


@operation(name="node count_exchanges")
async def count_exchanges_here(parts: NodeParts, vhost: str | None = None) -> list[ExchangeFlow]:
    """Return what went through the exchanges on this node."""
    flows = parts.flows
    hands = parts.directory.hands
    flows.forget(hands.__contains__)
    told = []
    for place, hand in hands.items():
        if hand.came and vhost in {None, place[0]}:
            counts = hand.came, hand.went, hand.lost
            told.append(ExchangeFlow(*place, *counts, *flows.look(place, *counts)))
    return told


def _together(flows: Iterable[ExchangeFlow]) -> dict[tuple[str, str], ExchangeFlow]:
    """Return the sums of what the nodes counted, by exchange."""
    sums: dict[tuple[str, str], ExchangeFlow] = {}
    for flow in flows:
        place, *counts = (flow.vhost, flow.name), *msgspec.structs.astuple(flow)[2:]
        known = sums.get(place)
        if known is not None:
            others = msgspec.structs.astuple(known)[2:]
            counts = [one + other for one, other in zip(counts, others, strict=True)]
        sums[place] = ExchangeFlow(*place, *counts)
    return sums


@operation(right=IN_VHOSTS, columns=("name", "type"), chooses=True)
async def list_exchanges(
    parts: NodeParts, vhost: Where = None, *, counts: bool = False
) -> list[ExchangeSeen]:
    """List exchanges.

    Columns: name type durable auto_delete internal arguments policy vhost

    Examples:
      leveret ctl list_exchanges
      leveret ctl list_exchanges -p shop name type arguments
    """
    model = await fresh_with(parts, vhost=vhost)
    flows: dict[tuple[str, str], ExchangeFlow] = {}
    if counts:
        told, _ = await ask_each(parts, count_exchanges_here, within_s=TELL_WITHIN_S, vhost=vhost)
        flows = _together(flow for of_node in told.values() for flow in of_node)
    return [
        ExchangeSeen(
            name=exchange.name,
            type=exchange.type,
            durable=exchange.durable,
            auto_delete=exchange.auto_delete,
            internal=exchange.internal,
            arguments=plain_arguments(exchange.arguments),
            policy=_name_of(parts.directory.policies.of_exchange(exchange)),
            vhost=exchange.vhost,
            flow=flows.get(_place_of(exchange)),
        )
        for exchange in sorted(within(model, vhost, model.exchanges), key=_place_of)
    ]


@operation(right=IN_VHOSTS, columns=BindingSeen.__struct_fields__[:-1], chooses=True)
async def list_bindings(parts: NodeParts, vhost: Where = None) -> list[BindingSeen]:
    """List bindings, including those of the default exchange.

    Columns: source_name source_kind destination_name destination_kind routing_key arguments vhost

    Examples:
      leveret ctl list_bindings
      leveret ctl list_bindings -q source_name routing_key destination_name
    """
    model = await fresh_with(parts, vhost=vhost)
    queues = sorted(within(model, vhost, model.queues), key=_place_of)
    made = [one for one in model.bindings() if vhost in {None, one.vhost}]
    made.sort(key=lambda one: (one.source, one.destination, one.routing_key))
    return await shaped(queues, _default_binding) + await shaped(made, _binding_seen)


def _default_binding(queue: Queue) -> BindingSeen:
    """Return one that nobody made: the default exchange has it by its nature."""
    return BindingSeen(
        source_name="",
        source_kind="exchange",
        destination_name=queue.name,
        destination_kind="queue",
        routing_key=queue.name,
        arguments={},
        vhost=queue.vhost,
    )


def _binding_seen(binding: Binding) -> BindingSeen:
    return BindingSeen(
        source_name=binding.source,
        source_kind="exchange",
        destination_name=binding.destination,
        destination_kind=binding.kind,
        routing_key=binding.routing_key,
        arguments=plain_arguments(binding.arguments),
        vhost=binding.vhost,
    )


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
