"""Why a queue is slow: the nodes watch it and themselves for a second, and name the causes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import fmean, median
from typing import Final

import msgspec
import trio

from leveret.broker.queues.actions.observing import Moment, Observe
from leveret.catalog.model import Queue
from leveret.management.operations.cluster_wide import ask_each
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import Terminal, VirtualHost, operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queues.leaders import act_here, no_queue
from leveret.management.operations.rights import IN_VHOSTS

SUBJECT: Final = "Messages"

LOOKS: Final = 20
PAUSE_S: Final = 0.05
"""A node looks so often, with this pause in between."""
ROUND_TRIP_S: Final = 0.005
"""If consumers hold a message for less time, most of this time is spent on the way."""
PREFETCH_AMPLE: Final = 100
"""A larger prefetch doesn't make a consumer faster."""
SLOW_SYNC_S: Final = 0.02
BUSY_S: Final = 0.02
"""A node is overloaded if its timers are usually this late."""


class Cause(msgspec.Struct, frozen=True):
    """Something that limits a queue, and what helps."""

    cause: str
    text: str
    remedy: str


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """What limits a queue; `causes` is empty if nothing does."""

    causes: list[Cause]
    summary: str


class _Watched(msgspec.Struct, frozen=True):
    causes: list[Cause]
    rates: tuple[float, float] | None
    """Messages a second that arrived and left, if this node leads the queue."""


@operation(right=IN_VHOSTS, http="GET /api/queues/{vhost}/{queue}/diagnosis")
async def diagnose_queue(parts: NodeParts, vhost: VirtualHost, queue: str) -> Diagnosis:
    """Watch QUEUE for a second, and show its bottleneck.

    Examples:
      leveret ctl diagnose_queue -p shop orders
    """
    # This node's own catalog is enough: the answer is needed most when there is no majority.
    found = parts.catalog.model.queue(vhost, queue)
    if found is None:
        raise no_queue(vhost, queue)
    told, _ = await ask_each(parts, diagnose_here, within_s=6, uid=found.uid)
    causes = [*_alarms(parts), *(one for node in sorted(told) for one in told[node].causes)]
    rates = next((one.rates for one in told.values() if one.rates is not None), None)
    leader = parts.replicas.groups[found.shard].leader if found.shard else found.home
    if leader not in told and leader in parts.admin.others:
        summary = "The queue's leader didn't answer. It runs an older version, or is overloaded."
        return Diagnosis(causes=causes, summary=summary)
    if rates is None:
        text = "The queue has no leader that answers, so it neither stores nor delivers messages."
        causes.insert(0, Cause("no_leader", text, "Start the nodes that are down."))
        return Diagnosis(causes=causes, summary="The queue is unavailable.")
    causes += _balance(parts, found)
    flow = f"Messages per second: {rates[0]:,.0f} in, {rates[1]:,.0f} out."
    return Diagnosis(causes=causes, summary=flow if causes else f"Nothing limits the queue: {flow}")


@diagnose_queue.command()
def _print_diagnosis(target: Terminal, reply: Diagnosis) -> None:
    causes = (f"{one.text} {one.remedy}" for one in reply.causes)
    target.print_lines(reply, [*causes, reply.summary])


@operation(name="node diagnose_queue")
async def diagnose_here(parts: NodeParts, uid: int) -> _Watched:
    """Watch this node's disk and publishers, and the queue if this node leads it."""
    queue = parts.catalog.model.queue_by_uid(uid)
    if queue is None:
        return _Watched([], None)
    moments: list[tuple[float, Moment]] = []
    syncs: list[float] = []
    delays: list[float] = []
    held_back = 0
    is_led = parts.directory.logs.leads(queue)
    clients = [one for one in parts.listener.clients() if one.session.vhost == queue.vhost]
    publishers = [one.flow for one in clients if one.flow.publishes]

    async def time_syncs() -> None:
        journal = parts.journal
        while True:
            if journal.durable < journal.appended:
                began_s = trio.current_time()
                try:
                    await journal.wait_durable(journal.appended)
                finally:  # also if the disk takes longer than the node watches it
                    syncs.append(trio.current_time() - began_s)
            await trio.sleep(PAUSE_S / 5)

    async with trio.open_nursery() as nursery:
        if queue.shard and not parts.replicas.groups[queue.shard].is_visited:
            nursery.start_soon(time_syncs)
        for _ in range(LOOKS + 1):
            if is_led:
                try:
                    moments.append((trio.current_time(), await act_here(parts, uid, Observe())))
                except ControlError:
                    is_led = False
            held_back += any(flow.is_held_back for flow in publishers)
            due_s = trio.current_time() + PAUSE_S
            await trio.sleep_until(due_s)
            delays.append(trio.current_time() - due_s)
        nursery.cancel_scope.cancel()

    causes: list[Cause] = []
    rates = None
    if len(moments) > 1:
        (began_s, first), (ended_s, last) = moments[0], moments[-1]
        span_s = ended_s - began_s
        rates = (last.arrived - first.arrived) / span_s, (last.left - first.left) / span_s
        causes += _consumers([one for _, one in moments], *rates, parts.directory.now_ms())
        causes += _limit(parts, queue)
    name, delay_s = parts.identity.name, median(delays)
    if held_back > LOOKS // 2 and parts.alarms.reason is None:
        text = (
            f"{name} is slowing down the publishers of this virtual host, because too many "
            "messages are waiting to be stored (`limits.in_flight_bytes`)."
        )
        causes.append(Cause("publishers_held_back", text, "Look for a slow disk or network."))
    if syncs and (sync_s := median(syncs) - delay_s) >= SLOW_SYNC_S:
        text = f"The disk of {name} syncs slowly: a write waits {sync_s * 1000:,.0f} ms for it."
        remedy = "Use a faster disk, or publish more messages before you wait for their confirms."
        causes.append(Cause("slow_disk", text, remedy))
    if rates is not None and delay_s >= BUSY_S:
        text = (
            f"The queue's leader, {name}, is overloaded: it starts its work {delay_s * 1000:.0f} "
            "ms late."
        )
        causes.append(Cause("busy_node", text, "Give it more processors, or add nodes."))
    return _Watched(causes, rates)


