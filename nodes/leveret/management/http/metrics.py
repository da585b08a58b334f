"""Metrics in Prometheus' format, by the names that RabbitMQ's Grafana dashboards query.

Each node tells of itself: what its actors have counted, and what it leads. A scrape of `/metrics`
costs the same with one queue and with ten thousand; the others have a row for each queue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, TypeVar

import trio
from prometheus_client import Metric, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from starlette.responses import Response

from leveret.broker.clients.counters import BODY_SIZES
from leveret.management.operations.http_call import Call
from leveret.management.operations.overview import NodeDescribed, describe_here
from leveret.management.operations.queues.counts import QueueFill, count_queues_here
from leveret.management.operations.repair import Scrub, scrub_status
from leveret.management.operations.replies import GroupHere, Totals
from leveret.management.operations.stats import DELIVERIES, less
from leveret.management.operations.workflows.runs import listed_counts

from .routing import plain_route

F = TypeVar("F", CounterMetricFamily, GaugeMetricFamily)
T = TypeVar("T")
Samples = Iterable[tuple[Iterable[str], float]]
"""Numbers, each with the values of its labels."""

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
PROTOCOL: Final = {"protocol": "amqp091"}
"""The label of global counters."""
SIZE_LABELS: Final = (
    *(f"{size:.1f}" if size < 1_000_000 else f"{size:.0e}" for size in BODY_SIZES),
    "+Inf",
)
"""As Prometheus writes them, and with it the dashboards."""
ENDPOINTS: Final = {
    "/metrics": "aggregated",
    "/metrics/per-object": "per-object",
    "/metrics/detailed": "detailed",
}
"""What dashboards choose by, where somebody scrapes several."""
OF_QUEUE: Final = ("vhost", "queue")
"""The labels of what is told of each queue."""
DEATHS: Final = ("rejected", "expired", "maxlen", "delivery_limit")
DEAD_LETTERS: Final = {"queue_type": "rabbit_quorum_queue", "dead_letter_strategy": "at_least_once"}
"""Those of dead letters, as RabbitMQ writes them for queues that lose none."""


Numbers = dict[str, tuple[float, str]]
"""Metrics by their names, each with what it says."""


def _gauges(node: NodeDescribed) -> Numbers:
    status, most = node.status, node.descriptors_max
    ready, unacked = status.messages_ready, status.messages_unacked
    has_memory_alarm, has_disk_alarm = (
        any(word in alarm for alarm in status.alarms) for word in ("memory", "disk")
    )
    return {
        "rabbitmq_connections": (status.connections, "Connections"),
        "rabbitmq_channels": (status.channels, "Channels"),
        "rabbitmq_consumers": (status.consumers, "Consumers"),
        "rabbitmq_queues": (node.queues_led, "Queues that this node leads"),
        "rabbitmq_queue_messages": (ready + unacked, "Messages in the queues that this node leads"),
        "rabbitmq_queue_messages_ready": (
            ready,
            "Ready messages in the queues that this node leads",
        ),
        "rabbitmq_queue_messages_unacked": (
            unacked,
            "Unacknowledged messages in the queues that this node leads",
        ),
        "rabbitmq_process_open_fds": (node.descriptors, "Open file descriptors"),
        "rabbitmq_process_max_fds": (most, "Maximum number of open file descriptors"),
        "rabbitmq_process_max_tcp_sockets": (most, "Maximum number of sockets"),
        "rabbitmq_process_resident_memory_bytes": (
            status.memory_bytes or 0,
            "Memory of the node's process",
        ),
        "rabbitmq_resident_memory_limit_bytes": (
            status.memory_limit_bytes or 0,
            "Memory above which publishers are blocked",
        ),
        "rabbitmq_disk_space_available_bytes": (status.disk_free_bytes, "Free disk space"),
        "rabbitmq_disk_space_available_limit_bytes": (
            status.disk_free_limit_bytes,
            "Free disk space below which publishers are blocked",
        ),
        "rabbitmq_erlang_uptime_seconds": (status.uptime_s, "Time since the node started"),
        "rabbitmq_alarms_memory_used_watermark": (has_memory_alarm, "Memory alarm"),
        "rabbitmq_alarms_free_disk_space_watermark": (has_disk_alarm, "Disk alarm"),
        "rabbitmq_alarms_file_descriptor_limit": (
            0 < most <= node.descriptors,
            "All descriptors are in use",
        ),
        "leveret_disk_slow": (status.is_disk_slow, "The disk hangs or is very slow"),
        "leveret_relayed_links": (
            len(status.relayed),
            "Nodes that this node reaches only through a third node",
        ),
        "leveret_journal_full_segments_bytes": (node.journal_bytes, "Journal on disk"),
        "leveret_event_loop_tasks": (node.tasks, "Tasks of the event loop"),
    }


def _counters(totals: Totals) -> Numbers:
    return {
        "rabbitmq_connections_opened": (totals.connections_opened, "Connections opened"),
        "rabbitmq_connections_closed": (totals.connections_closed, "Connections closed"),
        "rabbitmq_channels_opened": (totals.channels_opened, "Channels opened"),
        "rabbitmq_channels_closed": (totals.channels_closed, "Channels closed"),
        "rabbitmq_queues_declared": (totals.queues_declared, "Queues declared"),
        "rabbitmq_queues_created": (totals.queues_created, "Queues created"),
        "rabbitmq_queues_deleted": (totals.queues_deleted, "Queues deleted"),
        "leveret_journal_records": (totals.journal_records, "Records made durable"),
        "leveret_journal_syncs": (totals.journal_syncs, "Syncs of the journal"),
    }


def _message_counters(totals: Totals) -> Numbers:
    """Return those that begin with `rabbitmq_global_messages`."""
    routed = totals.published - totals.dropped - totals.returned
    acked = totals.delivered - totals.delivered_no_ack - totals.got
    return {
        "received": (totals.published, "Messages from publishers"),
        "received_confirm": (
            totals.published_to_confirm,
            "Messages from publishers that use confirms",
        ),
        "confirmed": (totals.confirmed, "Messages confirmed"),
        "routed": (routed, "Messages routed"),
        "unroutable_dropped": (
            totals.dropped,
            "Messages without a matching queue that were dropped",
        ),
        "unroutable_returned": (
            totals.returned,
            "Messages without a matching queue that were returned",
        ),
        "delivered": (totals.delivered, "Messages to consumers"),
        "delivered_consume_manual_ack": (
            acked,
            "Messages delivered to consumers with manual acknowledgement",
        ),
        "delivered_consume_auto_ack": (
            totals.delivered_no_ack,
            "Messages delivered to consumers with automatic acknowledgement",
        ),
        "delivered_get_manual_ack": (
            totals.got - totals.got_no_ack,
            "Messages fetched with basic.get and manual acknowledgement",
        ),
        "delivered_get_auto_ack": (
            totals.got_no_ack,
            "Messages fetched with basic.get and automatic acknowledgement",
        ),
        "get_empty": (totals.got_empty, "Calls of basic.get on empty queues"),
        "redelivered": (totals.redelivered, "Messages delivered again"),
        "acknowledged": (totals.acknowledged, "Messages acknowledged"),
    }


_INDEXES: Final[Mapping[str, tuple[str, Callable[[GroupHere], float]]]] = {
    "commit_index": ("Last committed entry", lambda group: group.commit_index),
    "last_written_index": ("Last durable entry", lambda group: group.durable_index),
    "snapshot_index": ("Last entry in a snapshot", lambda group: group.snapshot_index),
}
RAFT: Final[Mapping[str, tuple[str, Callable[[GroupHere], float]]]] = {
    "rabbitmq_raft_term": ("Current Raft term", lambda group: group.term),
    "rabbitmq_raft_last_applied": ("Last applied entry", lambda group: group.applied_index),
    "rabbitmq_raft_log_last_applied_index": (
        "Last applied entry",
        lambda group: group.applied_index,
    ),
    # RabbitMQ's dashboards of 4.0 have `log` in the names, later ones have not.
    **{f"rabbitmq_raft_{name}": metric for name, metric in _INDEXES.items()},
    **{f"rabbitmq_raft_log_{name}": metric for name, metric in _INDEXES.items()},
    "leveret_raft_is_leader": (
        "1 if this node leads the group, otherwise 0",
        lambda group: group.role == "leader",
    ),
    "leveret_raft_lag_entries": (
        "Number of entries that the slowest member lacks, as far as the leader knows",
        lambda group: max((peer.lag for peer in group.peers.values()), default=0),
    ),
}
"""Of each group: `0` is the catalog, the others are the shards of durable queues."""
QUEUE_FAMILIES: Final[Mapping[str, Mapping[str, tuple[str, Callable[[QueueFill], float]]]]] = {
    "queue_coarse_metrics": {
        "queue_messages": ("Messages", lambda fill: fill.ready + fill.unacknowledged),
        "queue_messages_ready": ("Ready messages", lambda fill: fill.ready),
        "queue_messages_unacked": ("Unacknowledged messages", lambda fill: fill.unacknowledged),
    },
    "queue_delivery_metrics": {
        "queue_messages_published": (
            "Messages that have arrived in the queue",
            lambda fill: fill.arrived,
        )
    },
    "queue_consumer_count": {"queue_consumers": ("Consumers", lambda fill: fill.consumers)},
    "queue_metrics": {
        "queue_messages_bytes": ("Bytes of messages", lambda fill: fill.message_bytes)
    },
}
"""What `/metrics/detailed` can be asked for, of the queues that a node leads."""
DELIVERIES_OF_QUEUES: Final = {
    "queue_messages_delivered_ack": "deliver",
    "queue_messages_delivered": "deliver_no_ack",
    "queue_messages_redelivered": "redeliver",
    "queue_messages_acked": "ack",
    "queue_get_ack": "get",
    "queue_get": "get_no_ack",
    "queue_get_empty": "get_empty",
}
"""With `queue_delivery_metrics` also what the node's own clients had, and its names in the API."""


