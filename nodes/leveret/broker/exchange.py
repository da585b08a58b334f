"""The actor of an exchange, which routes batches of publishes to queues."""

from __future__ import annotations

from collections import deque
from functools import partial
from operator import add
from typing import TYPE_CHECKING, Final

import msgspec

from leveret.actors import Actor, EndBatch, EndSlice, Latch, Pacer, tell
from leveret.actors.pacing import STEP_MESSAGES_MAX, STEP_WORK_MAX
from leveret.catalog.delay_queues import delaying_exchange

from .direct_reply_to import REPLY_PREFIX
from .publishing.batch import BatchReturned, PublishBatch
from .queues.dead_letters import DeadLetter
from .routing.message_views import headers_of, properties_of
from .routing.router import RoutingPaused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from leveret.actors import Ref
    from leveret.catalog.model import Queue

    from .catalog_lease import CatalogLease
    from .publishing.batch import ChannelIdentity
    from .queues.drops import RecentDrops
    from .route_verifier import RouteVerifier
    from .routing.router import Router, RoutingIterator


WORK_PER_QUEUE: Final = 20
"""The fixed cost, in microseconds, of sending a batch to one queue. Each message adds one."""
LARGE_MESSAGE_BYTES: Final = 8 * 1024
"""The batch size above which parsing headers counts as work, even for a single message."""
CLOSE_POLL_INTERVAL_S: Final = 0.5
"""How often an exchange that waits for the catalog checks whether it has to stop."""


class ExchangeBalance(msgspec.Struct, frozen=True):
    """Where the messages of one or more exchanges went: received = routed + returned + dropped."""

    received: int = 0
    routed: int = 0
    returned: int = 0
    dropped: int = 0

    @classmethod
    def of(cls, received: int, unroutable: int, returned: int) -> ExchangeBalance:
        """Return the balance for an exchange's counters."""
        return cls(received, received - unroutable, returned, unroutable - returned)

    def __add__(self, other: ExchangeBalance) -> ExchangeBalance:
        return ExchangeBalance(*map(add, *map(msgspec.structs.astuple, (self, other))))


class RoutingState:
    """An exchange's routing in progress, and its message counters.

    This object survives a crash of the actor, so that the restarted actor can reject the batch that
    was being routed.
    """

    __slots__ = (
        "_divert",
        "_drops",
        "backlog",
        "batch",
        "is_held",
        "publish_in",
        "publish_out",
        "returned",
        "sub_batches",
        "targets",
        "unroutable",
        "vhost",
    )

    def __init__(
        self,
        vhost: str = "/",
        drops: RecentDrops | None = None,
        divert: Callable[[PublishBatch], bool] | None = None,
    ) -> None:
        """`divert` is offered each unroutable batch of a client, and says whether it took it."""
        self._divert = divert
        self._drops = drops
        self.vhost = vhost
        self.batch: PublishBatch | None = None
        self.sub_batches: deque[PublishBatch] = deque()
        """The sub-batches of `batch` that haven't been sent to all of their queues yet."""
        self.targets: deque[Queue] = deque()
        """The queues that still have to receive the first sub-batch. Used only for large
        fan-outs."""
        self.backlog: deque[PublishBatch] = deque()
        """The batches that arrived while the routing of `batch` was paused."""
        self.is_held = False
        """Whether batches wait for the catalog, in which the exchange may go and come back."""
        self.publish_in = 0
        self.publish_out = 0
        self.unroutable = 0
        self.returned = 0
        """The unroutable messages that went back to their publisher or their queue."""

    @property
    def balance(self) -> ExchangeBalance:
        """Where the messages went that the exchange has received on this node."""
        return ExchangeBalance.of(self.publish_in, self.unroutable, self.returned)

    def count_routed(self, batch: PublishBatch, queue_count: int) -> None:
        """Record that `batch` is about to be sent to `queue_count` queues."""
        self.publish_in += len(batch.records)
        self.publish_out += len(batch.records) * queue_count
        batch.pending_queue_count = batch.queue_count = queue_count
        if queue_count > 1:
            batch.charge_fan_out(queue_count)

    def complete_unroutable(self, batch: PublishBatch) -> None:
        """Return or drop a batch that no queue gets."""
        if self._divert is not None and type(batch) is PublishBatch and self._divert(batch):
            self.publish_out += len(batch.records)
            return
        self.unroutable += len(batch.records)
        batch.is_dropped = True
        # The source queue decides what becomes of a dead letter, and counts it.
        if batch.mandatory or isinstance(batch, DeadLetter):
            self.returned += len(batch.records)
        elif self._drops is not None:
            self._drops.on_unroutable(self.vhost, batch)
        if batch.mandatory:
            tell(batch.connection, BatchReturned(batch))
        if isinstance(batch, DeadLetter):
            batch.is_unroutable = not (batch.cycle_count or batch.stored_in_queues)
        batch.complete()


