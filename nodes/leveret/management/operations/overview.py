"""The cluster's nodes and totals, now and during the last 15 minutes.

Each node records its own statistics, which are lost with it. So a node that serves the HTTP API
regularly collects the statistics of all nodes, and keeps them in a `History`.
"""

from __future__ import annotations

import gc
import os
import platform
import resource
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple, cast

import msgspec
import trio

from leveret.transport import NodeId

from .clients import list_clients
from .cluster.node import addresses_of, status
from .cluster_wide import ask_each
from .controls import Asker, ControlError, Controls
from .exchanges import list_exchanges
from .http_call import Call, not_found
from .operation import operation
from .parts import NodeParts
from .queue_pasts import Sample
from .queues.listing import QUEUE_BYTES, list_queues
from .queues.traffic import list_traffic
from .rates import PAST_EVERY_MS, PAST_MAX, Past
from .replies import GroupHere, NodeStatus
from .rights import MONITORING, has_tag
from .rows import Rows, Shown, one_of
from .stats import AGES, DELIVERIES, MESSAGE_STATS, add_past, counted

TELL_WITHIN_S: Final = 1.5
"""A node that has not told by then is shown as one that does not run."""
PAST_S: Final = PAST_EVERY_MS * PAST_MAX // 1000
LATE: Final = 2
"""A time is asked for again so often: not all nodes tell of it at once."""
EXCHANGE_TYPES: Final = ("direct", "fanout", "headers", "topic")
CHURN: Final = {
    "channel_closed": ("channels_closed",),
    "channel_created": ("channels_opened",),
    "connection_closed": ("connections_closed",),
    "connection_created": ("connections_opened",),
    "queue_created": ("queues_created",),
    "queue_declared": ("queues_declared",),
    "queue_deleted": ("queues_deleted",),
}
DISK: Final = {"io_sync_count": ("journal_syncs",), "msg_store_write_count": ("journal_records",)}
CONNECTION_BYTES: Final = 21_000
"""What one takes of memory with a channel: see the figures in the docs."""
NOT_HERE: Final = (
    *("io_seek_count", "io_seek_avg_time", "io_reopen_count", "io_read_avg_time"),
    *("io_write_avg_time", "io_sync_avg_time", "mnesia_ram_tx_count", "mnesia_disk_tx_count"),
    *("msg_store_read_count", "queue_index_read_count", "queue_index_write_count"),
    *("gc_bytes_reclaimed", "context_switches"),
)
"""Counters of what only RabbitMQ has, and some tools require; there, too, most are 0 now."""
MEMORY: Final = (
    *("connection_readers", "connection_writers", "connection_channels", "connection_other"),
    *("queue_procs", "quorum_queue_procs", "stream_queue_procs", "plugins", "other_proc"),
    *("metrics", "mgmt_db", "mnesia", "other_ets", "binary", "msg_index", "code", "atom"),
    *("other_system", "allocated_unused", "reserved_unallocated", "quorum_ets"),
    *("quorum_queue_dlx_procs", "metadata_store", "metadata_store_ets"),
    *("stream_queue_replica_reader_procs", "stream_queue_coordinator_procs"),
)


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


