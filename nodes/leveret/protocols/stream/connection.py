"""The actor of a stream connection: its publishers and subscriptions.

It has one channel, but only so that it is counted and listed like the connections of other
protocols. Messages don't pass through this channel, or through the queue's actor.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from leveret.actors import tell
from leveret.amqp import errors
from leveret.broker.access import LoginRefused
from leveret.broker.channels.descriptions import ConsumerDescription
from leveret.broker.channels.telling import tell_queue
from leveret.broker.connections.descriptions import Describe
from leveret.broker.connections.dialect import Dialect
from leveret.broker.connections.messages import HungUp
from leveret.broker.connections.one_channel import OneChannelConnection
from leveret.broker.publishing.run import MESSAGE_BYTES
from leveret.broker.queues.messages import (
    Attach,
    Detach,
    LeaderChanged,
    LocalConsumer,
    StreamPosition,
)
from leveret.broker.queues.replicated import stream_commands
from leveret.broker.queues.replicated.stream_state import Member
from leveret.broker.stream_arguments import SEQUENCE
from leveret.consensus import Durability

from . import codec, frames
from .descriptions import DescribeStreams
from .frames import Code, Refused
from .login import Codec, Login
from .publisher import Publisher
from .reading import LARGE_CHUNK_BYTES, is_set
from .requests import Requests
from .subscription import Subscription, Turns

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from leveret.broker.access import Right
    from leveret.broker.connections.conversation import Conversation
    from leveret.broker.connections.one_channel import Then
    from leveret.catalog.model import Queue

    from .hub import Hub

log = logging.getLogger(__name__)

TURN_BYTES: Final = 256 * 1024
"""What a connection delivers before other actors have their turn."""
READ_BYTES_MAX: Final = 512 * 1024
"""A connection reads at most this much at once. More wouldn't fit into the processor's cache."""
REPAIR_WAIT_S: Final = 0.1
UPDATE_WITHIN_S: Final = 60.0
"""How long a client may take to answer a consumer update. Its group waits meanwhile."""
NEVER: Final = (SEQUENCE, 1 << 62)
"""The position of a consumer that the stream's leader only counts."""
_SMALL: Final = frozenset({frames.Heartbeat, frames.Credit})


class Replied(NamedTuple):
    """From a shard: it has applied a command of this connection."""

    then: Callable[[object], None] | None
    size_bytes: int
    reply: object


class Look:
    """From a shard or the connection itself: there may be something to deliver."""


class Check:
    """From the hub: streams may have been deleted, or become unavailable."""


class Overdue(NamedTuple):
    """From the timer: the client should have answered this consumer update by now."""

    correlation: int


