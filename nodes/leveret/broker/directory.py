"""A node's registry of exchange and queue actors, which are started on demand.

It also implements `QueueContext`, the services that queue actors need from their node.
"""

from __future__ import annotations

from collections import Counter
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, TypeVar

from leveret.actors import ActorStopped, Ref, tell
from leveret.actors.pacing import PacedQueue
from leveret.broker.announcements.audit import AuditTrail
from leveret.broker.queues.interfaces import LeaderStatus
from leveret.broker.queues.logs.spill import SpillStore
from leveret.catalog.commands import DeleteQueue
from leveret.catalog.delay_queues import delaying_exchange, is_needed_by_exchange
from leveret.catalog.model import Queue
from leveret.task_protocol.histories.records import is_history_queue
from leveret.transport import NodeId, Peers

from .announcements.event_exchange import EventExchange
from .announcements.firehose import Firehose
from .announcements.system_publisher import SystemPublisher
from .arguments import decode_arguments
from .catalog_lease import CatalogLease
from .connection_counts import ConnectionCounts
from .direct_reply_to import RETURN_QUEUE, ReplyRouter
from .exchange import ExchangeActor, ExchangeBalance, RoutingState
from .policies.system_queues import declared_kind
from .queues.drops import RecentDrops
from .queues.expiry_override import effective_arguments
from .queues.features import as_delay_queue, resolve_features
from .queues.idle_reaper import IdleQueueReaper
from .queues.interfaces import MoveDestination, QueueActorState
from .queues.logs.last_messages import LastMessageReader
from .queues.logs.queue_logs import QueueLogs
from .queues.messages import (
    CommandsApplied,
    Detach,
    LeaderTimerFired,
    QueueDeleted,
    QueueFailed,
    ReleaseMemory,
    ResumeWork,
    RoleChanged,
)
from .queues.parking import DeadLetterParking
from .queues.peer_dispatch import PEER_CHANNEL, QueuePeerDispatcher
from .queues.quarantine import QuarantinedQueue
from .queues.queue import QueueActor
from .queues.replicated.balance import Balance
from .reconnections import Reconnections
from .route_verifier import RouteVerifier
from .routing.explain import describe_routes, explain_routing
from .routing.message_views import headers_of
from .tracing.fingerprints import TASK_OUTCOMES_ROUTING_KEY
from .tracing.recorder import TraceRecorder

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from leveret.actors import Actor, Supervisor, Timer, TimerWheel
    from leveret.catalog import Catalog

    from .policies.resolver import PolicyResolver
    from .publishing.batch import ConnectionMessage, PublishBatch
    from .queues.dead_letters import DeadLetter, DeadLetterReason
    from .queues.features import QueueFeatures
    from .queues.idle_reaper import WatchedQueue
    from .queues.interfaces import Selector
    from .queues.messages import LocalConsumer
    from .queues.protocol import LinkMessage
    from .queues.queue import QueueMessage
    from .queues.replicated.chunks import AllowedUserId
    from .queues.replicated.machine import Effect
    from .queues.replicated.state import QueueState
    from .routing.router import RouterRegistry
    from .tracing.spans import SpanCollector


MAILBOX_MAX: Final = 1 << 22
"""The maximum size of an actor's mailbox. Sending to a full mailbox crashes the sender.

Flow control and prefetch limits keep mailboxes far smaller than this."""

LOOP_QUEUES_MAX: Final = 32
"""How many queues the search for a loop of dead letters visits."""

M = TypeVar("M")


