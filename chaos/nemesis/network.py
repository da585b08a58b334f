"""Network faults between separate hosts: partitions, loss, delays and resets."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from random import Random
from typing import Final

import trio

from chaos.machine.delay_route import DelayRoute
from chaos.machine.delayed_wire import DelaySpec
from chaos.machine.hosts import CLIENT_ADDRESS, CommandFailed, run_command
from chaos.nemesis.fault import FaultNotApplicable, FaultTarget
from chaos.process_cluster import NodeProcess

LOSS_RANGE: Final = (0.02, 0.3)
SLOW_RATE_RANGE_KBIT: Final = (256, 4000)
DELAY_RANGE_S: Final = (0.02, 0.4)
"""The range of the one-way delay between two nodes, including jitter.

At twice the maximum, a round trip would exceed the election timeout, and no election could
finish."""
JITTER_FRACTION_MAX: Final = 0.5
"""The largest fraction of a delay that is random jitter."""
REORDERED_SHARE_RANGE: Final = (0.02, 0.5)
"""The range of the fraction of packets that are delayed so that later packets overtake them."""
REORDER_DELAY_RANGE_S: Final = (0.002, 0.1)
"""The range of the extra delay for packets that are reordered."""


async def run_on_host(node: NodeProcess, *command: str) -> None:
    """Run a command on a node's host.

    Raises:
        CommandFailed: the command failed.
    """
    await trio.to_thread.run_sync(partial(run_command, *[*node.host.command_prefix, *command]))


FirewallRule = tuple[NodeProcess, tuple[str, ...]]
"""A node, and an iptables rule for its host."""


@asynccontextmanager
async def _firewall_rules(rules: Iterable[FirewallRule]) -> AsyncIterator[None]:
    """Add iptables rules for the duration of the block."""
    added: list[FirewallRule] = []
    try:
        for node, rule in rules:
            try:
                await run_on_host(node, "iptables", "-w", "-A", *rule)
            except CommandFailed as failure:
                raise FaultNotApplicable(str(failure)) from None
            added.append((node, rule))
        yield
    finally:
        for node, rule in reversed(added):
            await run_on_host(node, "iptables", "-w", "-D", *rule)


def _drop_incoming_rules(
    nodes: Iterable[NodeProcess], sources: Sequence[NodeProcess]
) -> list[FirewallRule]:
    """Return the rules that make `nodes` drop all packets from `sources`."""
    return [
        (node, ("INPUT", "-s", other.host.address, "-j", "DROP"))
        for node in nodes
        for other in sources
    ]


def _partition_rules(target: FaultTarget) -> list[FirewallRule]:
    return [
        *_drop_incoming_rules(target.nodes, target.other_nodes),
        *_drop_incoming_rules(target.other_nodes, target.nodes),
    ]


def partition(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Partition the target nodes from the others. Clients still reach all nodes."""
    return _firewall_rules(_partition_rules(target))


def cut_off(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Partition the target nodes from the other nodes and from the clients."""
    rules = _partition_rules(target)
    for node in target.nodes:
        rules.append((node, ("INPUT", "-s", CLIENT_ADDRESS, "-j", "DROP")))
        rules.append((node, ("OUTPUT", "-d", CLIENT_ADDRESS, "-j", "DROP")))
    return _firewall_rules(rules)


def partition_one_way(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Drop packets between a node and the others, in one random direction."""
    one, other = target.nodes, target.other_nodes
    return _firewall_rules(
        _drop_incoming_rules(one, other)
        if target.rng.random() < 0.5
        else _drop_incoming_rules(other, one)
    )


def partition_with_bridge(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Split the cluster into two halves, with one node that still reaches both."""
    _, *rest = target.nodes
    half = len(rest) // 2
    one, other = rest[:half], rest[half:]
    return _firewall_rules([*_drop_incoming_rules(one, other), *_drop_incoming_rules(other, one)])


def break_link(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Drop the packets between two nodes, in one or both directions."""
    one, other = target.nodes, [target.rng.choice(target.other_nodes)]
    return _firewall_rules(
        [
            *_drop_incoming_rules(one, other),
            *(_drop_incoming_rules(other, one) if target.rng.random() < 0.5 else ()),
        ]
    )


def lose_packets(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Drop a random share of the packets that the nodes receive."""
    probability = f"{target.rng.uniform(*LOSS_RANGE):.3f}"
    random_match = "-m", "statistic", "--mode", "random", "--probability", probability
    return _firewall_rules(
        [(node, ("INPUT", *random_match, "-j", "DROP")) for node in target.nodes]
    )


@asynccontextmanager
async def slow_link(target: FaultTarget) -> AsyncIterator[None]:
    """Limit the bandwidth with which the nodes send."""
    nodes = target.nodes
    rate = f"{target.rng.randint(*SLOW_RATE_RANGE_KBIT)}kbit"
    for node in nodes:
        await run_on_host(
            node,
            *("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate),
            *("burst", "32kb", "latency", "400ms"),
        )
    yield
    for node in nodes:
        await run_on_host(node, "tc", "qdisc", "del", "dev", "eth0", "root")


@asynccontextmanager
async def _delayed_traffic(
    target: FaultTarget, make_delay: Callable[[Random], DelaySpec]
) -> AsyncIterator[None]:
    """Delay the target nodes' packets for the duration of the block."""
    detour = DelayRoute([node.host for node in target.nodes], seed=target.rng.randrange(1 << 32))
    try:
        await trio.to_thread.run_sync(detour.start, make_delay(target.rng))
    except CommandFailed as failure:
        raise FaultNotApplicable(str(failure)) from None
    yield
    await trio.to_thread.run_sync(detour.stop)


def delay_packets(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Delay all of the nodes' packets, with jitter but without reordering."""

    def make_delay(rng: Random) -> DelaySpec:
        # Packets between two affected nodes are delayed twice.
        longest_s = rng.uniform(*DELAY_RANGE_S) / (1 if len(target.node_indexes) == 1 else 2)
        jitter_s = longest_s * rng.uniform(0, JITTER_FRACTION_MAX)
        return DelaySpec(longest_s - jitter_s, jitter_s)

    return _delayed_traffic(target, make_delay)


def reorder_packets(target: FaultTarget) -> AbstractAsyncContextManager[None]:
    """Delay some of the nodes' packets, so that later ones overtake them."""
    return _delayed_traffic(
        target,
        lambda rng: DelaySpec(
            late_share=rng.uniform(*REORDERED_SHARE_RANGE),
            late_s=rng.uniform(*REORDER_DELAY_RANGE_S),
        ),
    )


@asynccontextmanager
async def reset_connections(target: FaultTarget) -> AsyncIterator[None]:
    """Reset all established TCP connections of the nodes."""
    for node in target.nodes:
        await run_on_host(node, "ss", "-K", "state", "established")
    yield
