"""Faults of the network between hosts of their own: parted, deaf, lossy, slow, late, reset."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from random import Random
from typing import Final

import trio

from chaos.machine.delayed_wire import Holding
from chaos.machine.detour import Detour
from chaos.machine.hosts import CLIENTS, CommandFailed, run_command
from chaos.members import Node
from chaos.nemesis.fault import NotNow, Target

LOSS: Final = (0.02, 0.3)
SLOW_KBIT: Final = (256, 4000)
DELAY_S: Final = (0.02, 0.4)
"""One way between two nodes, the longest jitter included. An election takes two round trips, each
within an election's timeout (0.5 to 1 s): with twice the delay there would be none."""
JITTER: Final = 0.5
"""The most that may change of a delay."""
SHARE: Final = (0.02, 0.5)
"""Of the packets that others overtake."""
LATE_S: Final = (0.002, 0.1)
"""The longest time by which these are late."""


async def on_host(node: Node, *command: str) -> None:
    """Run a command on a node's host.

    Raises:
        CommandFailed: it failed.
    """
    await trio.to_thread.run_sync(partial(run_command, *[*node.host.prefix, *command]))


Rule = tuple[Node, tuple[str, ...]]
"""A host, and a rule of iptables on it."""


@asynccontextmanager
async def _ruled(rules: Iterable[Rule]) -> AsyncIterator[None]:
    """Have rules, and take all of them back."""
    done: list[Rule] = []
    try:
        for node, rule in rules:
            try:
                await on_host(node, "iptables", "-w", "-A", *rule)
            except CommandFailed as failure:
                raise NotNow(str(failure)) from None
            done.append((node, rule))
        yield
    finally:
        for node, rule in reversed(done):
            await on_host(node, "iptables", "-w", "-D", *rule)


def _deaf(nodes: Iterable[Node], to: Sequence[Node]) -> list[Rule]:
    """Return the rules by which nodes do not hear others."""
    return [
        (node, ("INPUT", "-s", other.host.address, "-j", "DROP")) for node in nodes for other in to
    ]


def _parted(target: Target) -> list[Rule]:
    return [*_deaf(target.nodes, target.others), *_deaf(target.others, target.nodes)]


def partition(target: Target) -> AbstractAsyncContextManager[None]:
    """Some nodes and the others do not hear each other; clients reach all."""
    return _ruled(_parted(target))


def cut_off(target: Target) -> AbstractAsyncContextManager[None]:
    """The same, and clients do not reach them either."""
    rules = _parted(target)
    for node in target.nodes:
        rules.append((node, ("INPUT", "-s", CLIENTS, "-j", "DROP")))
        rules.append((node, ("OUTPUT", "-d", CLIENTS, "-j", "DROP")))
    return _ruled(rules)


def one_way(target: Target) -> AbstractAsyncContextManager[None]:
    """A node does not hear the others, who hear it; or the other way round."""
    one, other = target.nodes, target.others
    return _ruled(_deaf(one, other) if target.rng.random() < 0.5 else _deaf(other, one))


def bridge(target: Target) -> AbstractAsyncContextManager[None]:
    """One node sees all; the others fall into two parts that see only themselves and it."""
    _, *rest = target.nodes
    half = len(rest) // 2
    one, other = rest[:half], rest[half:]
    return _ruled([*_deaf(one, other), *_deaf(other, one)])


def break_link(target: Target) -> AbstractAsyncContextManager[None]:
    """A node doesn't hear one other node; in half of the cases, that one doesn't hear it either."""
    one, other = target.nodes, [target.rng.choice(target.others)]
    return _ruled([*_deaf(one, other), *(_deaf(other, one) if target.rng.random() < 0.5 else ())])


def lose_packets(target: Target) -> AbstractAsyncContextManager[None]:
    """Packets get lost on their way to all nodes."""
    chance = f"{target.rng.uniform(*LOSS):.3f}"
    by_chance = "-m", "statistic", "--mode", "random", "--probability", chance
    return _ruled([(node, ("INPUT", *by_chance, "-j", "DROP")) for node in target.nodes])


@asynccontextmanager
async def slow_link(target: Target) -> AsyncIterator[None]:
    """What a node sends goes through a narrow pipe."""
    nodes = target.nodes
    rate = f"{target.rng.randint(*SLOW_KBIT)}kbit"
    for node in nodes:
        await on_host(
            node,
            *("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate),
            *("burst", "32kb", "latency", "400ms"),
        )
    yield
    for node in nodes:
        await on_host(node, "tc", "qdisc", "del", "dev", "eth0", "root")


@asynccontextmanager
async def _detoured(target: Target, draw: Callable[[Random], Holding]) -> AsyncIterator[None]:
    """Have the packets of nodes go another way, on which they are held."""
    detour = Detour([node.host for node in target.nodes], seed=target.rng.randrange(1 << 32))
    try:
        await trio.to_thread.run_sync(detour.begin, draw(target.rng))
    except CommandFailed as failure:
        raise NotNow(str(failure)) from None
    yield
    await trio.to_thread.run_sync(detour.end)


def delay(target: Target) -> AbstractAsyncContextManager[None]:
    """What nodes send and get is late, all of it, by a time that changes; nothing overtakes."""

    def draw(rng: Random) -> Holding:
        # What one of several sends another one is held twice.
        longest_s = rng.uniform(*DELAY_S) / (1 if len(target.places) == 1 else 2)
        jitter_s = longest_s * rng.uniform(0, JITTER)
        return Holding(longest_s - jitter_s, jitter_s)

    return _detoured(target, draw)


def reorder(target: Target) -> AbstractAsyncContextManager[None]:
    """Some of what nodes send and get is late, and overtaken by what was sent later."""
    return _detoured(
        target, lambda rng: Holding(share=rng.uniform(*SHARE), late_s=rng.uniform(*LATE_S))
    )


@asynccontextmanager
async def reset(target: Target) -> AsyncIterator[None]:
    """All connections of all hosts end at once, as by a reset; who needs them makes them again."""
    for node in target.nodes:
        await on_host(node, "ss", "-K", "state", "established")
    yield