@plain_route("GET /metrics")
async def scrape(call: Call) -> Response:
    """Show the metrics of this node."""
    node = await call.ask(describe_here)
    return _answer(generate_latest(_Collected(_of_node(call, node))))


@plain_route("GET /metrics/per-object")
async def scrape_objects(call: Call) -> Response:
    """Show the same, with a row for each queue that this node leads."""
    node = await call.ask(describe_here)
    others = [family for family in _of_node(call, node) if family.name not in _OF_QUEUES]
    return await _answer_long(
        call, [*others, *await _of_queues(call, "rabbitmq_", list(QUEUE_FAMILIES))]
    )


@plain_route("monitoring GET /metrics/detailed")
async def scrape_detailed(call: Call) -> Response:
    """Show only some families of metrics. Parameters: `family`, `vhost`."""
    wanted = call.request.query_params.getlist("family")
    return await _answer_long(
        call, [*_about(call), *await _of_queues(call, "rabbitmq_detailed_", wanted)]
    )


async def _answer_long(call: Call, families: Sequence[Metric]) -> Response:
    """Write rows for many queues, half a second for 10,000, while the node's clients go on."""
    return _answer(await call.parts.in_thread(partial(generate_latest, _Collected(families))))


def _answer(octets: bytes) -> Response:
    return Response(octets, media_type=CONTENT_TYPE)


