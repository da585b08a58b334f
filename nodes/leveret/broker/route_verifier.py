"""Holds a confirm or a return until a majority has vouched for the catalog that routed it.

A batch goes to its queues at once, while a quorum read runs beside its replication. If the catalog
has changed by the time of the answer, the batch is routed again, to the queues that it has missed.
Nothing else is routed until then, so that those queues get their messages in order.

Spec: docs/decisions/0010-a-node-that-is-cut-off-waits-and-says-so.md.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Protocol

from leveret.actors import Pacer
from leveret.actors.pacing import SLICE_S, STEP_WORK_MAX, Deadline, Steps

from .publishing.batch import PublishBatch
from .routing.message_views import headers_of, properties_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from leveret.actors import Ref
    from leveret.catalog.model import Queue
    from leveret.catalog.quorum_reads import QuorumReads

    from .queues.logs.shard import Shard
    from .routing.router import Router, RouterRegistry


class RoutingExchange(Protocol):
    """The part of an exchange's `RoutingState` that the verifier uses."""

    vhost: str

    def hand_out(self, batch: PublishBatch, targets: deque[Queue], count: int) -> None:
        """Send a batch to the first `count` of its targets."""

    def complete_unroutable(self, batch: PublishBatch) -> None:
        """Return or drop a batch that no queue gets."""


class RouteVerifier:
    """The batches of one node that wait for a quorum read, in the order of their routing."""

    def __init__(
        self,
        reads: QuorumReads,
        routers: RouterRegistry,
        shards: Mapping[int, Shard],
        find_queue: Callable[[int], Ref[PublishBatch] | None],
    ) -> None:
        self.reads = reads
        self.routers = routers
        self._shards = shards
        self._find_queue = find_queue
        self.unverified: deque[tuple[int, PublishBatch, tuple[Queue, ...], RoutingExchange]] = (
            deque()
        )
        """Each batch with its round, and the queues to which it was routed."""
        self._version = 0
        """The oldest version of the routers that any of these batches has used."""
        self._callbacks: deque[tuple[int, Callable[[], object]]] = deque()
        self._rerouting: Steps[None] | None = None
        self._pacer = Pacer()
        reads.on_confirmed = self._release

    @property
    def is_behind(self) -> bool:
        """Whether routing must wait, because earlier batches may have missed a queue."""
        return self._version != self.routers.version and bool(self.unverified)

    def add(
        self, batch: PublishBatch, queues: tuple[Queue, ...], source: RoutingExchange, version: int
    ) -> None:
        """Keep a batch from completing. Call this before it is sent to `queues`."""
        leader = None
        for queue in queues:
            if queue.shard:
                leader = self._shards[queue.shard].leader
                break
        if version < self._version or not self.unverified:
            self._version = version
        batch.hurry_verification = self.reads.hurry
        self.unverified.append((self.reads.ask(leader), batch, queues, source))

    def call_when_current(self, callback: Callable[[], object]) -> None:
        """Call back, in order, once the catalog and all routes so far are known to be current."""
        if self.reads.is_needed or self.unverified or self._callbacks:
            self._callbacks.append((self.reads.ask(), callback))
        else:
            callback()

    def _release(self) -> None:
        if self._rerouting is not None:
            return
        unverified, confirmed = self.unverified, self.reads.confirmed_round
        while unverified and unverified[0][0] <= confirmed:
            if self._version != self.routers.version:
                self._rerouting = self._reroute_all()
                self._continue_rerouting()
                return
            _, batch, _, source = unverified.popleft()
            _finish(batch, source)
        while self._callbacks and self._callbacks[0][0] <= confirmed:
            self._callbacks.popleft()[1]()

    def _continue_rerouting(self) -> None:
        deadline = Deadline(SLICE_S)
        for _ in self._rerouting or ():
            if deadline.has_passed():
                self._pacer.defer(STEP_WORK_MAX, self._continue_rerouting)
                return
        self._rerouting = None
        self._release()

    def _reroute_all(self) -> Steps[None]:
        while self.unverified and self.unverified[0][0] <= self.reads.confirmed_round:
            _, batch, queues, source = self.unverified[0]
            parts = [batch]
            router = self.routers.router(source.vhost, batch.exchange)
            if router is not None and len(batch.records) > 1 and router.routes_per_message:
                parts = _Part.all_of(batch) if batch.queue_count else batch.split()
            for part in parts:
                part.hurry_verification = self.reads.hurry
                if router is not None:
                    yield from self._reroute(router, part, queues, source)
                _finish(part, source)
                yield
            self.unverified.popleft()

    def _reroute(
        self, router: Router, batch: PublishBatch, known: tuple[Queue, ...], source: RoutingExchange
    ) -> Steps[None]:
        record, uids = batch.records[0], {queue.uid for queue in known}
        for queues in self.routers.iter_routing(
            router,
            (batch.routing_key, *batch.cc_keys),
            partial(headers_of, record),
            partial(properties_of, record),
            stored_in=uids,
            identity=batch.identity,
        ):
            yield
            for queue in queues or ():
                if queue.uid in uids or queue.name in batch.excluded_queues:
                    continue
                if self._find_queue(queue.uid) is not None:
                    batch.queue_count += 1
                    batch.pending_queue_count += 1
                    source.hand_out(batch, deque([queue]), 1)
                    yield


def _finish(batch: PublishBatch, source: RoutingExchange) -> None:
    batch.hurry_verification = None
    if not batch.queue_count:
        source.complete_unroutable(batch)
    elif batch.pending_queue_count <= 0:
        batch.complete()


class _Part(PublishBatch):
    """One message of a batch that some queues have as a whole, while new ones choose by message."""

    __slots__ = ("position", "whole")
    position: int
    whole: PublishBatch

    @classmethod
    def all_of(cls, whole: PublishBatch) -> list[PublishBatch]:
        """Return the parts, for which `whole` now waits as it does for its queues."""
        parts = whole.split(cls)
        for position, part in enumerate(parts):
            assert isinstance(part, cls)
            part.whole, part.position, part.queue_count = whole, position, whole.queue_count
        whole.pending_queue_count += len(parts)
        whole.hurry_verification = None
        return parts

    def complete(self) -> None:
        """Report the outcome to the whole batch."""
        self.whole.on_queue_refused([self.position] if self.is_refused else ())
