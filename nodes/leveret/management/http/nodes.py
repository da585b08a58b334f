"""Nodes: what each is, has and does, in RabbitMQ's terms."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from leveret.management.http.paging import Rows, Shown, one_of
from leveret.management.http.request import Call, not_found
from leveret.management.http.routing import route
from leveret.management.operations.cluster.node import NodeHealth
from leveret.management.operations.cluster.overview import NodeDescribed, overview
from leveret.management.operations.replies import GroupHere, NodeStatus

from .queues import QUEUE_BYTES
from .stats import counted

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


@route("GET /api/nodes")
async def show_nodes(call: Call) -> object:
    """List the nodes of the cluster."""
    return Rows(await _nodes(call))


@route("GET /api/nodes/{name}")
async def show_node(call: Call, name: str) -> Shown:
    """Show a node."""
    return one_of(await _nodes(call), name)


@route("GET /api/nodes/{name}/memory")
async def show_memory(call: Call, name: str) -> Shown:
    """Show what a node uses its memory for. All values except the total are estimates."""
    return {"memory": await _memory(call, name)}


@route("GET /api/nodes/{name}/memory/relative")
async def show_memory_shares(call: Call, name: str) -> Shown:
    """Show what a node uses its memory for, in percent."""
    memory = await _memory(call, name)
    total = memory["total"]["rss"] or 1
    return {"memory": {"total": 100, **{part: memory[part] * 100 // total for part in MEMORY}}}


async def _memory(call: Call, name: str) -> Shown:
    for node in (await call.ask(overview)).nodes:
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


async def _nodes(call: Call) -> list[Shown]:
    seen = await call.ask(overview)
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


def addresses_of(node: NodeStatus | NodeHealth) -> Iterator[tuple[str, str]]:
    """Yield the protocols that a node speaks, each with an address."""
    for protocol in ("amqp", "mqtt", "stomp", "stream"):
        yield from ((protocol, address) for address in getattr(node, protocol))
        yield from ((f"{protocol}/ssl", address) for address in getattr(node, f"{protocol}_tls"))
    for url in node.management:
        scheme, _, address = url.partition("://")
        yield scheme, address.strip("/")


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
