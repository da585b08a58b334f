"""The asked node: its state, health, alarms, certificates and log.

The health checks of the HTTP API return 200 with `{"status": "ok"}`, or 503 with a reason.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final, Literal

import msgspec
import trio
from cryptography import x509

from leveret.amqp import codec
from leveret.consensus import GroupStatus
from leveret.management.operations.changes import Outcome
from leveret.management.operations.controls import ControlError
from leveret.management.operations.http_call import Call, HttpReply, bad_request
from leveret.management.operations.numbers import is_whole_number
from leveret.management.operations.operation import operation
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.replies import GroupHere, MemberLag, NodeStatus, Phase
from leveret.management.operations.rights import MANAGEMENT, MONITORING
from leveret.management.operations.rows import Shown
from leveret.node.configuration.units import WATERMARK
from leveret.node.recent_log import LogEvent, recent_events
from leveret.node.version import version
from leveret.transport import NodeId

from .naming import find_member, no_room

SUBJECT: Final = "Nodes and cluster"
OK: Final[Shown] = {"status": "ok"}
CHECKS: Final = "GET /api/health/checks"
DAYS: Final = {"days": 1, "weeks": 7, "months": 30, "years": 365}
DAY_MS: Final = 86_400_000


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


@alarms.route(f"{CHECKS}/alarms")
async def check_alarms(_: Call, reply: list[AlarmSeen]) -> object:
    """Check that no node has an alarm."""
    return _alarms(reply, "the cluster")


@alarms.route(f"{CHECKS}/local-alarms")
async def check_local_alarms(call: Call, reply: list[AlarmSeen]) -> object:
    """Check that this node has no alarm."""
    own = call.parts.identity.name
    return _alarms([alarm for alarm in reply if alarm.node == own], "this node")


@health.route(f"anonymous {CHECKS}/is-in-service", f"anonymous {CHECKS}/ready-to-serve-clients")
async def check_service(_: Call, reply: NodeHealth) -> object:
    """Check that the node serves clients. This call is for load balancers, and needs no login."""
    if reply.phase != "serving":
        return _failed(f"the node is {reply.phase}")
    if reply.is_disk_slow:
        return _failed("the node's disk hangs or is very slow")
    if not reply.has_majority:
        return _failed("the node cannot reach a majority of the cluster's nodes")
    return OK


@health.route(f"anonymous {CHECKS}/below-node-connection-limit")
async def check_connections(_: Call, reply: NodeHealth) -> object:
    """Check that the node is below its connection limit. Needs no login."""
    if reply.connections < reply.connections_max:
        return OK
    return _failed("node connection limit is reached")


@health.route(f"{CHECKS}/node-is-quorum-critical")
async def check_quorum(_: Call, reply: NodeHealth) -> object:
    """Check that every queue would still have a majority of its replicas without this node."""
    critical = reply.critical_groups
    if not critical:
        return OK
    return _failed(
        "There are queues that would lose their quorum if the target node is shut down",
        groups=critical,
    )


@health.route(f"{CHECKS}/port-listener/{{port}}")
async def check_port(_: Call, reply: NodeHealth, port: str) -> object:
    """Check that the node listens on a port."""
    if not is_whole_number(port):
        raise bad_request(f"{port[:40]!r} is not a port number")
    ports = [int(address.rpartition(":")[2]) for _, address in addresses_of(reply)]
    if int(port) in ports:
        return OK | {"port": int(port)}
    return _failed("No active listener", missing=int(port), ports=ports)


@health.route(f"{CHECKS}/protocol-listener/{{protocols}}")
async def check_protocols(_: Call, reply: NodeHealth, protocols: str) -> object:
    """Check that the node speaks these protocols, for example `amqp,mqtt`."""
    known = {protocol for protocol, _ in addresses_of(reply)}
    wanted = {one.strip().lower() for one in protocols.split(",")}
    wanted = {{"amqp091": "amqp", "amqps": "amqp/ssl"}.get(one, one) for one in wanted}
    if wanted <= known:
        return OK
    missing = sorted(wanted - known)
    return _failed("No active listener", missing=missing, protocols=sorted(known))


@operation(right=MANAGEMENT)
async def certificate_expiry(parts: NodeParts) -> datetime | None:
    """Return when the node's TLS certificate expires, or None if the node has none."""
    path = parts.config.amqp.tls_certificate
    if path is None:
        return None
    certificate = x509.load_pem_x509_certificate(await parts.in_thread(path.read_bytes))
    return certificate.not_valid_after_utc


@certificate_expiry.route(f"{CHECKS}/certificate-expiration/{{within}}/{{unit}}")
async def check_certificate(call: Call, within: str, unit: str) -> object:
    """Check that the node's TLS certificate won't expire within a period such as `1/months`."""
    days = DAYS.get(unit.lower())
    if days is None or not is_whole_number(within):
        raise bad_request(
            "the URL must end with a time span in the form /NUMBER/UNIT, such as /3/months. The "
            f"units are: {', '.join(DAYS)}"
        )
    until = await call.ask(certificate_expiry)
    if until is None:
        return OK
    left_ms = until.timestamp() * 1000 - call.parts.directory.now_ms()
    if left_ms > int(within) * days * DAY_MS:
        return OK
    expired = {"certfile_expires_on": until.isoformat(sep=" ", timespec="seconds")}
    return _failed("Certificates expiring", expired=[expired])


@alarms.route(
    "GET /api/healthchecks/node",
    "GET /api/healthchecks/node/{name}",
    f"{CHECKS}/virtual-hosts",
    f"{CHECKS}/reached-target-cluster-size",
    f"{CHECKS}/metadata-store/initialized",
    f"{CHECKS}/metadata-store/initialized/with-data",
)
async def check_by_asking(call: Call) -> Shown:
    """Check that the node answers."""
    await call.ask(alarms)
    return OK


def _alarms(raised: Sequence[AlarmSeen], where: str) -> object:
    if not raised:
        return OK
    rows = [{"node": alarm.node, "resource": alarm.reason} for alarm in raised]
    return _failed(f"There are alarms in effect in {where}", alarms=rows)


def _failed(reason: str, **facts: object) -> HttpReply:
    return HttpReply(503, {"status": "failed", "reason": reason, **facts})


def addresses_of(node: NodeStatus | NodeHealth) -> Iterator[tuple[str, str]]:
    """Yield the protocols that a node speaks, each with an address."""
    for protocol in ("amqp", "mqtt", "stomp", "stream"):
        yield from ((protocol, address) for address in getattr(node, protocol))
        yield from ((f"{protocol}/ssl", address) for address in getattr(node, f"{protocol}_tls"))
    for url in node.management:
        scheme, _, address = url.partition("://")
        yield scheme, address.strip("/")
