"""The composition root, with `consensus_stack.py` and `listeners.py`.

Nobody else knows concrete classes on both sides of a seam.

The tree of a running node, from the ground up; what is above may use what is below:

    listener          accepts clients; an actor a connection
    directory         an actor an exchange and queue
    catalog, shards   the machines of the Raft groups
    replicas          an actor a group; the clock of elections
    peers             the links to the other nodes
    journal           the one writer to disk
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from leveret.actors import Supervisor, Timers, supervise
from leveret.broker.access import Access
from leveret.broker.arguments import decode_arguments
from leveret.broker.catalog_follower import CatalogFollower
from leveret.broker.clients.services import Services
from leveret.broker.directory import Directory
from leveret.broker.passwords import hash_as_rabbitmq, hash_slowly
from leveret.broker.policies.in_force import Policies
from leveret.broker.routing.router import Routers
from leveret.broker.tracing.spans import Spans
from leveret.consensus import Replicas
from leveret.management.amqp10_management import respond
from leveret.management.control_socket import ControlServer
from leveret.management.operations.admin import Admin
from leveret.management.operations.application import add_application_verbs
from leveret.management.operations.controls import Controls
from leveret.management.operations.operation import serve
from leveret.management.operations.parts import NodeParts
from leveret.management.operations.queue_pasts import QueuePasts
from leveret.management.operations.rates import Flows, RateMeter
from leveret.management.operations.registry import OPERATIONS
from leveret.node.alarms import Alarms
from leveret.node.configuration.sections import NodeConfig
from leveret.node.endpoints import Endpoints
from leveret.node.machine.boots import last_boot_of, next_boot
from leveret.node.machine.memory import MemoryWatch
from leveret.node.machine.space import give_space_back
from leveret.node.members.admission import Admissions
from leveret.node.members.founding import found_if_new, has_history, note_history
from leveret.node.members.introductions import Introductions
from leveret.node.members.lost_nodes import LostNodes
from leveret.node.members.majority import Majority
from leveret.node.members.membership import Membership, become_member, renew_incarnation, settled
from leveret.node.members.placing import Placing
from leveret.node.members.roster import Roster
from leveret.node.members.upgrades import Upgrades
from leveret.node.repair.catalog_copy import save_after_changes
from leveret.node.repair.folder import (
    DamagedFolder,
    opened,
    put_aside,
    recover_alone,
    recover_in_cluster,
)
from leveret.node.span_export import export_spans
from leveret.processors.here import Processors
from leveret.processors.place import Surroundings
from leveret.protocols.amqp10.filters import compile_selector
from leveret.protocols.stream.messages import record_of
from leveret.storage import CorruptJournal, Disk, Journal, JournalConfig, Scrubber
from leveret.transport import Address

from .consensus_stack import SOFTWARE, Ground, lay_ground, make_links
from .environment import REAL, Outside
from .listeners import ClientPorts, with_ports
from .startup import GUEST, forget_others, merge_later, register, unless_stopped, until_voters

log = logging.getLogger(__name__)

SHUTDOWN_REASON: Final = "broker forced connection closure with reason 'shutdown'"
HAND_OVER_S: Final = 2.0
"""How long a stopping node waits for others to lead what it leads."""
LAST_WRITES_S: Final = 1.0
"""How long a stopping node waits for the log to take its last submissions."""


async def serve_until(
    stop: trio.Event,
    config: NodeConfig,
    *,
    on_ready: Callable[[Endpoints], None],
    outside: Outside = REAL,
    stop_app: Callable[[], None] | None = None,
) -> None:
    """Run a node until `stop`, then end it in order; cancelled, it ends at once, as if killed.

    on_ready: called once, when clients are served. stop_app: sets `stop` for an operator, if one
    may; see `application`.

    Raises:
        StorageError, TransportError, OSError: it cannot start, or not go on.
    """
    if config.node.password_hash == "rabbitmq":  # noqa: S105 - no password
        outside = replace(outside, hash_password=hash_as_rabbitmq)
    elif config.node.password_hash == "slow_scrypt":  # noqa: S105 - likewise
        outside = replace(outside, hash_password=hash_slowly)
    disk = outside.open_disk(config)
    try:
        become = partial(
            become_member,
            config,
            disk,
            software=SOFTWARE,
            newest_format=outside.newest_format,
            now_ms=outside.wall_clock_ms(),
            random_bytes=outside.secret_bytes,
        )
        member = await unless_stopped(stop, become)
        if member is None:
            return
        config = settled(config, member)
        try:
            await _open_and_run(stop, config, member, disk, on_ready, outside, stop_app)
        except DamagedFolder as damage:
            recover = partial(_recover, config, member, disk, outside, damage)
            member = await unless_stopped(stop, recover)
            if member is None:
                return
            try:
                await _open_and_run(stop, config, member, disk, on_ready, outside, stop_app)
            except DamagedFolder as again:
                raise again.reason from None
    finally:
        disk.close()


async def _open_and_run(
    stop: trio.Event,
    config: NodeConfig,
    member: Membership,
    disk: Disk,
    on_ready: Callable[[Endpoints], None],
    outside: Outside,
    stop_app: Callable[[], None] | None,
) -> None:
    """Read what the disk holds, and run a node on it.

    Raises:
        DamagedFolder: before anything of the node runs.
    """
    last_boot = last_boot_of(disk)
    boot = await next_boot(disk, outside.wall_clock_ms())
    try:
        journal = await Journal.open(disk, _journal_config(config))
    except CorruptJournal as error:
        raise DamagedFolder(error) from error
    with ExitStack() as held:
        held.callback(journal.close)
        if journal.is_incomplete:
            raise DamagedFolder(CorruptJournal("segments", 0, "the end of the journal is lost"))
        if journal.is_empty and has_history(disk) and len(member.members) < 2:
            raise CorruptJournal("segments", 0, "the journal is missing")
        if last_boot and journal.is_empty and not member.is_founding:
            # It keeps no promise that an earlier journal may have given.
            member = await renew_incarnation(disk, member, now_ms=outside.wall_clock_ms())
        ground = lay_ground(config, member, outside, disk, journal, boot, held)
        await _run(stop, ground, held, on_ready, stop_app)


def _journal_config(config: NodeConfig) -> JournalConfig:
    return JournalConfig(
        segment_bytes=config.storage.segment_bytes,
        cache_bytes=config.storage.cache_bytes,
        reserve_bytes=config.storage.reserve_bytes * 3 // 4,
    )


async def _recover(
    config: NodeConfig, member: Membership, disk: Disk, outside: Outside, damage: DamagedFolder
) -> Membership:
    """Repair a damaged folder so that the node can start; return what the folder is afterwards.

    Raises:
        DataLost, CorruptJournal: a node without others can't.
    """
    groups, is_alone = 1 + config.consensus.shards, len(member.members) < 2
    await note_history(disk)
    try:
        async with opened(disk, member, _journal_config(config), groups=groups) as folder:
            if is_alone:
                await recover_alone(folder)
                return member
            boot = await next_boot(disk, outside.wall_clock_ms())
            _, peers, _, _ = make_links(config, member, outside, boot, is_recovering=True)
            peers.take_unknown(lambda: True)
            if await recover_in_cluster(folder, disk, peers):
                return member
    except CorruptJournal:
        if is_alone:
            raise
    # First the new incarnation, which nobody counts on; then the old promises may go.
    member = await renew_incarnation(disk, member, now_ms=outside.wall_clock_ms())
    put_aside(disk, damage.reason)
    return member


async def _run(
    stop: trio.Event,
    ground: Ground,
    held: ExitStack,
    on_ready: Callable[[Endpoints], None],
    stop_app: Callable[[], None] | None,
) -> None:
    """Build the upper half of the tree on the lower one, and run both until `stop`.

    held: takes what is to be closed at the end.
    """
    config, member, replicas = ground.config, ground.member, ground.replicas
    controls = Controls(gate=ground.journal.gate)
    admin = Admin(ground.node, ground.peers, controls)
    introductions = Introductions(
        ground.peers,
        name=member.name,
        peer=str(member.members[ground.node]),
        is_fresh=lambda: replicas.is_fresh and not has_history(ground.disk),
    )
    roster = Roster(
        member,
        disk=ground.disk,
        catalog=ground.catalog,
        links=ground.peers,
        introductions=introductions,
        removed=partial(_removed, stop),
    )
    timers = Timers()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ground.journal.run)
        peers_at = None
        if member.listen is not None:
            admissions = Admissions(ground.catalog, member.members)
            ground.peers.on_join(admissions.admit, now=ground.now)
            peers_at = await nursery.start(ground.peers.run)
        async with supervise() as supervisor:
            services = _services(ground, supervisor, timers)
            ports = ClientPorts(ground, services, nursery, partial(respond, controls))
            await ports.bind(held)
            parts = _parts(ground, services, ports, supervisor, peers_at, admin)
            serve(controls, parts, OPERATIONS.values())
            if stop_app is not None:
                add_application_verbs(controls, parts, stop_app)
            nursery.start_soon(timers.run)
            nursery.start_soon(parts.alarms.run)
            if ports.certificates is not None:
                nursery.start_soon(ports.certificates.follow)
            directory = services.directory
            nursery.start_soon(parts.rates.run, directory.now_ms, directory.depth)
            nursery.start_soon(parts.pasts.run)
            nursery.start_soon(directory.recorder.run)
            if directory.recorder.spans is not None:
                nursery.start_soon(export_spans, directory.recorder.spans, config)
            nursery.start_soon(admin.run)
            await nursery.start(replicas.run)
            if member.listen is not None:  # alone, there is nobody to come or go
                nursery.start_soon(introductions.run)
                nursery.start_soon(roster.run)
                nursery.start_soon(parts.placing.run)
                nursery.start_soon(_lost_nodes(ground).run)
            nursery.start_soon(_upgrades(ground).run)
            nursery.start_soon(parts.scrubber.run, config.storage.scrub_interval_s)
            if len(member.members) < 2:
                nursery.start_soon(save_after_changes, ground.catalog, replicas)
            if ground.outside.has_control_socket:
                await nursery.start(ControlServer(config.node.data_dir, controls).run)
            if ground.outside.management is not None:
                urls = await nursery.start(ground.outside.management, parts, controls)
                parts.endpoints = replace(parts.endpoints, management=tuple(urls))
            nursery.start_soon(
                partial(
                    give_space_back,
                    ground.journal,
                    replicas,
                    is_low=lambda: parts.alarms.is_disk_low,
                )
            )
            if await unless_stopped(stop, partial(_begin, parts, ground, introductions, nursery)):
                ground.outside.tune_memory()
                directory.news.open(ground.leads_catalog)
                await ports.serve(nursery)
                nursery.start_soon(parts.processors.run)
                parts.phase = "serving"
                has_guest = ground.catalog.model.user(GUEST) is not None
                on_ready(replace(parts.endpoints, has_guest=has_guest))
                log.info(
                    "the node now serves clients",
                    extra={"node": ground.node, "boot": ground.identity.boot},
                )
                await stop.wait()
            parts.phase = "stopping"
            # While clients are still served: those of the other nodes do not notice then.
            await replicas.hand_over(HAND_OVER_S)
            ports.close()
            await ports.listener.close_all(SHUTDOWN_REASON)
            directory.recorder.flush()
        await _write_last(replicas)
        ground.journal.checkpoint()
        nursery.cancel_scope.cancel()


async def _begin(
    parts: NodeParts, ground: Ground, introductions: Introductions, nursery: trio.Nursery
) -> bool:
    """Take the node's place in its cluster; True when it may serve clients."""
    member, replicas, catalog = ground.member, ground.replicas, ground.catalog
    if ground.survival.is_restored:
        await forget_others(parts.config, member, catalog)
    # First of all: who went on alone once more would part from those that have joined since.
    await ground.survival.finish(ground.journal)
    is_founder = await found_if_new(
        member,
        disk=ground.disk,
        journal=ground.journal,
        replicas=replicas,
        introductions=introductions,
    )
    later = await register(parts.config, member, catalog, ground.identity, ground.outside)
    nursery.start_soon(merge_later, catalog, later)
    ground.desired.is_known = True
    # What is confirmed from now on is on a majority of the cluster as it is meant. A folder that
    # was new a moment ago, and is no longer, may not vote yet either.
    await until_voters(replicas, member.members if is_founder else [ground.node])
    if is_founder:
        await parts.placing.until_done()
    return True