class _Collected(Collector):
    """What was collected before the library asks for it."""

    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        """Return it."""
        return self._families


def _about(call: Call) -> Iterator[Metric]:
    parts = call.parts
    version = parts.config.amqp.server_version
    facts = {
        "rabbitmq_identity_info": (
            "Names of the node and its cluster",
            {
                "rabbitmq_node": parts.identity.name,
                "rabbitmq_cluster": parts.cluster_name,
                "rabbitmq_cluster_permanent_id": parts.identity.cluster,
                "rabbitmq_endpoint": ENDPOINTS.get(call.request.url.path, ""),
            },
        ),
        "rabbitmq_build_info": (
            "Versions",
            {
                "rabbitmq_version": version,
                "prometheus_plugin_version": version,
                "prometheus_client_version": version,
                "erlang_version": "n/a",
            },
        ),
    }
    for name, (about, labels) in facts.items():
        yield _family(GaugeMetricFamily, name, about, [(labels.values(), 1)], labels)


def _family(kind: type[F], name: str, about: str, rows: Samples, labels: Iterable[str] = ()) -> F:
    """Return a metric with a value for each row, whose labels have these values."""
    family = kind(name, about, labels=list(labels))
    for values, value in rows:
        family.add_metric(list(values), value)
    return family


def _of_damage(scrub: Scrub) -> Iterator[Metric]:
    for name, value, about in (
        ("damaged_files", scrub.damaged_files, "Journal files in which damage was found"),
        ("repaired_records", scrub.repaired, "Log entries and snapshots that were repaired"),
        ("scrubs", scrub.passes, "Completed scrubs"),
    ):
        yield _family(CounterMetricFamily, f"leveret_storage_{name}", about, [((), value)])
    for name, value, about in (
        ("damaged_records", scrub.damaged, "Log entries and snapshots that wait for their repair"),
        ("lost_records", scrub.lost, "Log entries with waiting messages that no node has whole"),
    ):
        yield _family(GaugeMetricFamily, f"leveret_storage_{name}", about, [((), value)])


