"""The lower half of a node, without its broker: links, Raft groups and the catalog."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from random import Random
from typing import Final

from leveret.broker.queues.replicated.machine import ShardMachine
from leveret.catalog import Catalog, CatalogMachine
from leveret.consensus import (
    BadSnapshot,
    EngineConfig,
    Formats,
    GroupConfig,
    Replicas,
    ReplicasConfig,
)
from leveret.node.configuration.sections import NodeConfig
from leveret.node.machine.aside import Aside
from leveret.node.machine.steady_clock import SteadyClock
from leveret.node.members.membership import Membership, provide_credentials
from leveret.node.members.roster import Desired
from leveret.node.members.survival import Survival
from leveret.node.repair.folder import DamagedFolder
from leveret.node.version import version
from leveret.storage import CorruptSnapshot, DamagedEntry, Disk, Journal, Snapshots
from leveret.transport import Identity, NodeId, Peers

from .environment import Outside

SOFTWARE: Final = f"leveret {version()}"


@dataclass(frozen=True, kw_only=True)
class Ground:
    """What a broker stands on, and what it was made of."""

    config: NodeConfig
    member: Membership
    outside: Outside
    disk: Disk
    journal: Journal
    snapshots: Snapshots
    identity: Identity
    token: bytes | None
    """What another node needs to join."""
    peers: Peers
    aside: Aside
    survival: Survival
    clock: SteadyClock
    desired: Desired
    shards: list[ShardMachine]
    catalog_machine: CatalogMachine
    replicas: Replicas
    catalog: Catalog

    @property
    def node(self) -> NodeId:
        """The number of this node."""
        return self.member.node

    def leads_catalog(self) -> bool:
        """Say whether this node speaks for the cluster just now."""
        return self.replicas.groups[0].is_leader

    def now(self) -> datetime:
        """Return the time of the wall clock."""
        return datetime.fromtimestamp(self.outside.wall_clock_ms() / 1000, UTC)

    def all_members(self) -> set[NodeId]:
        """Return who is in the cluster, is to be, or is still in one of its groups."""
        model = self.catalog.model
        known = {*self.member.members, *(NodeId(node.id) for node in model.nodes())}
        in_groups = (group.configuration.nodes for group in self.replicas.groups)
        return known.difference(model.removed_nodes).union(*in_groups)


def make_links(
    config: NodeConfig,
    member: Membership,
    outside: Outside,
    boot: int,
    *,
    is_recovering: bool = False,
) -> tuple[Identity, Peers, bytes | None, Random]:
    """Return who this node is, its links, the cluster's token, and a source of chance."""
    credentials = provide_credentials(
        config, member, now_ms=outside.wall_clock_ms(), random_bytes=outside.secret_bytes
    )
    rng = Random(int.from_bytes(outside.secret_bytes(8)))  # noqa: S311 - back-off and elections
    identity = Identity(
        cluster=member.cluster,
        node=member.node,
        name=member.name,
        incarnation=member.incarnation,
        boot=boot,
        software=SOFTWARE,
        newest_format=outside.newest_format,
        restored=member.restored,
        is_recovering=is_recovering,
        instance=outside.secret_bytes(16),
    )
    peers = Peers(
        identity,
        credentials,
        listen=config.peers.listen,
        members=member.members,
        rng=rng,
        config=outside.links,
        make_nonce=outside.secret_bytes,
        sockets=outside.peer_sockets,
    )
    return identity, peers, credentials.token, rng


def lay_ground(
    config: NodeConfig,
    member: Membership,
    outside: Outside,
    disk: Disk,
    journal: Journal,
    boot: int,
    held: ExitStack,
) -> Ground:
    """Make all of it from what the disk holds; nothing of it runs yet.

    held: takes what is to be closed at the end.

    Raises:
        DamagedFolder: a snapshot or an entry cannot be used.
    """
    identity, peers, token, rng = make_links(config, member, outside, boot)
    # With others, what they hear of is on this node's disk first.
    journal.gate.runs_ahead = member.members.keys() <= {member.node}
    peers.before_link(journal.stay_behind)
    snapshots = Snapshots(
        disk,
        reserve_bytes=config.storage.reserve_bytes // 4,
        copied=(0,) if len(member.members) < 2 else (),
    )
    held.callback(snapshots.close)
    aside = Aside(disk)
    catalog_machine = CatalogMachine()
    desired = Desired(catalog_machine, config.consensus.copies)
    shards = [ShardMachine() for _ in range(config.consensus.shards)]
    clock = SteadyClock(outside.wall_clock_ms)
    survival = Survival(disk)
    try:
        survival.begin(member, journal, snapshots, groups=1 + len(shards))
        replicas = Replicas(
            node=member.node,
            incarnation=member.incarnation,
            desired=desired,
            placed=desired.placed,
            boot=boot,
            journal=journal,
            snapshots=snapshots,
            machines=[catalog_machine, *shards],
            peers=peers,
            wall_clock_ms=clock.now_ms,
            rng=rng,
            config=_replicas_config(config),
            put_aside=aside.keep,
            formats=Formats(
                outside.newest_format, partial(attrgetter("model.format"), catalog_machine)
            ),
        )
    except (CorruptSnapshot, BadSnapshot, DamagedEntry) as error:
        raise DamagedFolder(error) from error
    # Who leads the catalog may have joined while this node was away; only from there it learns so.
    peers.take_unknown(
        lambda: replicas.groups[0].leader is None or not _is_admitted(catalog_machine, member)
    )
    peers.require_format(lambda: catalog_machine.model.format)
    return Ground(
        config=config,
        member=member,
        outside=outside,
        disk=disk,
        journal=journal,
        snapshots=snapshots,
        identity=identity,
        token=token,
        peers=peers,
        aside=aside,
        survival=survival,
        clock=clock,
        desired=desired,
        shards=shards,
        catalog_machine=catalog_machine,
        replicas=replicas,
        catalog=Catalog(replicas.groups[0], catalog_machine, peers),
    )


def _is_admitted(catalog: CatalogMachine, member: Membership) -> bool:
    """Say whether the catalog, as it is known here, has this node with the folder that it has."""
    known = catalog.model.node(member.node)
    return known is not None and known.incarnation == member.incarnation


def _replicas_config(config: NodeConfig) -> ReplicasConfig:
    consensus = config.consensus
    return ReplicasConfig(
        group=GroupConfig(
            engine=EngineConfig(
                election_timeout_s=(
                    consensus.election_timeout_min_s,
                    consensus.election_timeout_max_s,
                ),
                heartbeat_s=consensus.heartbeat_s,
                quorum_timeout_s=consensus.quorum_timeout_s,
            ),
            snapshot_entries=consensus.snapshot_entries,
            snapshot_bytes=consensus.snapshot_bytes,
        ),
        move_bytes_per_s=consensus.move_bytes_per_s,
    )
