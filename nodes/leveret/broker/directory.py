"""The actors of this node by name: exchanges and queues come to be when somebody needs them.

It also is what queues' actors ask of their node.
"""

from __future__ import annotations

from collections import Counter
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, TypeVar

from leveret.actors import ActorStopped, Ref, tell
from leveret.catalog.commands import DeleteQueue
from leveret.catalog.model import Queue
from leveret.histories.records import is_history
from leveret.transport import NodeId, Peers

from .announcements.announcer import Announcer
from .announcements.firehose import Firehose
from .announcements.news import News
from .arguments import decode_arguments
from .exchange import ExchangeActor, Hand, headers_of
from .queues.features import features_of
from .queues.later_expiry import present_arguments
from .queues.links import CHANNEL, QueueLinks
from .queues.logs.last_messages import LastMessages
from .queues.logs.queue_logs import QueueLogs
from .queues.messages import Applied, Deleted, Detach, Farewell, FeaturesChanged, QueueFailed, Wake
from .queues.parking import Parking
from .queues.put_aside import PutAside
from .queues.queue import QueueActor
from .queues.retiring import Retiring
from .queues.seams import Desk, Destination
from .replies import ReplyDesk
from .routing.explaining import explain, reasons
from .tallies import Tallies
from .tracing.recorder import Recorder

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from leveret.actors import Actor, Supervisor, Timer, Timers
    from leveret.catalog import Catalog

    from .policies.in_force import Policies
    from .publishing.run import ConnectionMessage, PublishRun
    from .queues.dead_letters import DeadLetter, Reason
    from .queues.features import QueueFeatures
    from .queues.messages import LocalConsumer
    from .queues.protocol import OnLink
    from .queues.queue import QueueMessage
    from .queues.replicated.chunks import Sender
    from .queues.replicated.machine import Effect
    from .queues.replicated.state import QueueState
    from .queues.retiring import Watched
    from .queues.seams import Selector
    from .routing.router import Routers
    from .tracing.spans import Spans


MAILBOX_MAX: Final = 1 << 22
"""Messages in an actor's mailbox, at which senders would crash: far above what the windows of
publishers (see `flow`) and consumers let come together."""

M = TypeVar("M")