def _services(ground: Ground, supervisor: Supervisor, timers: Timers) -> Services:
    """Make the broker: exchanges and queues, and what connections need besides."""
    config, catalog, outside = ground.config, ground.catalog, ground.outside
    policies = Policies(catalog.model)
    directory = Directory(
        node=ground.node,
        boot=ground.identity.boot,
        catalog=catalog,
        routers=Routers(catalog.model, decode=decode_arguments, alternate=policies.alternate),
        policies=policies,
        links=ground.peers,
        supervisor=supervisor,
        timers=timers,
        wall_clock_ms=ground.clock.now_ms,
        compile_selector=compile_selector,
        record_of=record_of,
        parks_dead_letters=config.node.park_dead_letters,
        durability=config.storage.durability,
        trace_bytes=config.tracing.memory_bytes,
        spans=Spans(outside.secret_bytes) if config.tracing.otlp_url else None,
    )
    CatalogFollower(directory)
    for number, machine in enumerate(ground.shards, 1):
        directory.logs.add_shard(number, ground.replicas.groups[number], machine)
    return Services(
        catalog=catalog,
        directory=directory,
        access=Access(
            catalog.model,
            cache_key=outside.secret_bytes(32),
            in_thread=outside.in_thread,
            hash_password=outside.hash_password,
            catalog=catalog,
        ),
        timers=timers,
        random_bytes=outside.secret_bytes,
        consumer_timeout_ms=int(config.limits.consumer_timeout_s * 1000),
        gate=ground.journal.gate,
    )