class ActorDirectory:
    """Looks up the actors of exchanges and queues, and starts them on first use."""

    __slots__ = (
        "__dict__",  # for the cached property
        "_actor_states",
        "_catalog_lease",
        "_compile_selector",
        "_default_delivery_limit",
        "_durability",
        "_exchanges",
        "_last_consumer_number",
        "_links",
        "_quarantine_errors",
        "_record_of",
        "_routers",
        "_supervisor",
        "_timers",
        "_wall_clock_ms",
        "accepts_confirmed_acks",
        "audit",
        "boot",
        "catalog",
        "connection_counts",
        "dead_letter_counts",
        "deleted_exchanges",
        "drops",
        "events",
        "firehose",
        "is_draining",
        "lapses",
        "last_messages",
        "logs",
        "node",
        "outdated_features",
        "parking",
        "pending_confirmed_acks",
        "policies",
        "publish_cache_version",
        "queue_actors",
        "reconnections",
        "recorder",
        "reply_router",
        "role_changes",
        "routing_states",
        "system_publisher",
        "system_queues",
        "verifier",
    )

    def __init__(
        self,
        *,
        node: int,
        boot: int,
        catalog: Catalog,
        routers: RouterRegistry,
        policies: PolicyResolver,
        links: Peers,
        supervisor: Supervisor,
        timers: TimerWheel,
        wall_clock_ms: Callable[[], int],
        compile_selector: Callable[[bytes, Callable[[], int]], Selector],
        record_of: Callable[[str, bytes, str | None, AllowedUserId], bytes],
        parks_dead_letters: bool = False,
        durability: str = "synced",
        default_delivery_limit: int = -1,
        trace_bytes: int = 0,
        spans: SpanCollector | None = None,
        spill_store: SpillStore | None = None,
    ) -> None:
        """Create the node's broker services.

        durability: the durability mode of queues for which no argument or policy sets one.
        default_delivery_limit: likewise, the delivery limit of quorum queues. -1 means no limit.
        trace_bytes: the memory limit for recorded message traces.
        spans: collects tracing spans, if given.
        spill_store: stores the backlogs of transient queues, if given.
        """
        self._record_of = record_of
        self._timers = timers
        self._compile_selector = compile_selector
        self._durability = durability
        self.default_delivery_limit = default_delivery_limit
        self._wall_clock_ms = wall_clock_ms
        self.node = node
        self.boot = boot
        self.catalog = catalog
        self._routers = routers
        catalog.on_change(routers.on_catalog_event, include_bindings=True)
        self.policies = policies
        self.system_queues = policies.system_queues.kinds
        """The kind of each system queue, by uid."""
        self.outdated_features: set[int] = set()
        """The uids of the running queues that haven't been looked at since a policy changed."""
        self.reply_router = ReplyRouter(node=node, links=links)
        self.system_publisher = SystemPublisher(catalog, self.exchange)
        self.firehose = Firehose(catalog, self.system_publisher, node=node)
        self.recorder = TraceRecorder(
            catalog,
            policies,
            links,
            node=node,
            explain_routing=self._routing_reasons,
            now_ms=wall_clock_ms,
            memory_bytes=trace_bytes,
            spans=spans,
        )
        self.connection_counts = ConnectionCounts(catalog, links)
        self.reconnections = Reconnections(links, self.supports_format)
        self.parking = DeadLetterParking(
            catalog,
            self.queue,
            node=node,
            boot=boot,
            is_enabled=parks_dead_letters,
            now_ms=wall_clock_ms,
        )
        self._links = links
        self.lapses = links.delivery_leases.lapses
        self._catalog_lease = CatalogLease(catalog, links)
        self._supervisor = supervisor
        self.queue_actors: dict[int, Ref[QueueMessage]] = {}
        """The running queue actors, by uid."""
        self.role_changes = PacedQueue(self._tell_role_changed)
        """The uids of the running queues that haven't yet been told of their shard's new leader."""
        self.logs = QueueLogs(
            catalog_barrier=self._catalog_lease,
            node=node,
            boot=boot,
            links=links,
            send=self.send_to_peer,
            on_applied=self._on_applied,
            spill_store=spill_store,
            now_ms=wall_clock_ms,
        )
        routers.is_local_leader = self.logs.is_leader_of
        self.verifier = RouteVerifier(catalog.quorum_reads, routers, self.logs.shards, self.queue)
        self.last_messages = LastMessageReader(links, self.logs.shards)
        self._exchanges: dict[tuple[str, str], Ref[PublishBatch]] = {}
        self.routing_states: dict[tuple[str, str], RoutingState] = {}
        """The routing state and counters of each running exchange actor."""
        self.deleted_exchanges: dict[str, ExchangeBalance] = {}
        """The totals of the deleted exchanges on this node, by virtual host."""
        self.drops = RecentDrops(wall_clock_ms, self.system_queues, catalog.model)
        self.audit = AuditTrail(catalog, node, wall_clock_ms)
        self.dead_letter_counts: Counter[DeadLetterReason] = Counter()
        """The number of messages dead-lettered by queues that this node leads, by reason.

        A message is counted once it has reached its destination."""
        self._actor_states: dict[int, QueueActorState] = {}
        self._quarantine_errors: dict[int, QueueFailed] = {}
        """The errors of the queues that are quarantined on this node, by uid."""
        self._last_consumer_number = 0
        self.is_draining = False
        """Whether the node is about to stop and therefore delivers no more messages."""
        self.accepts_confirmed_acks = True
        self.pending_confirmed_acks = 0
        """The number of consumer acknowledgements that will be confirmed once they are
        committed."""
        self.publish_cache_version = 0
        """A counter that invalidates the channels' cached publish checks.

        It is incremented when an exchange is deleted or a permission changes."""
        QueuePeerDispatcher(
            links, self.logs, catalog=catalog, find_queue=self.queue, queue_actors=self.queue_actors
        )
        # The event exchange subscribes to the catalog after the routers do, so that a new binding
        # already routes the event that announces it.
        self.events = EventExchange(catalog, self.system_publisher, node=node, now_ms=wall_clock_ms)

    def next_consumer_number(self) -> int:
        """Return a new consumer number that is unique on this node."""
        self._last_consumer_number += 1
        return self._last_consumer_number

    def exchange(self, vhost: str, name: str) -> Ref[PublishBatch] | None:
        """Return the actor of an exchange, or None if there is no such exchange."""
        ref = self._exchanges.get((vhost, name))
        if ref is None and self.catalog.model.exchange(vhost, name) is not None:
            divert = partial(self._return_to_old_broker, vhost)
            reply = None if name else partial(self.reply_router.publish, vhost, divert)
            state = self.routing_states[vhost, name] = RoutingState(
                vhost,
                name,
                running_queues=self.queue_actors,
                find_queue=self.queue,
                lease=self._catalog_lease,
                verifier=self.verifier,
                drops=self.drops,
                divert=divert,
            )

            def create_actor(_: Exception | None = None) -> ExchangeActor:
                return ExchangeActor(
                    state,
                    on_deleted=partial(self.remove_exchange, vhost, name),
                    publish_reply=reply,
                    trace=self.firehose.trace_publish,
                )

            # An exchange has no state that a crash could damage, so always restart it.
            ref = self._spawn(
                create_actor, f"exchange {name!r} in {vhost!r}", fallback=create_actor
            )
            self._exchanges[vhost, name] = ref
        return ref

    def _return_to_old_broker(self, vhost: str, batch: PublishBatch) -> bool:
        """During a move, take a batch that no queue here gets, such as a reply."""
        model, key = self.catalog.model, batch.routing_key
        queue = model.queue(vhost, RETURN_QUEUE)
        if (
            queue is None
            or model.parameter(vhost, "shovel", RETURN_QUEUE) is None
            or key == TASK_OUTCOMES_ROUTING_KEY
            # After a return, the sender can declare the queue, unless a broker has named it.
            or (batch.mandatory and (batch.is_forwarded or not key.startswith("amq.")))
        ):
            return False
        exchange = model.exchange(vhost, batch.exchange)
        # A link may have brought the batch from that exchange at the old broker.
        if batch.exchange and (batch.is_forwarded or exchange is None or exchange.internal):
            return False
        batch.pending_queue_count = batch.queue_count = 1
        if (ref := self.queue(queue.uid)) is None or not tell(ref, batch):
            batch.on_queue_done(accepted=0)
        return True

    def _routing_reasons(self, vhost: str, batch: PublishBatch) -> Mapping[str, str]:
        """Return, for each destination queue of `batch`, the bindings that route it there."""
        router = self._routers.router(vhost, batch.exchange)
        if router is None:
            return {}
        headers = headers_of(batch.records[0]) if router.routes_per_message else {}
        alternate = self.policies.alternate_exchange
        routes = explain_routing(
            self._routers,
            router,
            batch.routing_key,
            headers,
            alternate=alternate,
            cc_keys=batch.cc_keys,
        )
        return describe_routes(routes, decode_arguments)

    def queue(self, uid: int) -> Ref[QueueMessage] | None:
        """Return the actor of a queue, or None if there is no queue with this uid."""
        ref = self.queue_actors.get(uid)
        if ref is None:
            queue = self.catalog.model.queue_by_uid(uid)
            if queue is None:
                return None
            log, actor_state = (
                self.logs.log_for(queue),
                self._actor_states.setdefault(uid, QueueActorState()),
            )
            actor_state.features = self.queue_features(queue)

            def quarantine(error: Exception) -> QuarantinedQueue:
                failure = self._quarantine_errors[uid] = QueueFailed(
                    f"queue '{queue.name}' in vhost '{queue.vhost}' has crashed and failed to "
                    f"restart: {error!r}"
                )
                try_again = partial(self._restart_quarantined, uid)
                return QuarantinedQueue(
                    uid, failure, log=log, context=self, actor_state=actor_state, restart=try_again
                )

            ref = self.queue_actors[uid] = self._spawn(
                lambda: QueueActor(
                    uid,
                    log=log,
                    context=self,
                    actor_state=actor_state,
                ),
                f"queue {queue.name!r} in {queue.vhost!r}",
                fallback=quarantine,
            )
            if queue.shard and is_history_queue(queue.name):
                tell(self._idle_reaper, (uid, ref, actor_state))
        return ref

    @cached_property
    def _idle_reaper(self) -> Ref[WatchedQueue | None]:
        def create_actor(_: Exception | None = None) -> IdleQueueReaper:
            return IdleQueueReaper(self._timers, self._stop_idle_queue)

        return self._spawn(create_actor, "retiring of idle queues", fallback=create_actor)

    def _stop_idle_queue(self, uid: int, ref: Ref[QueueMessage]) -> None:
        """Stop the actor of an idle queue, unless it was replaced or is quarantined."""
        if self.queue_actors.get(uid) is ref and uid not in self._quarantine_errors:
            del self.queue_actors[uid], self._actor_states[uid]
            tell(ref, ReleaseMemory())
            ref.close()

    def _restart_quarantined(self, uid: int) -> None:
        """Restart the actor of a quarantined queue."""
        self._quarantine_errors.pop(uid, None)
        ref = self.queue_actors.pop(uid, None)
        if ref is not None:
            ref.close()
        restarted = self.queue(uid)
        if restarted is not None:
            tell(restarted, LeaderTimerFired())

    def routes_per_message(self, vhost: str, exchange: str) -> bool:
        """Return whether an exchange may route messages with the same key differently."""
        router = self._routers.router(vhost, exchange)
        return router is not None and router.routes_per_message

    def route(self, vhost: str, exchange: str, routing_key: str) -> tuple[Queue, ...]:
        """Return the queues to which an exchange routes a message that has no headers."""
        router = self._routers.router(vhost, exchange)
        return () if router is None else router.route(routing_key, dict)

    def forget_connection(self, connection: Ref[ConnectionMessage]) -> None:
        """Remove all consumers of a connection that has crashed."""
        for uid, actor_state in self._actor_states.items():
            ref = self.queue(uid)
            for consumer in actor_state.consumers.values():
                if ref is not None and consumer.connection is connection:
                    tell(ref, Detach(consumer))
        self.reply_router.forget_connection(connection)

    def consumer(self, uid: int, consumer_number: int) -> LocalConsumer | None:
        """Return a local consumer of a queue by its number, or None if it no longer exists."""
        actor_state = self._actor_states.get(uid)
        return None if actor_state is None else actor_state.consumers.get(consumer_number)

    def consumers(self, uid: int) -> list[LocalConsumer]:
        """Return all consumers of a queue on this node."""
        actor_state = self._actor_states.get(uid)
        return [] if actor_state is None else list(actor_state.consumers.values())

    def actor_states(self) -> Collection[QueueActorState]:
        """Return the state objects of all running queue actors."""
        return self._actor_states.values()

    def queue_state(self, uid: int) -> QueueState | None:
        """Return this node's replica of a queue's state, or None if it has no replica."""
        queue = self.catalog.model.queue_by_uid(uid)
        return None if queue is None else self.logs.state(queue)

    def queue_balance(self, uid: int) -> Balance:
        """Return a queue's balance. Only its leader knows which messages aren't ready."""
        state, leader = self.queue_state(uid), self.running_leader(uid)
        if state is None:
            return Balance()
        unready = {} if leader is None or not state.live_count else leader.count_unready()
        ready = max(state.live_count - sum(unready.values()), 0)
        return state.totals().to_balance({"ready": ready, **unready})

    def quarantine_reason(self, uid: int) -> QueueFailed | None:
        """Return why a queue is quarantined on this node, or None if it isn't."""
        return self._quarantine_errors.get(uid)

    def dead_letter_cycles(self, uid: int) -> int:
        """Return how many of a queue's dead letters this node dropped because of a cycle."""
        actor_state = self._actor_states.get(uid)
        return 0 if actor_state is None else actor_state.dead_letter_cycle_count

    def unacked_count(self, uid: int) -> int:
        """Return the number of unacknowledged messages in a queue that this node leads."""
        actor_state = self._actor_states.get(uid)
        return 0 if actor_state is None else actor_state.unacked

    def running_leader(self, uid: int) -> LeaderStatus | None:
        """Return a queue's leader for inspection, if it runs here. This wakes no actor."""
        actor_state = self._actor_states.get(uid)
        return None if actor_state is None else actor_state.leader

    def has_consumers(self, uid: int) -> bool:
        """Return whether a queue that this node leads has a consumer."""
        leader = self.running_leader(uid)
        return leader is not None and leader.subscribed_count > 0

    def wants_messages(self, uid: int) -> bool:
        """Return whether a queue that this node leads is empty, and has an idle consumer."""
        actor_state = self._actor_states.get(uid)
        leader = None if actor_state is None else actor_state.leader
        return leader is not None and leader.wants_messages

    def actor_counts(self) -> tuple[int, int]:
        """Return how many exchange and queue actors there are."""
        return len(self._exchanges), len(self.queue_actors)

    # The `QueueContext` interface, used by queue actors

    def peers(self) -> Collection[int]:
        """Return the nodes to which this node is connected."""
        return self._links.up_nodes

    def known_nodes(self) -> Collection[int]:
        """Return all other nodes, whether they are connected or not."""
        return self._links.known_nodes

    def revoke_leases(self, nodes: Collection[int], on_ended: Callable[[], None]) -> None:
        """Call back once these nodes can't forward the deliveries that they have now."""
        self._links.delivery_leases.revoke(nodes, on_ended)

    def send_to_peer(
        self, node: int, uid: int, message: LinkMessage, *, is_urgent: bool = True
    ) -> bool:
        """Send `message` to another node, addressed to the actor of queue `uid`."""
        return self._links.send(NodeId(node), PEER_CHANNEL, (uid, message), is_urgent=is_urgent)

    def is_congested(self, node: int) -> bool:
        """Return whether the link to a node is so backed up that deliveries should wait."""
        return self._links.is_congested(NodeId(node))

    def convert_stream_message(
        self, stream: str, message: bytes, filter_value: str | None, sender: AllowedUserId
    ) -> bytes:
        """Return the stored form of a message that was published with the stream protocol."""
        return self._record_of(stream, message, filter_value, sender)

    def now_ms(self) -> int:
        """Return the cluster's time in milliseconds."""
        return self._wall_clock_ms()

    def after(self, delay_s: float, ref: Ref[M], message: M) -> Timer:
        """Send `message` to `ref` after `delay_s` seconds."""
        return self._timers.send_after(delay_s, ref, message)

    def cluster_format(self) -> int:
        """Return the data format version that the cluster has agreed on."""
        return self.catalog.model.format

    def supports_format(self, version: int) -> bool:
        """Return whether the cluster uses this format or a newer one."""
        return self.catalog.model.format >= version

    def compile_selector(self, source: bytes) -> Selector:
        """Compile the selector of a consumer."""
        return self._compile_selector(source, self._wall_clock_ms)

    def park_dead_letter(self, vhost: str, letter: DeadLetter) -> bool:
        """Store an unroutable dead letter in the parking queue. Return False if it isn't stored.

        If it is stored, the dead letter's completion callback runs a second time.
        """
        return self.parking.park(vhost, letter)

    def leads_back(self, target: QueueFeatures, letter: DeadLetter) -> bool:
        """Return whether queues with limits would pass `letter` from `target` to its source."""
        path, seen = [(target, letter.routing_key)], set[int]()
        for features, old_key in path:
            exchange, key = features.dead_letter_exchange, features.dead_letter_routing_key
            router = None if exchange is None else self._routers.router(features.vhost, exchange)
            if router is None or features.limit is None:
                continue
            key = old_key if key is None else key
            for queue in router.route(key, partial(headers_of, letter.records[0])):
                if queue.uid == letter.source:
                    return True
                if queue.uid not in seen and len(seen) < LOOP_QUEUES_MAX:
                    seen.add(queue.uid)
                    path.append((self.queue_features(queue), key))
        return False

    def move_destination(self, source: int, uid: int) -> MoveDestination | None:
        """Return queue `uid` as the destination for messages moved from queue `source`.

        Return None if either queue doesn't exist.
        """
        model = self.catalog.model
        queue, ref, origin = model.queue_by_uid(uid), self.queue(uid), model.queue_by_uid(source)
        if queue is None or ref is None or origin is None:
            return None
        is_in_same_log = queue.shard != 0 and queue.shard == origin.shard
        return MoveDestination(uid, ref, self.queue_features(queue), is_in_same_log)

    def is_delay_queue_needed(self, uid: int) -> bool:
        """Return whether a delay queue has messages, or its exchange exists."""
        queue, state = self.catalog.model.queue_by_uid(uid), self.queue_state(uid)
        return bool(state and state.live_count) or (
            queue is not None and is_needed_by_exchange(self.catalog.model, queue)
        )

    def report_lost_queue(self, queue: Queue) -> None:
        """Report that a transient queue was deleted because its node is gone."""
        if not (queue.exclusive or queue.auto_delete or declared_kind(queue)):
            self.drops.report(queue, "lost", 0)  # Only that node knew the count.

    def delete_queue(self, uid: int, done: Callable[[object], None]) -> None:
        """Delete a queue that is not used any more."""
        queue = self.catalog.model.queue_by_uid(uid)
        if queue is not None:
            present = self.queue_balance(uid).present_by_state
            if count := present.get("ready", 0) + present.get("delayed", 0):
                self.drops.report(queue, "abandoned", count)
            self.catalog.submit(DeleteQueue(queue.vhost, queue.name, uid), done)
        else:
            done(None)

    def _spawn(
        self,
        create_actor: Callable[[], Actor[M]],
        name: str,
        *,
        fallback: Callable[[Exception], Actor[M]],
    ) -> Ref[M]:
        """Start an actor. While the node is stopping, return a closed address instead.

        Returning None would mean that the queue doesn't exist, so publishes to it would be
        confirmed.
        """
        try:
            return self._supervisor.spawn(create_actor, name, limit=MAILBOX_MAX, fallback=fallback)
        except ActorStopped:
            stopped: Ref[M] = Ref(name, high_watermark=1, limit=1)
            stopped.close()
            return stopped

    def _on_applied(self, uid: int, effects: list[Effect]) -> None:
        # This node leads the queue. Start its actor even if no local client uses it, because new
        # messages may exceed a limit or have a TTL.
        ref = self.queue(uid)
        if ref is not None:
            if self.role_changes.waiting:
                self.role_changes.handle_now(uid)  # An earlier leader must not get these effects.
            tell(ref, CommandsApplied(effects))

    def _tell_role_changed(self, uid: int) -> None:
        ref = self.queue_actors.get(uid)
        if ref is not None:
            state = self.queue_state(uid)
            has_messages = state is not None and state.live_count > 0
            ref.tell_in_background(RoleChanged(), is_first=has_messages)

    # The following methods are called by `CatalogFollower`.

    def queue_features(self, queue: Queue) -> QueueFeatures:
        """Return the features that a queue gets from its arguments and policies."""
        features = resolve_features(
            effective_arguments(self.catalog.model, queue),
            self.policies.queue_definition(queue),
            vhost=queue.vhost,
            name=queue.name,
            auto_delete=queue.auto_delete,
            durability=self._durability,
            default_delivery_limit=self.default_delivery_limit,
            system_kind=self.system_queues.get(queue.uid),
        )
        exchange = delaying_exchange(queue)
        return features if exchange is None else as_delay_queue(features, exchange)

    def refresh_features(self, uid: int) -> None:
        """Work out a running queue's features again, and wake its actor if they have changed."""
        self.outdated_features.discard(uid)
        queue, actor_state = self.catalog.model.queue_by_uid(uid), self._actor_states.get(uid)
        if queue and actor_state and (new := self.queue_features(queue)) != actor_state.features:
            actor_state.features = new
            tell(self.queue_actors[uid], ResumeWork())

    def call_when_current(self, callback: Callable[[], object]) -> None:
        """Call back, in order, once the catalog has every change that is answered now."""
        self.verifier.call_when_current(callback)

    def may_be_outdated(self, uid: int, features: QueueFeatures) -> bool:
        """Return whether an answered change might spare a message that `features` destroy."""
        actor_state, exchange = self._actor_states.get(uid), features.dead_letter_exchange
        if uid in self.outdated_features or (actor_state and actor_state.features is not features):
            return True
        return self.verifier.reads.is_needed and (
            features.has_lossy_policy
            # A policy may have added a dead-letter exchange.
            or (exchange is None and not features.stream and uid not in self.system_queues)
            or (exchange is not None and self.exchange(features.vhost, exchange) is None)
            or self._catalog_lease.is_expired()
        )

    def remove_exchange(self, vhost: str, name: str) -> None:
        """Stop the actor of a deleted exchange, unless it waits for the rest of the changes."""
        if (state := self.routing_states.get((vhost, name))) is not None and state.is_held:
            return
        if state is not None:
            del self.routing_states[vhost, name]
            before = self.deleted_exchanges.get(vhost, ExchangeBalance())
            self.deleted_exchanges[vhost] = before + state.balance
        ref = self._exchanges.pop((vhost, name), None)
        if ref is not None:
            ref.close()

    def remove_queue(self, uid: int) -> None:
        """Forget a deleted queue and stop its actor, which first notifies its clients."""
        self.drops.totals_before.pop(uid, None)
        self.logs.remove(uid)
        ref = self.queue_actors.pop(uid, None)
        self._actor_states.pop(uid, None)
        self._quarantine_errors.pop(uid, None)
        if ref is not None:
            tell(ref, QueueDeleted())
            tell(ref, ReleaseMemory())
            ref.close()

    def remove_deleted_exchanges(self) -> None:
        """Stop the actors of all exchanges that are no longer in the catalog."""
        model = self.catalog.model
        for vhost, name in list(self._exchanges):
            if model.exchange(vhost, name) is None:
                self.remove_exchange(vhost, name)