class Directory:
    """Finds and makes the actors; see the module."""

    def __init__(
        self,
        *,
        node: int,
        boot: int,
        catalog: Catalog,
        routers: Routers,
        policies: Policies,
        links: Peers,
        supervisor: Supervisor,
        timers: Timers,
        wall_clock_ms: Callable[[], int],
        compile_selector: Callable[[bytes, Callable[[], int]], Selector],
        record_of: Callable[[str, bytes, str | None, Sender], bytes],
        parks_dead_letters: bool = False,
        durability: str = "synced",
        trace_bytes: int = 0,
        spans: Spans | None = None,
    ) -> None:
        """durability: of queues for which nothing else says it.

        trace_bytes, spans: see `Recorder`.
        """
        self._record_of = record_of
        self._timers = timers
        self._compile_selector = compile_selector
        self._durability = durability
        self._wall_clock_ms = wall_clock_ms
        self.node = node
        self.boot = boot
        self.catalog = catalog
        self._routers = routers
        catalog.on_change(routers.apply, hears_bindings=True)
        self.policies = policies
        self._definitions: dict[int, Mapping[str, object]] = {}
        """What policies say for the queues that have an actor here, as those know it."""
        self.replies = ReplyDesk(node=node, links=links)
        self.announcer = Announcer(catalog, self.exchange)
        self.firehose = Firehose(catalog, self.announcer, node=node)
        self.recorder = Recorder(
            catalog,
            policies,
            links,
            node=node,
            reasons=self._reasons,
            now_ms=wall_clock_ms,
            memory_bytes=trace_bytes,
            spans=spans,
        )
        self.tallies = Tallies(catalog, links)
        self.parking = Parking(
            catalog,
            self.queue,
            node=node,
            boot=boot,
            is_on=parks_dead_letters,
            now_ms=wall_clock_ms,
        )
        self._links = links
        self._supervisor = supervisor
        self.awake: dict[int, Ref[QueueMessage]] = {}
        """The actors of queues that somebody had to do with, by uid."""
        self.logs = QueueLogs(
            node=node,
            boot=boot,
            links=links,
            send=self.send,
            applied=self._applied,
            now_ms=wall_clock_ms,
        )
        routers.is_led_here = self.logs.leads
        self.last_messages = LastMessages(links, self.logs.shards)
        self._exchanges: dict[tuple[str, str], Ref[PublishRun]] = {}
        self.hands: dict[tuple[str, str], Hand] = {}
        """Of the exchanges that have an actor here, with what they counted."""
        self.deaths: Counter[Reason] = Counter()
        """Messages that died in queues led here, and whose dead letters have arrived."""
        self._desks: dict[int, Desk] = {}
        self._failures: dict[int, QueueFailed] = {}
        """Why queues are put aside here, by uid."""
        self._consumer_number = 0
        self.is_draining = False
        """The node is about to stop; see `draining`."""
        self.takes_confirmed_acks = True
        self.confirmed_acks = 0
        """Requests to confirm acknowledgements that wait for the log."""
        self.version = 0
        """Grows when an exchange went or a permission changed: what was checked for publishes
        must be checked again."""
        QueueLinks(links, self.logs, catalog=catalog, queue=self.queue, awake=self.awake)
        # Behind the routers, which must know of a binding that is the first news it is to get.
        self.news = News(catalog, self.announcer, node=node, now_ms=wall_clock_ms)

    def next_consumer_number(self) -> int:
        """Return a number for a consumer of this node that no other has."""
        self._consumer_number += 1
        return self._consumer_number

    def exchange(self, vhost: str, name: str) -> Ref[PublishRun] | None:
        """Return the actor of an exchange, or None if there is no such exchange."""
        ref = self._exchanges.get((vhost, name))
        if ref is None and self.catalog.model.exchange(vhost, name) is not None:
            reply = None if name else partial(self.replies.publish, vhost)
            hand = self.hands[vhost, name] = Hand()

            def make(_: Exception | None = None) -> ExchangeActor:
                return ExchangeActor(
                    partial(self._routers.router, vhost, name),
                    self.queue,
                    hand=hand,
                    reply=reply,
                    trace=self.firehose.published,
                )

            # It has no state that could be wrong: it is made anew however often it crashes.
            ref = self._spawn(make, f"exchange {name!r} in {vhost!r}", heir=make)
            self._exchanges[vhost, name] = ref
        return ref

    def skip_exchange(self, vhost: str, run: PublishRun) -> bool:
        """Hand `run` to its queue, as its exchange's actor would; False if that has to decide.

        Most runs go to one queue that the key alone names.  The exchange must have had all that
        the channel published before.
        """
        router = self._routers.router(vhost, run.exchange)
        if router is None or run.copies or run.origin is not None:
            return False
        queue = router.only_queue(run.routing_key)
        ref = None if queue is None else self.queue(queue.uid)
        if ref is None:
            return False
        hand, count = self.hands[vhost, run.exchange], len(run.records)
        hand.came += count
        hand.went += count
        run.waiting = run.queues = 1
        run.is_told = run.is_routed = True
        if not tell(ref, run):
            run.answer(taken=0)
        return True

    def _reasons(self, vhost: str, run: PublishRun) -> Mapping[str, str]:
        """Return which bindings lead a run to each of its queues."""
        router = self._routers.router(vhost, run.exchange)
        if router is None:
            return {}
        headers = headers_of(run.records[0]) if router.routes_one_by_one else {}
        alternate = self.policies.alternate
        ways = explain(self._routers, router, run.routing_key, headers, alternate=alternate)
        return reasons(ways, decode_arguments)

    def queue(self, uid: int) -> Ref[QueueMessage] | None:
        """Return the actor of a queue, or None if the catalog has none of that uid."""
        ref = self.awake.get(uid)
        if ref is None:
            queue = self.catalog.model.queue_by_uid(uid)
            if queue is None:
                return None
            log, desk = self.logs.of(queue), self._desks.setdefault(uid, Desk())
            self._definitions[uid] = self.policies.definition(queue)

            def put_aside(error: Exception) -> PutAside:
                failure = self._failures[uid] = QueueFailed(
                    f"queue '{queue.name}' in vhost '{queue.vhost}' has crashed and failed to "
                    f"restart: {error!r}"
                )
                try_again = partial(self._try_again, uid)
                return PutAside(uid, failure, log=log, context=self, desk=desk, try_again=try_again)

            ref = self.awake[uid] = self._spawn(
                lambda: QueueActor(
                    uid, features=self.features(queue), log=log, context=self, desk=desk
                ),
                f"queue {queue.name!r} in {queue.vhost!r}",
                heir=put_aside,
            )
            if queue.shard and is_history(queue.name):
                tell(self._retiring, (uid, ref, desk))
        return ref

    @cached_property
    def _retiring(self) -> Ref[Watched | None]:
        def make(_: Exception | None = None) -> Retiring:
            return Retiring(self._timers, self._retire)

        return self._spawn(make, "retiring of idle queues", heir=make)

    def _retire(self, uid: int, ref: Ref[QueueMessage]) -> None:
        """End the actor of an idle queue, unless it was replaced or is quarantined."""
        if self.awake.get(uid) is ref and uid not in self._failures:
            del self.awake[uid], self._desks[uid], self._definitions[uid]
            tell(ref, Farewell())
            ref.close()

    def _try_again(self, uid: int) -> None:
        """Make a queue's actor anew that was put aside."""
        self._failures.pop(uid, None)
        ref = self.awake.pop(uid, None)
        if ref is not None:
            ref.close()
        again = self.queue(uid)
        if again is not None:
            tell(again, Wake())

    def routes_one_by_one(self, vhost: str, exchange: str) -> bool:
        """Say whether messages with one routing key may go to different queues from an exchange."""
        router = self._routers.router(vhost, exchange)
        return router is not None and router.routes_one_by_one

    def route(self, vhost: str, exchange: str, routing_key: str) -> tuple[Queue, ...]:
        """Return the queues to which an exchange routes a message that has no headers."""
        router = self._routers.router(vhost, exchange)
        return () if router is None else router.route(routing_key, dict)

    def forget_connection(self, connection: Ref[ConnectionMessage]) -> None:
        """Take out all consumers of a connection that has ended in a crash."""
        for uid, desk in self._desks.items():
            ref = self.queue(uid)
            for consumer in desk.consumers.values():
                if ref is not None and consumer.connection is connection:
                    tell(ref, Detach(consumer))
        self.replies.forget_connection(connection)

    def consumer(self, uid: int, number: int) -> LocalConsumer | None:
        """Return a consumer of a queue on this node, by its number; None if it has gone."""
        desk = self._desks.get(uid)
        return None if desk is None else desk.consumers.get(number)

    def consumers(self, uid: int) -> list[LocalConsumer]:
        """Return all consumers of a queue on this node."""
        desk = self._desks.get(uid)
        return [] if desk is None else list(desk.consumers.values())

    def desks(self) -> Collection[Desk]:
        """Return the desks of all queues that have an actor here."""
        return self._desks.values()

    def state(self, uid: int) -> QueueState | None:
        """Return this node's copy of a queue's state; None if it has none, or none yet."""
        queue = self.catalog.model.queue_by_uid(uid)
        return None if queue is None else self.logs.state(queue)

    def failure(self, uid: int) -> QueueFailed | None:
        """Return why a queue is put aside on this node; None if it is not."""
        return self._failures.get(uid)

    def cycles(self, uid: int) -> int:
        """Return how many dead letters of a queue this node dropped since they would go round."""
        desk = self._desks.get(uid)
        return 0 if desk is None else desk.cycles

    def unacked(self, uid: int) -> int:
        """Return how many messages consumers hold of a queue that this node leads."""
        desk = self._desks.get(uid)
        return 0 if desk is None else desk.unacked

    def depth(self) -> tuple[int, int]:
        """Return how many messages are ready, and how many consumers hold.

        Those of the queues that this node leads.  Costs a step a queue.
        """
        unacked = sum(desk.unacked for desk in self._desks.values())
        # What is being settled is in neither number, and the two are not of one moment.
        return max(self.logs.messages() - unacked, 0), unacked

    def queue_numbers(self) -> tuple[int, int]:
        """Return how many exchange and queue actors there are."""
        return len(self._exchanges), len(self.awake)

    # What queue actors ask of their node (`QueueContext`)

    def peers(self) -> Collection[int]:
        """Return the nodes whose links are there."""
        return self._links.up

    def send(self, node: int, uid: int, message: OnLink, *, is_urgent: bool = True) -> bool:
        """Tell the same queue's actor on another node."""
        return self._links.send(NodeId(node), CHANNEL, (uid, message), is_urgent=is_urgent)

    def is_congested(self, node: int) -> bool:
        """Whether so much is on its way to a node that deliveries should wait."""
        return self._links.congested(NodeId(node))

    def record_of(
        self, stream: str, message: bytes, filter_value: str | None, sender: Sender
    ) -> bytes:
        """Return the stored form of a message that was published with the stream protocol."""
        return self._record_of(stream, message, filter_value, sender)

    def now_ms(self) -> int:
        """Return the wall clock's time."""
        return self._wall_clock_ms()

    def after(self, delay_s: float, ref: Ref[M], message: M) -> Timer:
        """Tell `message` to `ref` in `delay_s` seconds."""
        return self._timers.after(delay_s, ref, message)

    def format(self) -> int:
        """Return the format that the cluster has agreed on."""
        return self.catalog.model.format

    def selector(self, source: bytes) -> Selector:
        """Compile the selector of a consumer."""
        return self._compile_selector(source, self._wall_clock_ms)

    def park(self, vhost: str, letter: DeadLetter) -> bool:
        """Keep a dead letter that no queue takes; it comes home again. False: it is not wanted."""
        return self.parking.park(vhost, letter)

    def destination(self, source: int, uid: int) -> Destination | None:
        """Return the queue to which messages of queue `source` may go; None if there is none."""
        model = self.catalog.model
        queue, ref, origin = model.queue_by_uid(uid), self.queue(uid), model.queue_by_uid(source)
        if queue is None or ref is None or origin is None:
            return None
        is_in_same_log = queue.shard != 0 and queue.shard == origin.shard
        return Destination(uid, ref, self.features(queue), is_in_same_log)

    def delete_queue(self, uid: int, done: Callable[[object], None]) -> None:
        """Delete a queue that is not used any more."""
        queue = self.catalog.model.queue_by_uid(uid)
        if queue is not None:
            self.catalog.submit(DeleteQueue(queue.vhost, queue.name, uid), done)
        else:
            done(None)

    def _spawn(
        self, make: Callable[[], Actor[M]], name: str, *, heir: Callable[[Exception], Actor[M]]
    ) -> Ref[M]:
        """Start an actor; while the node is stopping, return the address of one that has ended.

        None would say that there is no such queue, and what is published to it would be confirmed.
        """
        try:
            return self._supervisor.spawn(make, name, limit=MAILBOX_MAX, heir=heir)
        except ActorStopped:
            ended: Ref[M] = Ref(name, high=1, limit=1)
            ended.close()
            return ended

    def _applied(self, uid: int, effects: list[Effect]) -> None:
        # Here it is led: what came to it may be too much, or have its time, though nobody on this
        # node has had to do with the queue.
        ref = self.queue(uid)
        if ref is not None:
            tell(ref, Applied(effects))

    # What the catalog's follower has it do

    def features(self, queue: Queue) -> QueueFeatures:
        """Return what a queue's arguments and the policies in force make of it."""
        return features_of(
            present_arguments(self.catalog.model, queue),
            self.policies.definition(queue),
            vhost=queue.vhost,
            name=queue.name,
            auto_delete=queue.auto_delete,
            durability=self._durability,
        )

    def define(self, queue: Queue, definition: Mapping[str, object]) -> None:
        """Tell a queue's actor what policies say, if that is something else than before."""
        if definition != self._definitions[queue.uid]:
            self._definitions[queue.uid] = definition
            tell(self.awake[queue.uid], FeaturesChanged(self.features(queue)))

    def expires_otherwise(self, queue: Queue) -> None:
        """Tell a queue's actor that the queue has another expiry."""
        ref = self.awake.get(queue.uid)
        if ref is not None:
            tell(ref, FeaturesChanged(self.features(queue)))

    def end_exchange(self, vhost: str, name: str) -> None:
        """End the actor of an exchange that is deleted, if there is one."""
        self.hands.pop((vhost, name), None)
        ref = self._exchanges.pop((vhost, name), None)
        if ref is not None:
            ref.close()

    def end_queue(self, uid: int) -> None:
        """Forget a queue that is deleted; its actor tells those who wait for it."""
        self.logs.end(uid)
        ref = self.awake.pop(uid, None)
        self._desks.pop(uid, None)
        self._failures.pop(uid, None)
        self._definitions.pop(uid, None)
        if ref is not None:
            tell(ref, Deleted())
            tell(ref, Farewell())
            ref.close()

    def end_deleted(self) -> None:
        """End all that the catalog does not have any more."""
        model = self.catalog.model
        for vhost, name in list(self._exchanges):
            if model.exchange(vhost, name) is None:
                self.end_exchange(vhost, name)
        for uid in [uid for uid in self.awake if model.queue_by_uid(uid) is None]:
            self.end_queue(uid)