def _parts(
    ground: Ground,
    services: Services,
    ports: ClientPorts,
    supervisor: Supervisor,
    peers_at: Address | None,
    admin: Admin,
) -> NodeParts:
    """Make what looks after the node, and put it together for the operators' verbs."""
    endpoints = replace(ports.endpoints, peers=peers_at, member=ground.member, token=ground.token)
    alarms = _alarms(ground, services, ports)
    parts = NodeParts(
        config=with_ports(ground.config, endpoints),
        identity=ground.identity,
        started_s=trio.current_time(),
        disk=ground.disk,
        journal=ground.journal,
        scrubber=Scrubber(
            ground.journal,
            ground.snapshots,
            bytes_per_s=ground.config.storage.scrub_bytes_per_s,
            on_bad_snapshot=ground.replicas.repairer.note_bad_snapshot,
        ),
        alarms=alarms,
        aside=ground.aside,
        peers=ground.peers,
        admin=admin,
        replicas=ground.replicas,
        placing=_placing(ground, alarms),
        machines=[ground.catalog_machine, *ground.shards],
        catalog=ground.catalog,
        services=services,
        access=services.access,
        random_bytes=ground.outside.secret_bytes,
        in_thread=ground.outside.in_thread,
        directory=services.directory,
        listener=ports.listener,
        mqtt=ports.by_websocket("mqtt"),
        stomp=ports.by_websocket("stomp"),
        certificates=ports.certificates,
        processors=Processors(
            Surroundings(
                directory=services.directory,
                supervisor=supervisor,
                timers=services.timers,
                in_thread=ground.outside.in_thread,
                is_blocked=lambda: alarms.reason is not None,
                leads_catalog=ground.leads_catalog,
                web_hosts=ground.config.processors.web_hosts,
                gate=ground.journal.gate,
            )
        ),
        counters=services.counters,
        rates=RateMeter(
            services.counters,
            ground.catalog,
            ground.journal,
            # What it reads of its own log at the start is no news.
            is_leader=lambda: parts.phase == "serving" and ground.leads_catalog(),
        ),
        flows=Flows(),
        client_flows=Flows(),
        pasts=QueuePasts(services.directory, services.counters),
        endpoints=endpoints,
    )
    return parts


