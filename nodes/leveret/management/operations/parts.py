"""The parts of a running node that the controls look at and act on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from leveret.node.definitions.global_parameters import shown_cluster_name

if TYPE_CHECKING:
    from leveret.broker.access import Access, InThread
    from leveret.broker.clients.counters import Counters
    from leveret.broker.clients.services import Services
    from leveret.broker.connections.dialect import Dialect
    from leveret.broker.connections.listener import Listener
    from leveret.broker.directory import Directory
    from leveret.catalog import Catalog
    from leveret.consensus import Group, Machine, Replicas
    from leveret.node.alarms import Alarms
    from leveret.node.configuration.sections import NodeConfig
    from leveret.node.endpoints import Endpoints
    from leveret.node.machine.aside import Aside
    from leveret.node.members.placing import Placing
    from leveret.node.tls import ClientCertificates
    from leveret.processors.here import Processors
    from leveret.storage import Disk, Journal, Scrubber
    from leveret.transport import Identity, Peers

    from .admin import Admin
    from .queue_pasts import QueuePasts
    from .rates import Flows, RateMeter
    from .replies import Phase


@dataclass(kw_only=True)
class NodeParts:
    """Made by whoever composes the node, who also keeps `phase` and `endpoints` true."""

    config: NodeConfig
    identity: Identity
    started_s: float
    """By trio's clock."""
    disk: Disk
    journal: Journal
    scrubber: Scrubber
    alarms: Alarms
    aside: Aside
    peers: Peers
    admin: Admin
    """Asks other nodes."""
    replicas: Replicas
    placing: Placing
    machines: Sequence[Machine]
    """Of the replicas, in the order of the groups."""
    catalog: Catalog
    services: Services
    access: Access
    random_bytes: Callable[[int], bytes]
    in_thread: InThread
    directory: Directory
    listener: Listener
    mqtt: Dialect | None
    """What browsers speak by WebSocket; None: they are not to. Likewise `stomp`."""
    stomp: Dialect | None
    certificates: ClientCertificates | None
    """Of the TLS listeners for clients, if there are any."""
    processors: Processors
    counters: Counters
    rates: RateMeter
    flows: Flows
    """Of exchanges; those of clients are in `client_flows`."""
    client_flows: Flows
    pasts: QueuePasts
    endpoints: Endpoints
    phase: Phase = "starting"

    @property
    def cluster_name(self) -> str:
        """What clients and operators are told; nodes know each other by that of `identity`."""
        return shown_cluster_name(self.catalog.model, self.identity.cluster)

    @property
    def groups(self) -> list[Group]:
        """The Raft groups that are in use; the node may be configured with more."""
        model = self.catalog.model
        return [group for group in self.replicas.groups if model.is_in_use(group.number)]