@overview.route("GET /api/overview")
async def show_overview(call: Call) -> Shown:
    """Show the totals of your virtual hosts.

    If you have the tag `monitoring` or `administrator`, the totals cover the whole cluster.
    """
    config = call.parts.config
    shown: Shown = {
        "management_version": config.amqp.server_version,
        "rates_mode": "basic",
        "product_name": config.amqp.server_product,
        "product_version": config.amqp.server_version,
        "rabbitmq_version": config.amqp.server_version,
        "cluster_name": call.parts.cluster_name,
        "node": call.parts.identity.name,
        "exchange_types": [
            {"name": name, "description": "", "enabled": True} for name in EXCHANGE_TYPES
        ],
        "sample_retention_policies": {name: [PAST_S] for name in ("global", "basic", "detailed")},
        "disable_stats": False,
        "enable_queue_totals": False,
        "is_op_policy_updating_enabled": True,
        "default_queue_type": "classic",
        "statistics_db_event_queue": 0,
        "cluster_tags": {},
        "node_tags": {},
    }
    if not has_tag(call.asker, "monitoring"):
        return shown | await _own_totals(call)
    seen = await call.ask(overview)
    statuses = [node.status for node in seen.nodes]
    counters = [(status.totals, status.rates) for status in statuses]
    here = next(node for node in seen.nodes if node.status.name == seen.asked)
    return shown | {
        "erlang_version": f"n/a (Python {here.python})",
        "erlang_full_version": f"n/a (Python {here.python})",
        **await _with_past(
            call,
            counted(MESSAGE_STATS, counters),
            sum(status.messages_ready for status in statuses),
            sum(status.messages_unacked for status in statuses),
        ),
        "churn_rates": counted(CHURN, counters),
        "object_totals": {
            "channels": sum(status.channels for status in statuses),
            "connections": sum(status.connections for status in statuses),
            "consumers": sum(status.consumers for status in statuses),
            "exchanges": seen.exchanges,
            "queues": seen.queues,
        },
        "listeners": [listener for node in seen.nodes for listener in listeners_of(node)],
        "contexts": [context for node in seen.nodes for context in contexts_of(node)],
    }


class History:
    """The cluster's past on one node; `run` must do so."""

    def __init__(self, controls: Controls) -> None:
        self._controls = controls
        self._asker = Asker("", frozenset({"monitoring"}))
        self._known: dict[int, PastSeen] = {}

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            with suppress(ControlError):  # the node stops
                told = await self._controls.do(self._asker, history.name, {"after": self._after})
                self._take(cast("list[PastSeen]", told))
            await trio.sleep(PAST_EVERY_MS / 1000)

    @property
    def _after(self) -> int:
        return max(self._known, default=LATE) - LATE

    def _take(self, told: list[PastSeen]) -> None:
        for seen in told:
            slot = seen.past.slot
            before = self._known.get(slot)
            if before is None or before.nodes <= seen.nodes:
                self._known[slot] = seen
        for slot in sorted(self._known)[:-PAST_MAX]:
            del self._known[slot]

    async def show(self, call: Call) -> Shown:
        """Return columns, the oldest time first."""
        self._take(await call.ask(history, after=self._after))
        pasts = [self._known[slot] for slot in sorted(self._known)]
        # Some nodes have not told of the last moment yet.
        if len(pasts) > 1 and pasts[-1].nodes < pasts[-2].nodes:
            pasts.pop()
        columns = list(zip(*(seen.past for seen in pasts), strict=True)) or [()] * 6
        names = ("published", "delivered", "acknowledged", "ready", "unacknowledged")
        return {
            "every_ms": PAST_EVERY_MS,
            "times_ms": [slot * PAST_EVERY_MS for slot in columns[0]],
            **dict(zip(names, columns[1:], strict=True)),
        }


@history.route("GET /api/history")
async def show_history(call: Call) -> Shown:
    """Show message statistics for the last 15 minutes.

    The field `times_ms` lists the timestamps. For each timestamp, there is one value in each of the
    lists `published`, `delivered`, `acknowledged`, `ready` and `unacknowledged`.
    """
    return await call.kept(History).show(call)


async def _own_totals(call: Call) -> Shown:
    """Return what there is in the virtual hosts of somebody who does not monitor."""
    queues = (await call.ask(list_queues)).rows
    traffic = await call.ask(list_traffic)
    clients = (await call.ask(list_clients)).rows
    ready = sum(queue.messages_ready or 0 for queue in queues)
    unacknowledged = sum(queue.messages_unacknowledged or 0 for queue in queues)
    growing = sum((queue.arriving or 0.0) - (queue.leaving or 0.0) for queue in queues)
    exchanges = await call.ask(list_exchanges)
    return {
        "message_stats": counted(
            DELIVERIES, [(one.counts, Sample._make(one.rates)) for one in traffic]
        ),
        "queue_totals": _queue_totals(ready, unacknowledged, growing, 0.0),
        "object_totals": {
            "channels": sum(len(client.channels) for client in clients),
            "connections": len(clients),
            "consumers": sum(len(client.consumers) for client in clients),
            "exchanges": len(exchanges),
            "queues": len(queues),
        },
    }