def _of_node(call: Call, node: NodeDescribed) -> Iterator[Metric]:
    yield from _about(call)
    yield _of_workflows(call)
    totals, counters, protocol = node.status.totals, call.parts.counters, PROTOCOL.values()
    for name, (value, about) in _gauges(node).items():
        yield _family(GaugeMetricFamily, name, about, [((), value)])
    for name, (value, about) in _counters(totals).items():
        yield _family(CounterMetricFamily, name, about, [((), value)])
    for name, (value, about) in _message_counters(totals).items():
        place = f"rabbitmq_global_messages_{name}"
        yield _family(CounterMetricFamily, place, about, [(protocol, value)], PROTOCOL)
    # What is told to no other node.
    about = "Steps that held up the event loop for over 100 ms"
    yield _family(CounterMetricFamily, "leveret_event_loop_stalls", about, [((), counters.stalls)])
    yield from _of_damage(scrub_status(call.parts))
    for name, value, about in (
        ("publishers", counters.publishers, "Channels that have published"),
        ("consumers", counters.consumers, "Consumers"),
    ):
        place = f"rabbitmq_global_{name}"
        yield _family(GaugeMetricFamily, place, about, [(protocol, value)], PROTOCOL)
    sizes = HistogramMetricFamily(
        "rabbitmq_message_size_bytes",
        "Body sizes of messages from publishers",
        labels=list(PROTOCOL),
    )
    buckets = list(zip(SIZE_LABELS, accumulate(counters.body_sizes), strict=True))
    sizes.add_metric(list(protocol), buckets, counters.body_bytes)
    yield sizes
    for reason in DEATHS:
        place, about = (
            f"rabbitmq_global_messages_dead_lettered_{reason}",
            "Dead letters that arrived",
        )
        rows: Samples = [(DEAD_LETTERS.values(), node.deaths.get(reason, 0))]
        yield _family(CounterMetricFamily, place, about, rows, DEAD_LETTERS)
    for name, (about, of_group) in RAFT.items():
        rows = [([str(group.group)], float(of_group(group))) for group in node.status.groups]
        yield _family(GaugeMetricFamily, name, about, rows, ["group"])
    took_s = call.parts.rates.time_commits(call.parts.groups)
    for name in ("commit", "entry_commit"):
        place, about = f"rabbitmq_raft_{name}_latency_seconds", "Recent time to commit a command"
        rows = [([str(group)], seconds) for group, seconds in took_s.items()]
        yield _family(GaugeMetricFamily, place, about, rows, ["group"])
    for name, about in (
        ("processed", "Messages that the processor has finished"),
        ("failed", "Messages that the processor could not process"),
    ):
        running = call.parts.processors.running.items()
        rows = [(where, getattr(processor.tally, name)) for where, processor in running]
        place = f"leveret_processor_messages_{name}"
        yield _family(CounterMetricFamily, place, about, rows, ["vhost", "processor"])


def _of_workflows(call: Call) -> Metric:
    model = call.parts.catalog.model
    rows = [
        ((vhost.name, workflow, state), count)
        for vhost in model.vhosts()
        for workflow, state, count in listed_counts(model, vhost.name)
    ]
    about = (
        "Number of workflow runs in the cluster that are paused or have ended; expired runs "
        "don't count"
    )
    labels = ["vhost", "workflow", "state"]
    return _family(GaugeMetricFamily, "leveret_workflow_runs", about, rows, labels)


async def _of_queues(call: Call, prefix: str, families: Sequence[str]) -> list[Metric]:
    wanted = [QUEUE_FAMILIES[name] for name in families if name in QUEUE_FAMILIES]
    if not wanted:
        return []
    vhosts, model = call.request.query_params.getlist("vhost"), call.parts.catalog.model

    def placed(by_uid: Mapping[int, T]) -> list[tuple[tuple[str, str], T]]:
        """Return what is about the queues that are asked for, with their names."""
        queues = ((model.queue_by_uid(uid), one) for uid, one in by_uid.items())
        return [
            ((queue.vhost, queue.name), one)
            for queue, one in queues
            if queue is not None and (not vhosts or queue.vhost in vhosts)
        ]

    fills = placed({fill.uid: fill for fill in await call.ask(count_queues_here)})
    found: list[Metric] = []
    for metrics in wanted:
        for name, (about, value) in metrics.items():
            rows: Samples = [(place, value(fill)) for place, fill in fills]
            found.append(_family(GaugeMetricFamily, f"{prefix}{name}", about, rows, OF_QUEUE))
            await trio.lowlevel.checkpoint()
    if "queue_delivery_metrics" in families:
        name, about = f"{prefix}queue_messages_published", "Messages that have arrived in the queue"
        rows = [(place, fill.arrived) for place, fill in fills]
        found.append(_family(CounterMetricFamily, name, about, rows, OF_QUEUE))
        counts = placed(call.parts.counters.queues)
        for name, told in DELIVERIES_OF_QUEUES.items():
            about = f"The same as `{told}` in the HTTP API"
            rows = [(place, less(of_queue, DELIVERIES[told])) for place, of_queue in counts]
            found.append(_family(CounterMetricFamily, f"{prefix}{name}", about, rows, OF_QUEUE))
    return found


_OF_QUEUES: Final = frozenset(
    f"rabbitmq_{name}" for metrics in QUEUE_FAMILIES.values() for name in metrics
)