def _consumers(
    moments: Sequence[Moment], arriving: float, leaving: float, now_ms: int
) -> Iterator[Cause]:
    """Yield why messages wait in a queue."""
    last = moments[-1]
    if last.is_paused:
        yield Cause("paused", "The queue is paused, so it delivers nothing.", "Resume it.")
        return
    if any(one.slows_publishers for one in moments):
        text = "Publishers are slowed down a little, so that the consumers can keep up."
        yield Cause("publishers_held_back", text, "Add consumers, or raise their prefetch.")
    waiting = f"{last.ready:,} message{' is' if last.ready == 1 else 's are'} waiting"
    if not last.ready or median(one.ready for one in moments) == 0:
        if last.delayed and not last.ready and not leaving:
            text = f"The queue has {last.delayed:,} delayed messages, and none is due yet."
            yield Cause("delayed", text, "They are delivered when they are due.")
        return
    if not last.consumers:
        if leaving and last.held:
            text = f"{waiting}, and clients fetch them one by one with basic.get."
            yield Cause("no_consumer", text, "Use a consumer, which is much faster.")
        else:
            text = f"{waiting}, and the queue has no consumer."
            yield Cause("no_consumer", text, "Start a consumer or a worker for this queue.")
        return
    prefetch = max(one.prefetch for one in moments)
    if sum(one.unread > 0 for one in moments) > len(moments) // 2:
        text = f"{waiting}, because consumers don't read their deliveries from the network."
        yield Cause("slow_consumers", text, "Check whether they hang, or their network is slow.")
    elif not prefetch:
        return  # they have room, and get messages as fast as the node can deliver them
    elif not leaving:
        held_s = max(now_ms - last.oldest_ms, 0) / 1000
        text = (
            f"{waiting}. The consumers hold {last.held:,} messages, which is their prefetch "
            "limit, and acknowledged none in the last second. The oldest was delivered "
            f"{held_s:,.0f} s ago."
        )
        remedy = "Add consumers, or check that your consumers acknowledge their messages."
        yield Cause("slow_consumers", text, remedy)
    else:
        held_s = fmean(one.held for one in moments) / leaving  # Little's law
        if held_s <= ROUND_TRIP_S and prefetch < PREFETCH_AMPLE:
            text = (
                f"{waiting}. The consumers acknowledge within {held_s * 1000:.1f} ms, but with a "
                f"prefetch of {prefetch} they then have to wait for the next message."
            )
            yield Cause(
                "small_prefetch", text, f"Raise the prefetch, for example to {PREFETCH_AMPLE}."
            )
            return
        text = (
            f"{waiting}, because the consumers are busy: {last.consumers:,} of them finish "
            f"{leaving:,.0f} messages a second, and hold each for {held_s * 1000:,.0f} ms."
        )
        remedy = "Add consumers, or make them faster."
        if leaving > arriving:
            remedy += f" At this rate they catch up in {last.ready / (leaving - arriving):,.0f} s."
        yield Cause("slow_consumers", text, remedy)


def _limit(parts: NodeParts, queue: Queue) -> Iterator[Cause]:
    state = parts.directory.state(queue.uid)
    count_max, bytes_max = parts.directory.features(queue).publish_limit or (None, None)
    if state is not None and state.live > state.spared:
        count, size = state.live - state.spared, state.body_bytes - state.spared_bytes
        if (count_max is not None and count >= count_max) or (
            bytes_max is not None and size + size / count > bytes_max
        ):
            text = "The queue is at its length limit, so it refuses new messages."
            yield Cause("publishers_held_back", text, "Add consumers, or raise the limit.")


def _alarms(parts: NodeParts) -> Iterator[Cause]:
    if alarms := parts.alarms.texts():
        text = f"All publishers are blocked by an alarm: {'; '.join(alarms)}."
        remedy = "Free memory or disk space, or start the nodes that are down."
        yield Cause("publishers_held_back", text, remedy)


def _balance(parts: NodeParts, queue: Queue) -> Iterator[Cause]:
    """Yield a cause if the queue's leader leads many more groups than a replica does."""
    group = parts.replicas.groups[queue.shard]
    node = None if group.leader is None else parts.catalog.model.node(group.leader)
    if not queue.shard or node is None:
        return
    shards = [one for one in parts.groups if one.number]
    led = Counter(one.leader for one in shards)
    up = {parts.admin.node, *parts.admin.others}
    fewest = min((led[one] for one in up & group.configuration.voters.keys()), default=None)
    if fewest is not None and led[group.leader] >= max(fewest + 2, 2 * fewest):
        text = (
            f"The load is uneven: this queue's leader, {node.name}, leads {led[group.leader]} of "
            f"the {len(shards)} Raft groups, but another node leads only {fewest}."
        )
        remedy = (
            "Rebalance the cluster on the Cluster page, or with `leveret ctl cluster rebalance`."
        )
        yield Cause("unbalanced_leader", text, remedy)