async def _with_past(call: Call, stats: Shown, ready: int, unacknowledged: int) -> Shown:
    """Return the cluster's numbers with how they changed, and as they were if that is asked for."""
    is_asked = not call.query.keys().isdisjoint(AGES)
    after = 0 if is_asked else call.parts.directory.now_ms() // PAST_EVERY_MS - 4
    pasts = [seen.past for seen in await call.ask(history, after=after)]
    readies = [past.ready for past in pasts]
    unacknowledgeds = [past.unacknowledged for past in pasts]
    totals = _queue_totals(ready, unacknowledged, _growth(readies), _growth(unacknowledgeds))
    if is_asked and pasts:
        end = pasts[-1].slot
        both = [sum(pair) for pair in zip(readies, unacknowledgeds, strict=True)]
        lengths = {"messages_ready": readies, "messages_unacknowledged": unacknowledgeds}
        add_past(totals, call.query, "lengths", lengths | {"messages": both}, end=end)
        counts = {
            "publish": _counts(stats["publish"], [past.published for past in pasts]),
            "deliver_get": _counts(stats["deliver_get"], [past.delivered for past in pasts]),
            "ack": _counts(stats["ack"], [past.acknowledged for past in pasts]),
        }
        add_past(stats, call.query, "msg_rates", counts, end=end)
    return {"message_stats": stats, "queue_totals": totals}


def _growth(numbers: Sequence[int]) -> float:
    """Return how much a number grew a second between the last two looks."""
    return (numbers[-1] - numbers[-2]) * 1000 / PAST_EVERY_MS if len(numbers) > 1 else 0.0


def _counts(now: int, rates: Sequence[float]) -> list[int]:
    """Return what a counter was, from what it is and how it grew."""
    grown = accumulate(rate * PAST_EVERY_MS / 1000 for rate in reversed(rates[1:]))
    return [max(round(now - one), 0) for one in (0.0, *grown)][::-1]


def _queue_totals(
    ready: int, unacknowledged: int, ready_rate: float, unacknowledged_rate: float
) -> Shown:
    return {
        "messages": ready + unacknowledged,
        "messages_details": {"rate": ready_rate + unacknowledged_rate},
        "messages_ready": ready,
        "messages_ready_details": {"rate": ready_rate},
        "messages_unacknowledged": unacknowledged,
        "messages_unacknowledged_details": {"rate": unacknowledged_rate},
    }


@overview.route("GET /api/nodes")
async def show_nodes(_: Call, reply: Overview) -> object:
    """List the nodes of the cluster."""
    return Rows(_nodes(reply))


@overview.route("GET /api/nodes/{name}")
async def show_node(_: Call, reply: Overview, name: str) -> Shown:
    """Show a node."""
    return one_of(_nodes(reply), name)


@overview.route("GET /api/nodes/{name}/memory")
async def show_memory(_: Call, reply: Overview, name: str) -> Shown:
    """Show what a node uses its memory for. All values except the total are estimates."""
    return {"memory": _memory(reply, name)}


