"""`overview`: every node with what it is and does, and how much there is in the cluster."""

from __future__ import annotations

import gc
import os
import platform
import resource
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from leveret.management.operations.cluster_wide import ask_each
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.rates import Past
from leveret.management.operations.replies import NodeStatus
from leveret.management.operations.rights import MONITORING
from leveret.transport import NodeId

from .node import status

TELL_WITHIN_S: Final = 1.5
"""A node that has not told by then is shown as one that does not run."""


class NodeDescribed(msgspec.Struct, frozen=True, kw_only=True):
    """A node's status, and what it has of its machine: nothing of a node of the first release."""

    status: NodeStatus
    python: str = ""
    processors: int = 0
    descriptors: int = 0
    """Open ones of its process; 0 where the system does not tell."""
    descriptors_max: int = 0
    tasks: int = 0
    """Of its event loop."""
    queues_led: int = 0
    journal_bytes: int = 0
    """The segments of its journal that are full."""
    tasks_runnable: int = 0
    deaths: dict[str, int] = {}
    """Messages that died in queues led there, by the reason."""
    collections: int = 0
    """Runs of Python's garbage collector."""
    reads: int = 0
    """Of its process since it started, with those of sockets; 0 where the system does not tell."""
    writes: int = 0
    read_bytes: int = 0
    """From disks; likewise `written_bytes`."""
    written_bytes: int = 0


class PastSeen(NamedTuple):
    """What all nodes that told did at one time, and how many these are."""

    nodes: int
    past: Past


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as a whole; `silent` are the names of nodes that did not tell."""

    cluster: str
    asked: str
    """The name of the node that answers."""
    nodes: list[NodeDescribed]
    silent: list[str]
    vhosts: int
    exchanges: int
    queues: int


@operation(right=MONITORING)
async def overview(parts: NodeParts) -> Overview:
    """Return what every node is and does, and how much there is in the cluster."""

    async def as_before(node: NodeId) -> NodeDescribed:
        told = await parts.admin.ask(node, status, within_s=TELL_WITHIN_S)
        return NodeDescribed(status=told)

    told, silent = await ask_each(
        parts,
        describe_here,
        within_s=TELL_WITHIN_S,
        as_before=as_before,
    )
    model = parts.catalog.model
    vhosts = [vhost.name for vhost in model.vhosts()]
    return Overview(
        cluster=parts.identity.cluster,
        asked=parts.identity.name,
        nodes=[told[node] for node in sorted(told)],
        silent=silent,
        vhosts=len(vhosts),
        exchanges=sum(len(model.exchanges(vhost)) for vhost in vhosts),
        queues=sum(len(model.queues(vhost)) for vhost in vhosts),
    )


@operation(name="node history")
async def history_here(parts: NodeParts, after: int = 0) -> list[Past]:
    """Return what this node did lately."""
    return [past for past in parts.rates.past if past.slot > after]


@operation(right=MONITORING)
async def history(parts: NodeParts, after: int = 0) -> list[PastSeen]:
    """Return what all nodes did lately."""
    told, _silent = await ask_each(
        parts,
        history_here,
        within_s=TELL_WITHIN_S,
        after=after,
    )
    by_slot: dict[int, list[Past]] = {}
    for node in told.values():
        for past in node:
            by_slot.setdefault(past.slot, []).append(past)
    return [
        PastSeen(len(pasts), Past(slot, *map(sum, list(zip(*pasts, strict=True))[1:])))
        for slot, pasts in sorted(by_slot.items())
    ]


@operation(name="node describe", right=MONITORING)
async def describe_here(parts: NodeParts) -> NodeDescribed:
    """Return what this node is and does, and what it has of its machine."""
    tasks = trio.lowlevel.current_statistics()
    model, groups = parts.catalog.model, parts.groups
    led = [group.number for group in groups if group.number and group.is_leader]
    return NodeDescribed(
        status=await status(parts),
        python=platform.python_version(),
        processors=os.cpu_count() or 1,
        descriptors=_open_descriptors(),
        descriptors_max=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        tasks=tasks.tasks_living,
        tasks_runnable=tasks.tasks_runnable,
        deaths={str(why): count for why, count in parts.directory.deaths.items()},
        queues_led=len(model.queues_at(parts.identity.node))
        + sum(len(model.queues_in_shard(group)) for group in led),
        journal_bytes=sum(parts.journal.sealed.values()),
        collections=sum(generation["collections"] for generation in gc.get_stats()),
        **_input_and_output(),
    )


def _input_and_output() -> dict[str, int]:
    try:
        lines = Path("/proc/self/io").read_text().splitlines()
    except OSError:  # another system, or not allowed in this container
        return {}
    told = dict(line.split(": ") for line in lines)
    names = {"reads": "syscr", "writes": "syscw", "read_bytes": "read_bytes"}
    names["written_bytes"] = "write_bytes"
    return {name: int(told[of_system]) for name, of_system in names.items()}


def _open_descriptors() -> int:
    try:
        return sum(1 for _ in Path("/proc/self/fd").iterdir())
    except OSError:  # none is left to look with, or another system
        return 0