class ExchangeActor(Actor[PublishBatch]):
    """Routes batches of publishes to queue actors.

    The routers are updated directly from the catalog, so a publish that follows a bind-ok always
    sees the new binding.
    """

    __slots__ = (
        "_find_queue",
        "_get_router",
        "_held_count",
        "_is_rejecting",
        "_lease",
        "_on_deleted",
        "_paused_routing",
        "_publish_reply",
        "_state",
        "_trace",
        "_verifier",
        "_version",
        "_work_done",
    )

    def __init__(
        self,
        get_router: Callable[[], Router | None],
        find_queue: Callable[[int], Ref[PublishBatch] | None],
        *,
        lease: CatalogLease | None = None,
        verifier: RouteVerifier | None = None,
        on_deleted: Callable[[], None] = lambda: None,
        state: RoutingState | None = None,
        publish_reply: Callable[[PublishBatch], None] | None = None,
        trace: Callable[[ChannelIdentity, PublishBatch, Iterable[str]], None] | None = None,
    ) -> None:
        """Create the actor.

        get_router: returns the exchange's router, or None if the exchange was deleted.
        find_queue: looks up a queue's actor by uid.
        lease: says when the routers may be outdated.
        verifier: holds confirms until the routers are known to be current.
        on_deleted: stops the actor if the exchange was deleted while it was held.
        state: the state left by the previous actor, after a crash.
        publish_reply: handles direct reply-to batches. Only the default exchange has this callback.
        trace: called for each traced batch, with the names of its destination queues.
        """
        self._get_router = get_router
        self._find_queue = find_queue
        self._lease = lease
        self._verifier = verifier
        self._version = 0
        """The routers' version when the routing of the current sub-batch began."""
        self._on_deleted = on_deleted
        self._held_count = 0
        """How many batches in the mailbox arrived before the last renewal of the lease began."""
        self._is_rejecting = False
        self._state = state or RoutingState()
        self._publish_reply = publish_reply
        self._trace = trace
        self._work_done = 0
        """Work units spent since this actor last yielded. Ordinary routing isn't counted."""
        self._paused_routing: RoutingIterator | None = None
        """The iterator that resumes routing the current sub-batch, or None if routing isn't
        paused."""

    def start(self) -> None:
        """Reject the batch that was being routed when the previous actor crashed.

        Its publisher is still waiting for a confirm.
        """
        state = self._state
        batch = state.batch
        if batch is None:
            return
        while state.targets:
            state.sub_batches[0].copy_for_queue(state.targets.popleft().name).on_queue_done(
                accepted=0
            )
        while state.sub_batches:
            part = state.sub_batches.popleft()
            # A sub-batch that was sent to queues is completed by those queues.
            if not part.queue_count and part.hurry_verification is None:
                part.accepted_count = 0
                part.complete()
        batch.finish_routing()
        state.batch = None
        for waiting in state.backlog:
            self.ref.tell(waiting)
        state.backlog.clear()

    def receive(self, batch: PublishBatch) -> None:
        """Route a batch, message by message if routing depends on more than the key.

        If the work budget runs out, the actor sends itself the batch to resume later. Newer batches
        wait until it is finished.
        """
        state, verifier = self._state, self._verifier
        if verifier and verifier.unverified and verifier.is_behind and not self._is_rejecting:
            verifier.call_when_current((is_current := Latch()).open)
            raise self._hold(batch, is_current)
        if self._held_count:
            self._held_count -= 1
        elif self._lease is not None and self._lease.is_expired() and not self._is_rejecting:
            self._held_count = self.ref.queued + 1
            raise self._hold(batch, self._lease.renew())
        if self._is_rejecting and batch is not state.batch:
            batch.reject()
            return
        if state.batch is not None and batch is not state.batch:
            state.backlog.append(batch)
            return
        while True:
            if self._route_step(batch):
                state.batch = None
                if not state.backlog:
                    break
                batch = state.batch = state.backlog.popleft()
            if self._work_done >= STEP_WORK_MAX:
                self._work_done = 0
                # If this fails, the exchange was deleted, so finish the batch without yielding.
                if tell(self.ref, batch):
                    if self._paused_routing is not None:
                        raise EndSlice(partial(Pacer().wait, STEP_WORK_MAX))
                    raise EndBatch
        if self._work_done >= STEP_WORK_MAX:
            self._work_done = 0
            raise EndBatch

    def _hold(self, batch: PublishBatch, is_current: Latch) -> EndSlice:
        self._state.is_held = True
        self.ref.push_front(batch)
        return EndSlice(partial(self._wait_for_catalog, is_current))

    async def _wait_for_catalog(self, is_current: Latch) -> None:
        """Hold the mailbox until the routers are current. Reject it if the exchange has stopped."""
        while not (self.ref.is_closed or await is_current.wait(CLOSE_POLL_INTERVAL_S)):
            pass
        self._state.is_held = False
        if not self.ref.is_closed and self._get_router() is None:
            self._on_deleted()
        self._is_rejecting = self.ref.is_closed

    def _route_step(self, batch: PublishBatch) -> bool:
        """Start or resume routing a batch. Return whether all of its queues have received it."""
        state = self._state
        state.batch = batch
        router = self._get_router()
        if not state.sub_batches:
            if router is None:
                if self._verify(batch, ()):
                    state.publish_in += len(batch.records)
                    batch.finish_routing()
                else:
                    batch.complete_unrouted()
                return True
            if self._publish_reply is not None and batch.routing_key.startswith(REPLY_PREFIX):
                self._publish_reply(batch)
                batch.finish_routing()
                return True
            state.sub_batches.append(batch)
            is_large = batch.size_bytes > LARGE_MESSAGE_BYTES
            if (is_large or len(batch.records) > 1) and router.routes_per_message:
                # This is the cost of parsing the headers.
                self._work_done += batch.size_bytes // 64
                if len(batch.records) > 1:
                    state.sub_batches = deque(batch.split())
        while state.sub_batches:
            part = state.sub_batches[0]
            if not state.targets:
                if router is None:
                    self._paused_routing = None
                    if self._verify(part, ()):
                        state.publish_in += len(part.records)
                    else:
                        part.complete()
                else:
                    self._route_batch(router, part)
                    if self._paused_routing is not None:
                        self._work_done = STEP_WORK_MAX
                        return False
            while state.targets:
                if self._work_done >= STEP_WORK_MAX:
                    return False
                target = state.targets[0]
                ref, queue_batch = self._find_queue(target.uid), part.copy_for_queue(target.name)
                state.targets.popleft()  # only now, so that `start` finds it after a crash
                if ref is None and not delaying_exchange(target):
                    queue_batch.on_queue_deleted()
                elif ref is None or not tell(ref, queue_batch):
                    queue_batch.on_queue_done(accepted=0)
                self._work_done += WORK_PER_QUEUE + len(part.records)
            state.sub_batches.popleft()
            if self._work_done >= STEP_WORK_MAX and state.sub_batches:
                return False
        batch.finish_routing()
        return True

    def _verify(self, batch: PublishBatch, queues: tuple[Queue, ...]) -> bool:
        """Give the batch to the verifier. Return False if that isn't needed."""
        if batch.needs_verification and self._verifier and self._verifier.reads.is_needed:
            self._verifier.add(batch, queues, self._state, self._version)
            return True
        return False

    def _route_batch(self, router: Router, batch: PublishBatch) -> None:
        """Send a batch to its queues. If routing pauses, set `_paused_routing` and return early."""
        if self._paused_routing is None:
            self._version = self._verifier.routers.version if self._verifier else 0
            record = batch.records[0]
            headers, properties = partial(headers_of, record), partial(properties_of, record)
            try:
                destinations = router.route(
                    batch.routing_key,
                    headers,
                    properties,
                    cc_keys=batch.cc_keys,
                    identity=batch.identity,
                    may_pause=True,
                )
            except RoutingPaused as paused:
                self._paused_routing = paused.walk
                return
        elif (found := next(self._paused_routing)) is None:
            return
        else:
            destinations, self._paused_routing = found, None
            self._work_done = STEP_WORK_MAX  # The next batch may have to wait for the verifier.
        if batch.excluded_queues:
            routed = len(destinations)
            destinations = tuple(
                queue for queue in destinations if queue.name not in batch.excluded_queues
            )
            batch.on_queues_excluded(routed - len(destinations))
        if len(destinations) > STEP_MESSAGES_MAX // WORK_PER_QUEUE:
            self._state.targets.extend(destinations)
            queues: list[tuple[str, Ref[PublishBatch]]] = []
            target_count = len(destinations)
        else:
            queues = [
                (queue.name, ref)
                for queue in destinations
                if (ref := self._find_queue(queue.uid)) is not None
            ]
            target_count = len(queues)
        if batch.firehose_origin is not None and self._trace is not None:
            self._trace(batch.firehose_origin, batch, [queue.name for queue in destinations])
        self._state.count_routed(batch, target_count)
        if not self._verify(batch, destinations) and not target_count:
            self._state.complete_unroutable(batch)
        if target_count > 1:
            self._work_done += target_count + len(batch.cc_keys)
        for name, ref in queues:
            queue_batch = batch.copy_for_queue(name)
            if not tell(ref, queue_batch):
                # The queue exists but its actor doesn't, so the node is stopping. Reject the batch.
                queue_batch.on_queue_done(accepted=0)