@overview.route("GET /api/nodes/{name}/memory/relative")
async def show_memory_shares(_: Call, reply: Overview, name: str) -> Shown:
    """Show what a node uses its memory for, in percent."""
    memory = _memory(reply, name)
    total = memory["total"]["rss"] or 1
    return {"memory": {"total": 100, **{part: memory[part] * 100 // total for part in MEMORY}}}


def _memory(seen: Overview, name: str) -> Shown:
    for node in seen.nodes:
        if node.status.name == name:
            used = node.status.memory_bytes or 0
            of_connections = min(node.status.connections * CONNECTION_BYTES, used)
            of_queues = min(node.queues_led * QUEUE_BYTES, used - of_connections)
            return {
                **dict.fromkeys(MEMORY, 0),
                "connection_other": of_connections,
                "queue_procs": of_queues,
                "other_system": used - of_connections - of_queues,
                "strategy": "rss",
                "total": dict.fromkeys(("erlang", "rss", "allocated"), used),
            }
    raise not_found()


def _nodes(seen: Overview) -> list[Shown]:
    nodes = [_node(node) for node in seen.nodes]
    # Strict clients want the same fields of a node that is down.
    nothing = {name: type(value)() for name, value in nodes[0].items()}
    nodes += [{**nothing, "name": name, "type": "disc"} for name in seen.silent]
    return sorted(nodes, key=lambda node: str(node["name"]))


def _node(node: NodeDescribed) -> Shown:
    status = node.status
    return {
        "name": status.name,
        "type": "disc",
        "running": True,
        "os_pid": str(status.pid),
        "fd_total": node.descriptors_max,
        "fd_used": node.descriptors,
        "sockets_total": node.descriptors_max,
        "sockets_used": status.connections,
        "proc_total": 1_048_576,
        "proc_used": node.tasks,
        "mem_used": status.memory_bytes or 0,
        "mem_limit": status.memory_limit_bytes or 0,
        "mem_alarm": any("memory" in alarm for alarm in status.alarms),
        "disk_free": status.disk_free_bytes,
        "disk_free_limit": status.disk_free_limit_bytes,
        "disk_free_alarm": any("disk" in alarm for alarm in status.alarms),
        "uptime": int(status.uptime_s * 1000),
        "run_queue": node.tasks_runnable,
        "processors": node.processors,
        "rates_mode": "basic",
        "enabled_plugins": ["rabbitmq_management", "rabbitmq_prometheus"],
        "being_drained": status.phase == "stopping",
        "partitions": [],
        "db_dir": status.data_dir,
        "mem_calculation_strategy": "rss",
        "net_ticktime": 0,
        "auth_mechanisms": [
            {"name": name, "description": "", "enabled": True}
            for name in ("PLAIN", "AMQPLAIN", "EXTERNAL")
        ],
        **counted(CHURN, [(status.totals, status.rates)]),
        **counted(DISK, [(status.totals, status.rates)]),
        "io_read_count": node.reads,
        "io_read_bytes": node.read_bytes,
        "io_write_count": node.writes,
        "io_write_bytes": node.written_bytes,
        "gc_num": node.collections,
        **dict.fromkeys(NOT_HERE, 0),
        **{f"{name}_details": {"rate": 0.0} for name in NOT_HERE},
        "cluster_links": [],
        "log_files": [],
        "config_files": [],
        "applications": [
            {"name": "leveret", "description": "Leveret", "version": status.version},
        ],
        "contexts": contexts_of(node),
        "raft": [_group(group) for group in status.groups],
        "copies_wait": status.copies_wait,
        "disk_slow": status.is_disk_slow,
        "relayed": status.relayed,
    }


def _group(group: GroupHere) -> Shown:
    """Return one Raft group as the node sees it; ours."""
    return {
        "group": group.group,
        "role": group.role,
        "term": group.term,
        "leader": group.leader,
        "commit_index": group.commit_index,
        "last_applied": group.applied_index,
        "last_index": group.last_index,
        "lag": {str(node): peer.lag for node, peer in group.peers.items()},
    }


def listeners_of(node: NodeDescribed) -> list[Shown]:
    """Return where a node listens for clients."""
    return [
        {
            "node": node.status.name,
            "protocol": protocol,
            "ip_address": address.rpartition(":")[0].strip("[]"),
            "port": int(address.rpartition(":")[2]),
            "tls": protocol.endswith("/ssl") or protocol == "https",
            "socket_opts": {},
        }
        for protocol, address in addresses_of(node.status)
    ]


def contexts_of(node: NodeDescribed) -> list[Shown]:
    """Return where a node serves HTTP."""
    return [
        {
            "node": node.status.name,
            "description": "Leveret management",
            "path": "/",
            "ip": listener["ip_address"],
            "port": str(listener["port"]),
            "ssl": listener["tls"],
        }
        for listener in listeners_of(node)
        if listener["protocol"] in {"http", "https"}
    ]
