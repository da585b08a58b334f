"""The components of a running node that operations can use."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import trio

from leveret.broker.global_parameters import cluster_display_name
from leveret.task_protocol.histories.history import History

if TYPE_CHECKING:
    from leveret.broker.access import AccessControl, ThreadRunner
    from leveret.broker.clients.counters import NodeCounters
    from leveret.broker.clients.services import BrokerServices
    from leveret.broker.connections.listener import Listener
    from leveret.broker.connections.protocol_handler import ProtocolHandler
    from leveret.broker.directory import ActorDirectory
    from leveret.catalog import Catalog
    from leveret.catalog.model import Queue
    from leveret.consensus import Group, Replicas, StateMachine
    from leveret.links.manager import LinkManager
    from leveret.node.alarms import Alarms
    from leveret.node.certificates import CertificateWatcher
    from leveret.node.configuration.sections import NodeConfig
    from leveret.node.endpoints import Endpoints
    from leveret.node.machine.poison_commands import PoisonCommandStore
    from leveret.node.members.cluster_clock import ClusterClock
    from leveret.node.members.placement import ReplicaPlacer
    from leveret.node.tls import ClientCertificates
    from leveret.processors.manager import ProcessorManager
    from leveret.storage import Disk, Journal, Scrubber
    from leveret.transport import Identity, Peers

    from .call_index import CallIndex, DeletedCall
    from .cluster_rpc import ClusterRpc
    from .problem_state import ProblemState
    from .replies import NodePhase
    from .sampling.queue_history import QueueStatsHistory
    from .sampling.rates import NodeRateMeter, RateTracker
    from .task_index import StepTaskIndex
    from .task_queues import TaskQueues


class KnownRunState(NamedTuple):
    """The state of a workflow run, for as long as its history has this `version`."""

    version: tuple[int, int, str]
    state: str
    start_id: str
    end_sequence: int
    input_id: str
    input_at_ms: int
    tenant: str
    is_id_free: bool


@dataclass
class FollowedRun:
    """A run's history up to `next_sequence`, kept while somebody looks at the list of runs."""

    version: object
    history: History = field(default_factory=History)
    next_sequence: int = 1
    input_sequence: int = -1
    """The number of the latest signal or cancel."""
    asked_s: float = 0.0


class RunRequests:
    """The runs that a background service is asked to look at, by virtual host and queue name."""

    def __init__(self) -> None:
        self._runs: dict[tuple[str, str], None] = {}
        self.is_pending = trio.Event()

    def add(self, vhost: str, runs: Iterable[str]) -> None:
        """Wake the service, if there are any runs."""
        for run in runs:
            self._runs[vhost, run] = None
            self.is_pending.set()

    def take(self) -> list[tuple[str, str]]:
        """Return the requests, oldest first, and forget them."""
        runs = list(self._runs)
        self._runs = {}
        self.is_pending = trio.Event()
        return runs


@dataclass(kw_only=True)
class NodeContext:
    """The components of a running node. The boot code keeps `phase` and `endpoints` current."""

    config: NodeConfig
    identity: Identity
    process_id: int
    started_s: float
    """The node's start time, on trio's clock."""
    nursery: trio.Nursery
    """Runs work that outlasts its request, until the node stops. Such work must not raise."""
    clock: ClusterClock
    disk: Disk
    journal: Journal
    scrubber: Scrubber
    alarms: Alarms
    poison_store: PoisonCommandStore
    peers: Peers
    rpc: ClusterRpc
    """Runs operations on other nodes."""
    replicas: Replicas
    placer: ReplicaPlacer
    machines: Sequence[StateMachine]
    """The state machines of the Raft groups, indexed by group number."""
    catalog: Catalog
    services: BrokerServices
    access: AccessControl
    random_bytes: Callable[[int], bytes]
    in_thread: ThreadRunner
    directory: ActorDirectory
    listener: Listener
    mqtt: ProtocolHandler | None
    """The handler for MQTT over WebSocket, or None if disabled. `stomp` is the same for STOMP."""
    stomp: ProtocolHandler | None
    certificates: ClientCertificates | None
    """The certificates of the client TLS listeners, if there are any."""
    certificate_watcher: CertificateWatcher
    problems: ProblemState
    processors: ProcessorManager
    links: LinkManager
    counters: NodeCounters
    rates: NodeRateMeter
    exchange_rates: RateTracker
    client_rates: RateTracker
    queue_history: QueueStatsHistory
    task_queues: TaskQueues
    step_tasks: StepTaskIndex
    run_states: OrderedDict[int, KnownRunState] = field(default_factory=OrderedDict)
    followed_runs: dict[int, FollowedRun] = field(default_factory=dict)
    runs_with_revocations: RunRequests = field(default_factory=RunRequests)
    cancelled_runs: RunRequests = field(default_factory=RunRequests)
    """The runs whose wake-ups should overtake the others, in the queues that this node leads."""
    calls: CallIndex
    end_deleted_calls: Callable[[Queue, Sequence[DeletedCall]], Awaitable[None]]
    """Stores an end for calls whose messages an operator has deleted from a queue."""
    delete_records: Callable[[Queue, Sequence[DeletedCall]], Awaitable[None]]
    """Deletes the output and the log of such calls, if they had failed."""
    withdrawing_signals: Callable[[Queue], AbstractAsyncContextManager[None]]
    """Takes a run's unread signals off the failed calls, after a block that continues the run."""
    endpoints: Endpoints
    phase: NodePhase = "starting"
    has_run_before: bool = False
    """Whether the node was restarted, and so has lost what it kept only in memory."""
    has_machine_caught_up: bool = False
    """Whether the other processes of this node have caught up, since this one started."""

    @property
    def cluster_name(self) -> str:
        """The cluster name shown to clients and operators.

        Nodes recognize each other by `identity.cluster` instead.
        """
        return cluster_display_name(self.catalog.model, self.identity.cluster)

    @property
    def groups(self) -> list[Group]:
        """The Raft groups that are in use; the node may be configured with more."""
        model = self.catalog.model
        return [group for group in self.replicas.groups if model.is_group_in_use(group.group_id)]