class StreamConnection(OneChannelConnection[None]):
    """See the module."""

    finishes_work = True
    heartbeat_frame = codec.HEARTBEAT

    def __init__(self, conversation: Conversation[Codec], *, hub: Hub, is_tls: bool) -> None:
        super().__init__(conversation)
        self._hub = hub
        self._codec = conversation.protocol
        host = self.session.place.rpartition(" -> ")[2].rpartition(":")[0]
        self._requests = Requests(hub, self.rights, self.vhost, host=host, is_tls=is_tls)
        self.chunk_bytes_max = min(self.frame_max or codec.FRAME_MAX, codec.FRAME_MAX) - 64
        self.publishers: dict[int, Publisher] = {}
        self.subscriptions: dict[int, Subscription] = {}
        self._gathering: dict[Publisher, None] = {}
        self._durabilities: dict[int, Durability] = {}
        self._deliver_version = 1
        self._correlation = 0
        self._submitted = 0
        """Commands that the shards haven't applied yet."""
        self._will_look = False
        self._is_deferred = False
        """Its deliveries are expensive, and wait for their next slice."""
        self._closing: frames.Close | None = None

    def receive(self, message: object) -> None:
        """Handle one message."""
        match message:
            case Replied():
                self._submitted -= 1
                self.flow.taken(message.size_bytes)
                if message.then is not None and self._is_open:
                    message.then(message.reply)
            case Look():
                self._will_look = False
            case Check():
                self._check()
            case LeaderChanged():
                if any(one.consumer is message.consumer for one in self.subscriptions.values()):
                    tell_queue(self, message.uid, Attach(message.consumer, again=True))
            case Describe():
                consumers = [
                    ConsumerDescription(one.queue.uid, one.consumer.tag or "", False, 0, 0, False)
                    for one in self.subscriptions.values()
                ]
                channels, is_held = self._channels.values(), self._is_held()
                message.answer_for(channels, is_open=self._is_open, is_held=is_held, more=consumers)
            case DescribeStreams():
                publishers = [one.describe() for one in self.publishers.values()]
                message.reply((publishers, [one.describe() for one in self.subscriptions.values()]))
            case Overdue():
                if self._asked(message.correlation) is not None:
                    reason = f"no answer to a consumer update within {UPDATE_WITHIN_S:.0f} s"
                    self._close(Code.PRECONDITION_FAILED, reason)
            case _:
                super().receive(message)

    def flush(self) -> Coroutine[Any, Any, None] | None:
        """Submit what was published, deliver what is new, and send it all."""
        if self._gathering:
            self._submit_gathered()
        if self.subscriptions and not self._is_deferred:
            if self._delivery_pacer.must_wait(TURN_BYTES):
                self._is_deferred = True
                self._delivery_pacer.defer(TURN_BYTES, self._resume)
            else:
                with self._delivery_pacer.timing(TURN_BYTES):
                    self._deliver()
        if self._closing is not None and not self._submitted and self._is_open:
            self.send(codec.response(self._closing))
            self._close_after_send()
        return super().flush()

    # What the client says

    def _must_wait(self, event: object) -> bool:
        return True

    def _kept_bytes(self, event: object) -> int:
        if isinstance(event, frames.Publish):
            return MESSAGE_BYTES + event.size_bytes
        return MESSAGE_BYTES if type(event) in _SMALL else frames.size_of(event)

    def _take(self, event: object) -> None:
        match event:
            case frames.Publish():
                self._publish(event)
            case frames.Credit():
                subscription = self.subscriptions.get(event.subscription)
                if subscription is not None:
                    subscription.credit += event.credit
                else:
                    fields = codec.u16(Code.NO_SUBSCRIPTION), codec.u8(event.subscription)
                    self.send(codec.frame(frames.RESPONSE | event.KEY, *fields))
            case frames.Request():
                self._submit_gathered()
                self._request(event)
            case frames.StoreOffset():
                self._store_offset(event)
            case frames.ConsumerUpdateAnswer():
                turns = self._asked(event.correlation)
                if turns is not None:
                    turns.answered(event.spec)
            case Refused():
                self._close(event.code, str(event))
            case HungUp():
                self._end()

    def _request(self, request: frames.Request) -> None:
        match request:
            case frames.Open() if not self._is_open:
                self._opened(request)
            case frames.Close():
                # The answer waits for the shards, so the client's next connection sees everything.
                self._closing = request
                self._drop_subscriptions()
                self._close_soon()
            case frames.ExchangeCommandVersions():
                if any(key == frames.DELIVER and top >= 2 for key, _, top in request.versions):
                    self._deliver_version = 2
                self.send(codec.response(request, Code.OK, codec.COMMAND_VERSIONS))
            case frames.DeletePublisher():
                publisher = self.publishers.pop(request.publisher, None)
                if publisher is not None:
                    publisher.is_deleted = True
                self.send(codec.response(request, Code.OK if publisher else Code.NO_PUBLISHER))
            case frames.Unsubscribe():
                subscription = self.subscriptions.get(request.subscription)
                if subscription is not None:
                    self._drop_subscription(subscription)
                self.send(
                    codec.response(request, Code.OK if subscription else Code.NO_SUBSCRIPTION)
                )
            case _:
                self.work(self._refusing(request), size_bytes=self._kept_bytes(request))

    def _opened(self, request: frames.Open) -> None:
        if not self._open():
            return
        self._hub.listeners[self._check_soon] = None
        address = self._requests.address(self.services.directory.node)
        assert address is not None, "the node advertises its address before it accepts clients"
        properties = {"advertised_host": address.host, "advertised_port": str(address.port)}
        self.send(codec.response(request, Code.OK, codec.mapped(properties)))

    async def _refusing(self, request: frames.Request) -> Then:
        """Do the part of a request that has to wait, and return the part that the actor does."""
        try:
            match request:
                case frames.DeclarePublisher():
                    return await self._declare_publisher(request)
                case frames.Subscribe():
                    return await self._subscribe(request)
                case frames.SaslAuthenticate():
                    return await self._log_in_again(request)
            return partial(self.send, await self._requests.answer(request))
        except Refused as error:
            if error.code not in {Code.NO_OFFSET, Code.STREAM_EXISTS}:
                self._log_refusal(request, error)
            return partial(self.send, codec.response(request, error.code))

    def _log_refusal(self, request: frames.Frame, error: Refused) -> None:
        log.info(
            "refused a stream client's request",
            extra={
                "connection": self.session.name,
                "request": type(request).__name__,
                "reason": str(error),
            },
        )

    async def _log_in_again(self, request: frames.SaslAuthenticate) -> Then:
        assert self._codec.log_in_again is not None
        code = Code.OTHER_MECHANISM
        if request.mechanism == self.session.mechanism:
            try:
                user = await self._codec.log_in_again(request)
                code = Code.OK if user == self.user else Code.OTHER_USER
            except LoginRefused:
                code = Code.LOGIN_FAILED

        def answer() -> None:
            self.send(codec.response(request, code))
            if code is not Code.OK:
                self._close(code, "the client could not renew its login")

        return answer

    # Publishing

    async def _declare_publisher(self, request: frames.DeclarePublisher) -> Then:
        _check_reference(request.reference)
        queue = await self._requests.find(request.stream, "write")
        if request.publisher in self.publishers:
            raise Refused(
                Code.PRECONDITION_FAILED, "another publisher on this connection already has this id"
            )
        if request.reference and any(
            (one.reference, one.queue.uid) == (request.reference, queue.uid)
            for one in self.publishers.values()
        ):
            raise Refused(
                Code.PRECONDITION_FAILED,
                "this connection already has a publisher with the same name on this stream",
            )

        def declare() -> None:
            number = request.publisher
            self.publishers[number] = Publisher(self, number, request.reference, queue)
            self.send(codec.response(request))
            self._check()

        return declare

    def _publish(self, frame: frames.Publish) -> None:
        publisher = self.publishers.get(frame.publisher)
        if publisher is None:
            ids = frame.ids + frame.invalid
            self.send(codec.publish_error(frame.publisher, ids, Code.NO_PUBLISHER))
        else:
            publisher.publish(frame)
            self._gathering[publisher] = None

    def _submit_gathered(self) -> None:
        gathering, self._gathering = self._gathering, {}
        for publisher in gathering:
            publisher.submit()

    # Consuming

    async def _subscribe(self, request: frames.Subscribe) -> Then:
        queue = await self._requests.find_replica(request.stream)
        if request.subscription in self.subscriptions:
            raise Refused(
                Code.SUBSCRIPTION_ID_IN_USE,
                "another subscription on this connection already has this id",
            )
        used_bytes = sum(one.size_bytes for one in self.subscriptions.values())
        if used_bytes + frames.size_of(request) > self.flow.in_flight_bytes_max:
            raise Refused(
                Code.PRECONDITION_FAILED,
                "the properties of this connection's subscriptions exceed limits.in_flight_bytes",
            )
        properties, partition = request.properties, None
        if is_set(properties, "single-active-consumer"):
            if not properties.get("name"):
                raise Refused(
                    Code.PRECONDITION_FAILED,
                    "a subscription with 'single-active-consumer' also needs the property 'name'",
                )
            _check_reference(properties["name"])
            partition = 0
            if "super-stream" in properties:
                partitions = await self._requests.topology.partitions(properties["super-stream"])
                partition = partitions.index(queue.name) if queue.name in partitions else 0
        return partial(self._add_subscription, request, queue, partition)

    def _add_subscription(
        self, request: frames.Subscribe, queue: Queue, partition: int | None
    ) -> None:
        """partition: see `Group`; None if the subscription isn't a single active consumer."""
        directory, shard = self.services.directory, self._hub.shard_of(queue)
        consumer = LocalConsumer(
            number=directory.next_consumer_number(),
            connection=self.ref,
            channel=0,
            tag=f"stream.subid-{request.subscription}",
            no_ack=False,
            exclusive=False,
            prefetch=1,
            priority=0,
            stream=StreamPosition(NEVER),
        )
        subscription = Subscription(self, request, queue, shard, consumer)
        self.subscriptions[subscription.number] = subscription
        self.services.counters.consumers += 1
        tell_queue(self, queue.uid, Attach(consumer, again=True))
        shard.watch(queue.uid, self._look_soon)
        respond = partial(self.send, codec.response(request))
        if partition is None:
            subscription.start(request.spec)
            respond()
            self._check()
        else:
            member = Member(directory.node, directory.boot, consumer.number)
            subscription.turns = Turns(self, subscription, request.properties["name"], member)
            subscription.turns.join(partition, respond)

    def _drop_subscription(self, subscription: Subscription) -> None:
        del self.subscriptions[subscription.number]
        self.services.counters.consumers -= 1
        uid = subscription.queue.uid
        tell_queue(self, uid, Detach(subscription.consumer))
        if all(one.queue.uid != uid for one in self.subscriptions.values()):
            subscription.shard.unwatch(uid, self._look_soon)
        if subscription.turns is not None:
            subscription.turns.leave()

    def _drop_subscriptions(self) -> None:
        for subscription in list(self.subscriptions.values()):
            self._drop_subscription(subscription)

    def _look_soon(self) -> None:
        if not self._will_look:
            self._will_look = True
            tell(self.ref, Look())

    def _resume(self) -> None:
        self._is_deferred = False
        self._look_soon()

    def deliver_later(self) -> None:
        if not self._will_look:
            self._will_look = True
            self.services.timers.after(REPAIR_WAIT_S, self.ref, Look())

    def _deliver(self) -> None:
        budget_bytes = 0 if self._held.parts else TURN_BYTES
        for subscription in list(self.subscriptions.values()):
            if subscription.number not in self.subscriptions:
                continue
            if subscription.shard.is_visited or (
                subscription.turns is not None and not subscription.turns.look()
            ):
                self._lose(subscription.queue)
            elif budget_bytes > 0:
                budget_bytes = subscription.deliver(budget_bytes, version=self._deliver_version)
                if budget_bytes <= 0:
                    # The others come first in the next turn.
                    number = subscription.number
                    self.subscriptions[number] = self.subscriptions.pop(number)
                    self._look_soon()

    def _pass_gate(self) -> None:
        super()._pass_gate()
        if self.subscriptions:
            self._look_soon()  # nothing is delivered while frames wait for the disk

    def _store_offset(self, frame: frames.StoreOffset) -> None:
        try:
            _check_reference(frame.reference)
            self._requests.check(frame.stream, "read")
        except Refused as error:
            self._log_refusal(frame, error)
            return
        queue = self._requests.topology.known(frame.stream)
        if queue is not None:
            fields = queue.uid, frame.reference, frame.offset
            self.submit(queue, stream_commands.command(stream_commands.STORE_OFFSET, *fields))

    def _asked(self, correlation: int) -> Turns | None:
        for subscription in self.subscriptions.values():
            if subscription.turns is not None and subscription.turns.asked == correlation:
                return subscription.turns
        return None

    # For publishers and subscriptions; see `Host`

    def send(self, frame: bytes) -> None:
        self.out.append(frame)

    def send_stored(self, queue: Queue, *parts: bytes | memoryview) -> None:
        self._rests_on_disk |= self._durabilities.get(queue.uid, Durability.SYNCED).waits_for_sync
        self.out += parts

    def submit(
        self,
        queue: Queue,
        command: bytes,
        then: Callable[[object], None] | None = None,
        *,
        is_published: bool = False,
    ) -> None:
        ref, size_bytes = self.ref, MESSAGE_BYTES + len(command)

        def applied(reply: object) -> None:
            tell(ref, Replied(then, size_bytes, reply))

        self._submitted += 1
        self.flow.kept(size_bytes, is_published=is_published)
        durability = self._durabilities.get(queue.uid, Durability.SYNCED)
        # A large chunk gains nothing by waiting for others, so it is written during the last sync.
        if not durability.waits_for_sync or len(command) >= LARGE_CHUNK_BYTES:
            durability = durability.immediate
        self._hub.shard_of(queue).submit(command, applied, durability)

    def ask_consumer(self, subscription: int, *, is_active: bool) -> int:
        self._correlation += 1
        fields = codec.u32(self._correlation), codec.u8(subscription), codec.u8(is_active)
        self.send(codec.frame(frames.CONSUMER_UPDATE, *fields))
        self.services.timers.after(UPDATE_WITHIN_S, self.ref, Overdue(self._correlation))
        return self._correlation

    def count_published(self, messages: int) -> None:
        self.services.counters.published += messages
        self.services.counters.published_to_confirm += messages
        self.channel.counts.published += messages

    def count_confirmed(self, messages: int) -> None:
        self.services.counters.confirmed += messages
        self.channel.counts.confirmed += messages

    def count_delivered(self, queue: Queue, messages: int) -> None:
        self.services.counters.deliver(self.channel.counts, queue.uid, messages, is_held=False)

    # Failures and ends

    def _check_soon(self) -> None:
        tell(self.ref, Check())

    def _check(self) -> None:
        """Give up the streams that the client can't use any more, and follow their policies."""
        directory = self.services.directory
        used: dict[tuple[Queue, Right], None] = {
            **{(one.queue, "write"): None for one in self.publishers.values()},
            **{(one.queue, "read"): None for one in self.subscriptions.values()},
        }
        self._durabilities.clear()
        for queue, right in used:
            is_usable = self._hub.is_available(queue)
            try:
                self._requests.check(queue.name, right)
            except Refused:
                is_usable = False
            if is_usable and directory.catalog.model.queue_by_uid(queue.uid) is not None:
                self._durabilities[queue.uid] = directory.features(queue).durability
            else:
                self._lose(queue)

    def _lose(self, queue: Queue) -> None:
        """End the publishers and subscriptions of a stream, and tell the client to look it up."""
        publishers = [one for one in self.publishers.values() if one.queue.uid == queue.uid]
        subscriptions = [one for one in self.subscriptions.values() if one.queue.uid == queue.uid]
        for publisher in publishers:
            self.publishers.pop(publisher.number).is_deleted = True
        for subscription in subscriptions:
            self._drop_subscription(subscription)
        if publishers or subscriptions:
            fields = codec.u16(Code.NOT_AVAILABLE), codec.text(queue.name)
            self.send(codec.frame(frames.METADATA_UPDATE, *fields))

    def _close(self, code: Code, reason: str) -> None:
        """Ask the client to close the connection."""
        if self._is_running:
            self._log_failure(Refused(code, reason), 0)
            self.send(codec.close(code, reason))
            self._close_after_send()

    def on_connection_error(self, error: errors.AmqpError) -> None:
        """Hang up without a Close frame, like RabbitMQ: the JavaScript client crashes at one."""
        self._log_failure(error, 0)
        self._close_after_send()

    def _refused(self, error: errors.ProtocolError) -> None:
        self._close(Code.INTERNAL_ERROR, str(error))

    def _release(self) -> None:
        self._hub.listeners.pop(self._check_soon, None)
        self._submit_gathered()
        self._drop_subscriptions()
        self.publishers.clear()
        super()._release()


def _check_reference(reference: str) -> None:
    if len(reference.encode()) > frames.REFERENCE_BYTES_MAX:
        reason = f"a name must not have more than {frames.REFERENCE_BYTES_MAX} bytes"
        raise Refused(Code.PRECONDITION_FAILED, reason)


def stream(hub: Hub, *, is_tls: bool) -> Dialect:
    """Return what a node's listeners for the stream protocol speak."""
    actor = partial(StreamConnection, hub=hub, is_tls=is_tls)
    return Dialect("stream", Codec, partial(Login, hub=hub), actor, read_bytes_max=READ_BYTES_MAX)