def _alarms(ground: Ground, services: Services, ports: ClientPorts) -> Alarms:
    config, catalog_group = ground.config, ground.replicas.groups[0]
    return Alarms(
        ground.disk,
        ground.journal,
        ground.peers,
        node=ground.node,
        free_limit_bytes=config.storage.disk_free_limit_bytes,
        memory=MemoryWatch(ground.outside.memory, config.node.memory_watermark),
        majority=Majority(
            node=ground.node,
            links=ground.peers,
            group=catalog_group,
            voters=lambda: catalog_group.configuration.voters,
            # What a change of leader takes: the old one steps down, another is elected.
            timeout_s=config.consensus.quorum_timeout_s + config.consensus.election_timeout_max_s,
        ),
        in_thread=ground.outside.in_thread,
        changed=ports.listener.block,
        told=services.directory.news.tell_of_node,
    )


def _placing(ground: Ground, alarms: Alarms) -> Placing:
    config = ground.config
    return Placing(
        ground.node,
        catalog=ground.catalog,
        replicas=ground.replicas,
        up=lambda: ground.peers.up,
        full=lambda: alarms.low_on_disk,
        copies=config.consensus.copies,
        replace_after_s=config.consensus.replace_after_s,
        host=config.node.host,
        zone=config.node.zone,
    )


def _lost_nodes(ground: Ground) -> LostNodes:
    return LostNodes(
        node=ground.node,
        links=ground.peers,
        catalog=ground.catalog,
        is_leader=ground.leads_catalog,
        lost_after_s=ground.config.node.lost_after_s,
    )


def _upgrades(ground: Ground) -> Upgrades:
    return Upgrades(
        ground.identity,
        links=ground.peers,
        catalog=ground.catalog,
        is_leader=ground.leads_catalog,
        members=ground.all_members,
    )


def _removed(stop: trio.Event) -> None:
    """End a node that the cluster has removed."""
    if not stop.is_set():
        log.warning(
            "this node is stopping, because it was removed from the cluster; you may delete its "
            "data folder"
        )
    stop.set()


async def _write_last(replicas: Replicas) -> None:
    """Let what was submitted last, and waits for company, reach the log before the end.

    Then save snapshots, so that the next start has nothing to apply again.
    """
    with trio.move_on_after(LAST_WRITES_S):
        for group in replicas.groups:
            written = trio.Event()
            group.submitted(written.set)
            await written.wait()
    with trio.move_on_after(LAST_WRITES_S):
        await replicas.save_snapshots()
