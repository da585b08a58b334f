"""The asked node: its state, health, alarms, certificates and log."""

from __future__ import annotations

import logging
import os
from typing import Final, Literal

import msgspec
import trio

from leveret.amqp import codec
from leveret.consensus import GroupStatus
from leveret.management.operations.changes import Outcome
from leveret.management.operations.controls import ControlError
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import GroupHere, MemberLag, NodeStatus, Phase
from leveret.management.operations.rights import MANAGEMENT, MONITORING
from leveret.node.configuration.units import WATERMARK
from leveret.node.recent_log import LogEvent, recent_events
from leveret.node.version import version
from leveret.transport import NodeId

from .naming import find_member, no_room

SUBJECT: Final = "Nodes and cluster"


@operation(right=MONITORING)
async def status(parts: NodeParts) -> NodeStatus:
    """Show the state, resources and traffic of one node.

    Examples:
      leveret ctl status
      leveret ctl status --node 2 --json
    """
    config, endpoints, model = parts.config, parts.endpoints, parts.catalog.model
    me = parts.identity
    ready, unacked = parts.directory.depth()
    totals = parts.rates.totals()
    return NodeStatus(
        node=me.node,
        name=me.name,
        cluster=me.cluster,
        version=version(),
        is_compiled=codec.IS_COMPILED,
        pid=os.getpid(),
        phase=parts.phase,
        incarnation=me.incarnation,
        boot=me.boot,
        uptime_s=round(trio.current_time() - parts.started_s, 1),
        data_dir=str(config.node.data_dir),
        amqp=[str(address) for address in endpoints.amqp],
        amqp_tls=[str(address) for address in endpoints.amqp_tls],
        mqtt=[str(address) for address in endpoints.mqtt],
        mqtt_tls=[str(address) for address in endpoints.mqtt_tls],
        stomp=[str(address) for address in endpoints.stomp],
        stomp_tls=[str(address) for address in endpoints.stomp_tls],
        stream=[str(address) for address in endpoints.stream],
        stream_tls=[str(address) for address in endpoints.stream_tls],
        peers=str(endpoints.peers) if endpoints.peers else None,
        linked=sorted(parts.peers.up),
        alarms=parts.alarms.texts(),
        copies_wait=no_room(parts),
        memory_bytes=parts.alarms.memory_bytes,
        memory_limit_bytes=parts.alarms.memory_limit_bytes,
        disk_free_bytes=parts.disk.free_bytes(),
        disk_free_limit_bytes=config.storage.disk_free_limit_bytes,
        connections=parts.listener.connections,
        channels=totals.channels_opened - totals.channels_closed,
        consumers=parts.listener.consumers,
        queues=sum(len(model.queues(vhost.name)) for vhost in model.vhosts()),
        messages_ready=ready,
        messages_unacked=unacked,
        totals=totals,
        rates=parts.rates.rates(),
        groups=[_group(group.status()) for group in parts.groups],
        newest_format=me.newest_format,
        management=list(endpoints.management),
        put_aside=list(parts.aside.names),
        is_disk_slow=parts.replicas.disk_health.is_slow,
        relayed={
            _name(parts, node): _name(parts, via)
            for node, via in sorted(parts.peers.relayed.items())
        },
    )


def _name(parts: NodeParts, node: int) -> str:
    known = parts.catalog.model.node(node)
    return str(node) if known is None else known.name


def _group(status: GroupStatus) -> GroupHere:
    return GroupHere(
        group=status.number,
        role=status.role.value,
        term=status.term,
        leader=status.leader,
        is_ready=status.is_ready,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        last_index=status.last_index,
        peers={
            node: MemberLag(match_index=peer.match_index, lag=peer.lag)
            for node, peer in status.peers.items()
        },
        voters=sorted(status.voters),
        learners=sorted(status.learners),
        durable_index=status.durable_index,
        snapshot_index=status.snapshot_index,
    )


class NodeHealth(msgspec.Struct, frozen=True, kw_only=True):
    """How the asked node does; the fields of the status are as there."""

    phase: Phase
    connections: int
    connections_max: int
    amqp: list[str]
    amqp_tls: list[str]
    management: list[str]
    critical_groups: list[int]
    """Those that would have no majority without this node."""
    mqtt: list[str] = []
    mqtt_tls: list[str] = []
    stomp: list[str] = []
    stomp_tls: list[str] = []
    stream: list[str] = []
    stream_tls: list[str] = []
    is_disk_slow: bool = False
    has_majority: bool = True


@operation(right=MANAGEMENT)
async def health(parts: NodeParts) -> NodeHealth:
    """Return how this node does."""
    up = {parts.admin.node, *parts.admin.others}
    voters = {group.number: group.status().voters for group in parts.groups}
    return NodeHealth(
        phase=parts.phase,
        connections=parts.listener.connections,
        connections_max=parts.config.limits.connections,
        amqp=[str(address) for address in parts.endpoints.amqp],
        amqp_tls=[str(address) for address in parts.endpoints.amqp_tls],
        mqtt=[str(address) for address in parts.endpoints.mqtt],
        mqtt_tls=[str(address) for address in parts.endpoints.mqtt_tls],
        stomp=[str(address) for address in parts.endpoints.stomp],
        stomp_tls=[str(address) for address in parts.endpoints.stomp_tls],
        stream=[str(address) for address in parts.endpoints.stream],
        stream_tls=[str(address) for address in parts.endpoints.stream_tls],
        management=list(parts.endpoints.management),
        is_disk_slow=parts.replicas.disk_health.is_slow,
        has_majority=not parts.alarms.is_cut_off,
        critical_groups=[
            group
            for group, members in voters.items()
            if parts.admin.node in members
            and len(members) > 1
            and 2 * (len(up.intersection(members)) - 1) <= len(members)
        ],
    )


class AlarmSeen(msgspec.Struct, frozen=True, kw_only=True):
    """An alarm, and the node that has it."""

    node: str
    reason: str
    """As clients are told it."""


class MemoryLimit(msgspec.Struct, frozen=True, kw_only=True):
    """What a watermark comes to; None where the system does not tell how much memory there is."""

    node: str
    memory_limit_bytes: int | None


@operation(right=MANAGEMENT, columns=("node", "reason"))
async def alarms(parts: NodeParts) -> list[AlarmSeen]:
    """List the alarms that make publishers wait.

    While a node is short of memory or disk space, the publishers of all nodes wait. While a
    node has no majority, only its own publishers wait. The list covers all nodes that the
    asked node can reach.

    Examples:
      leveret ctl alarms
      leveret ctl alarms --json
    """
    return [
        AlarmSeen(node=_name(parts, alarm.node), reason=alarm.reason)
        for alarm in parts.alarms.raised()
    ]


@operation()
async def set_vm_memory_high_watermark(parts: NodeParts, watermark: str) -> MemoryLimit:
    """Set how much memory a node may use.

    Above this limit, publishers have to wait. Give a FRACTION of the machine's memory, or a
    SIZE. With 0, publishers wait until you set another limit. The limit applies immediately,
    but only to this node, and only until it stops. To set it permanently, use the setting
    node.memory_watermark.

    Examples:
      leveret ctl set_vm_memory_high_watermark 0.4
      leveret ctl set_vm_memory_high_watermark absolute 2GiB --node node-2
    """
    try:
        wanted = WATERMARK.parse(watermark)
    except ValueError as error:
        raise ControlError("malformed", f"{watermark!r}: {error}") from None
    parts.alarms.set_memory_watermark(wanted)
    return MemoryLimit(node=parts.identity.name, memory_limit_bytes=parts.alarms.memory_limit_bytes)


@operation(said="the certificates were read, and new connections use them")
async def reload_certificates(parts: NodeParts) -> Outcome:
    """Reload the TLS certificates of the client ports.

    A node also does this on its own, some seconds after the files have changed. Open
    connections stay open, and new ones get the new certificate. If the files cannot be used,
    the node keeps the old ones.

    Examples:
      leveret ctl reload_certificates --node node-2
    """
    if parts.certificates is None:
        raise ControlError(
            "refused",
            "this node has no port for AMQP with TLS",
            remedy="see the setting amqp.tls_listen",
        )
    try:
        parts.certificates.reload()
    except OSError as error:
        raise ControlError(
            "refused",
            f"the new certificates cannot be used, so the node keeps the old ones: {error}",
            remedy="see the settings amqp.tls_certificate, amqp.tls_key and amqp.tls_ca",
        ) from None
    return Outcome(outcome="changed")


TELL_WITHIN_S: Final = 3.0
COUNT_MAX: Final = 200


Level = Literal["debug", "info", "warning", "error"]


@operation(right=MONITORING, http="GET /api/logs/{node}")
async def log(
    parts: NodeParts,
    level: Level = "info",
    text: str = "",
    count: int = COUNT_MAX,
    node: str = "",
) -> list[LogEvent]:
    """Show a node's latest log events. You can filter them by minimum level and by text."""
    member = find_member(parts, node or parts.identity.name)
    return await parts.admin.ask(
        NodeId(member.id),
        log_here,
        within_s=TELL_WITHIN_S,
        level=level,
        text=text,
        count=count,
    )


@operation(name="node log")
async def log_here(
    parts: NodeParts,  # noqa: ARG001 - as every operation
    level: Level = "info",
    text: str = "",
    count: int = COUNT_MAX,
) -> list[LogEvent]:
    """Return the newest first."""
    least = logging.getLevelNamesMapping()[level.upper()]
    wanted = text.lower()
    found: list[LogEvent] = []
    for event in reversed(recent_events()):
        if len(found) >= min(count, COUNT_MAX):
            break
        if logging.getLevelNamesMapping().get(event.level.upper(), 0) < least:
            continue
        said = (event.message, event.logger, *event.fields.values(), event.stack)
        if not wanted or any(wanted in one.lower() for one in said):
            found.append(event)
    return found
