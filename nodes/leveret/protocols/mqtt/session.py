"""The session of an MQTT client: its subscriptions, and the queues behind them.

A session that outlives its connection is a replicated queue and the queue's bindings, which have
the options of its subscriptions: so any node can go on with it.  Whoever has the session consumes
from the queue alone, which keeps two nodes from serving it at once.  It is made when there is
something to keep in it, as RabbitMQ does.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, TypeVar

import msgspec
import trio

from leveret.amqp import errors
from leveret.amqp.fields import Value, encode_table
from leveret.broker.access import Right
from leveret.broker.arguments import decode_arguments
from leveret.broker.channels.operations import asking, bindings, consumers, naming, queues
from leveret.broker.channels.state import ChannelState
from leveret.broker.clients.services import Services
from leveret.broker.clients.session import Session
from leveret.broker.connections.one_channel import Ended
from leveret.broker.queues.later_expiry import (
    EXPIRES,
    expiry_binding,
    is_expiry_binding,
    present_arguments,
)
from leveret.catalog.catalog import ChangeRefused
from leveret.catalog.commands import Bind, DeleteQueue, Unbind
from leveret.catalog.model import Queue

from .clients import Clients
from .deliveries import Deliveries, PublishEncoder
from .fields import Property
from .messages import header_of
from .naming import EXCHANGE, passing_queue, session_queue, shared_queue
from .packets import Connect, Subscribe, Unsubscribe, Will, Wish
from .reasons import MqttError, Reason, reason_of
from .retained import AT_ONCE, RetainedTopics, keep_retained
from .subscriptions import Subscription, Subscriptions, subscription_of
from .topics import key_of_topic, parse_filter

log = logging.getLogger(__name__)

T = TypeVar("T")

ALIASES_MAX: Final = 64
"""Topic aliases that a client may use."""

UNACKNOWLEDGED: Final = "qos0"
ACKNOWLEDGED: Final = "qos1"
SHARED_TAG: Final = "share "
"""Consumer tags; that of a shared subscription ends in its topic filter."""

GROUPS: Final = "amq.direct"
"""Where the bindings are that say to which groups a session belongs. Nobody publishes there with a
topic filter as the key."""

QOS_MAX_KEPT: Final = 1
"""Of a session that outlives its connection. Packet identifiers begin anew with each connection, so
at QoS 2 its client could take a new message for one that it has."""
WINDOW: Final = 100
"""Messages that a client of 3.1.1 gets before it acknowledges one."""
UNREAD_MAX: Final = 50_000
"""Messages that wait for a client without a session that stays; then the oldest are dropped, or one
that reads nothing would fill the node's memory. A limit of bytes would cost half as much again as
the message."""
SUBSCRIPTIONS_MAX: Final = 10_000
"""Of one client; each is a binding, which all nodes keep."""
SHARED_EXPIRY_MIN_S: Final = 60
"""How long the queue of a group stays without members, at the least."""
SESSION_FREE_WITHIN_S: Final = 20.0
"""How long a client waits for the end of its earlier connection, or of that one's node."""
ASK_AGAIN_S: Final = 0.1


class MqttSession:
    """What one client has, for as long as it is connected or longer."""

    deliveries: Deliveries
    """From CONNECT on."""

    def __init__(
        self,
        session: Session,
        services: Services,
        clients: Clients,
        retained: RetainedTopics,
        channel: Callable[[], ChannelState],
    ) -> None:
        """channel: gives the connection's, and raises when that has ended."""
        self._name = session.name
        self._vhost = session.vhost
        self._services = services
        self._clients = clients
        self._retained = retained
        self._channel = channel
        self.client_id = session.client_name
        self._mark = naming.unique(services.random_bytes(6))
        """In the names of the queues that go with the connection."""
        self.expiry_s = 0
        """How long it outlives the connection; 0: not at all."""
        self.is_kept = False
        """Whether its subscriptions are those of the session's queue, which nodes share."""
        self.subscriptions = Subscriptions()
        self._opening = trio.Lock()
        """For who declares a queue and begins to consume it."""
        self._under_way = 0
        """Subscriptions that are being added."""
        self._encoders: dict[str, PublishEncoder] = {}
        """By consumer tag."""

    def encoder_of(self, tag: str) -> PublishEncoder:
        """Return what writes the messages of a consumer."""
        encoder = self._encoders[tag] = PublishEncoder(
            self.deliveries,
            auto_ack=tag == UNACKNOWLEDGED,
            shared=tag.removeprefix(SHARED_TAG) if tag.startswith(SHARED_TAG) else None,
        )
        return encoder

    async def begin(self, packet: Connect, enter: Callable[[], None]) -> bool:
        """Take the client's session up where it is, or begin one; say whether it was there.

        enter: has the client's other connections end.
        """
        channel = self._channel()
        window = packet.properties.get(Property.RECEIVE_MAXIMUM, WINDOW)
        assert isinstance(window, int)
        channel.prefetch = min(window, WINDOW)
        name = session_queue(self.client_id)
        self._find(name, packet)  # before a stranger ends the client's connection
        enter()
        await asking.catch_up(channel)
        queue = self._find(name, packet)
        is_present = queue is not None and not packet.clean
        self.is_kept = is_present or self.expiry_s > 0
        if self.is_kept:
            self.deliveries.qos_max = QOS_MAX_KEPT
        if queue is not None:
            if packet.clean:
                await queues.delete_queue(channel, queue)
            else:
                if self.expiry_s:
                    self.expire_after(self.expiry_s)
                self._restore(name)
                await self._consume(name, ACKNOWLEDGED)
                for topic_filter, known in self.subscriptions.items():
                    if known.filter.group:
                        await self._join(topic_filter, known)
        return is_present

    async def may_leave(self, will: Will) -> bool:
        """Say whether the client may publish its will, and prepare for that.

        As in RabbitMQ, a client that may not is let in without its will.
        """
        channel, key = self._channel(), key_of_topic(will.topic)
        try:
            channel.connection.rights.publish_actor(EXCHANGE, key)
        except errors.AmqpError as error:
            log.warning(
                "ignored a client's will message, because the client has no permission to publish "
                "to the message's topic",
                extra={"connection": self._name, "reason": str(error)},
            )
            return False
        header_of(len(will.payload), will.qos, 0, will.properties)
        if will.retain and will.payload:
            await keep_retained(channel, key)
        return True

    def _find(self, name: str, packet: Connect) -> Queue | None:
        """Return the queue of the client's session, if there is one.

        Raises:
            AmqpError: 403, the user may not do with it what CONNECT asks for.
        """
        queue = naming.queue_named(self._channel(), name)
        if queue is not None:
            right: Right = "configure" if packet.clean else "read"
            naming.check(self._channel(), "queue", name, right)
        return queue

    def expire_after(self, expiry_s: int) -> None:
        """Let the session outlive its connection for so long, whatever was asked for before."""
        self.expiry_s = expiry_s
        catalog, name = self._services.catalog, session_queue(self.client_id)
        queue = catalog.model.queue(self._vhost, name)
        wanted_ms = expiry_s * 1000
        if queue is None or present_arguments(catalog.model, queue).get(EXPIRES) == wanted_ms:
            return
        for binding in list(catalog.model.bindings_to(self._vhost, "queue", name)):
            if is_expiry_binding(binding):
                catalog.submit(Unbind(*msgspec.structs.astuple(binding)), lambda _: None)
        if decode_arguments(queue.arguments).get(EXPIRES) != wanted_ms:
            binding = expiry_binding(self._vhost, name, wanted_ms)
            catalog.submit(Bind(*msgspec.structs.astuple(binding)), lambda _: None)

    def _restore(self, name: str) -> None:
        """Read the subscriptions of a session from the bindings of its queue."""
        model = self._services.catalog.model
        for binding in model.bindings_to(self._vhost, "queue", name):
            found = subscription_of(binding.routing_key, decode_arguments(binding.arguments))
            if found is None:
                continue
            if binding.source == GROUPS:
                found = found._replace(filter=parse_filter(binding.routing_key))
                self.subscriptions[binding.routing_key] = found
            else:
                self.subscriptions[found.filter.pattern] = found

    def forget(self) -> None:
        """Delete a session with its connection."""
        model = self._services.catalog.model
        queue = model.queue(self._vhost, session_queue(self.client_id))
        if queue is not None:
            command = DeleteQueue(queue.vhost, queue.name, queue.uid)
            self._services.catalog.submit(command, lambda _: None)

    async def _consume(self, name: str, tag: str) -> None:
        """Have a queue's messages delivered, from `make_ready` on."""
        channel = self._channel()
        if tag in channel.consumers:
            return
        if (
            channel.settling.sharing is None
            and tag != UNACKNOWLEDGED
            and channel.consumers.keys() - {UNACKNOWLEDGED}
        ):
            # From the second one on they share what the client takes before it acknowledges.
            channel.settling.limit(channel.prefetch)
        # What is refused below is refused because somebody else has the queue still.
        naming.check(channel, "queue", name, "read")
        no_ack, exclusive = tag == UNACKNOWLEDGED, tag == ACKNOWLEDGED
        deadline_s = trio.current_time() + SESSION_FREE_WITHIN_S
        while True:
            try:
                await consumers.consume(channel, name, tag, no_ack=no_ack, exclusive=exclusive)
            except errors.AmqpError as error:
                if error.reply_code != 403 or channel.is_closed:
                    raise
                if trio.current_time() > deadline_s:
                    raise MqttError(
                        Reason.SERVER_UNAVAILABLE,
                        "the client cannot resume its session yet, because an earlier connection "
                        "is still using it. The client should connect again later",
                    ) from None
                await trio.sleep(ASK_AGAIN_S)
                self._clients.tell_others(self._vhost, self.client_id)
            else:
                return

    # Subscriptions

    async def subscribe(self, packet: Subscribe) -> tuple[list[int], list[tuple[str, bytes]]]:
        """SUBSCRIBE: each topic filter is granted or refused by itself.

        Return what each one is answered with, and the retained messages that go to which queues.
        """
        retained: list[tuple[str, bytes]] = []
        identifiers = packet.properties.get(Property.SUBSCRIPTION_IDENTIFIER)
        identifier = identifiers[0] if isinstance(identifiers, list) else 0
        assert isinstance(identifier, int)

        async def add(wish: Wish) -> int:
            retained.extend(await self._add(wish, identifier))
            return min(wish.qos, self.deliveries.qos_max)

        return await self._each(packet.wishes, lambda wish: wish.topic_filter, add), retained

    async def _each(
        self, wanted: Sequence[T], filter_of: Callable[[T], str], do: Callable[[T], Awaitable[int]]
    ) -> list[int]:
        """Do something for each topic filter, many at a time; return the reason code of each."""
        reasons: list[int] = []
        refusals: list[Exception] = []

        async def one(place: int, what: T) -> None:
            try:
                reasons[place] = await do(what)
            except (MqttError, errors.AmqpError, ChangeRefused) as error:
                reasons[place] = reason_of(error)
                refusals.append(error)
            except Ended:
                pass  # `_channel` raises it again, outside of the nursery

        for part in _parts(wanted, filter_of):
            async with trio.open_nursery() as nursery:
                for what in part:
                    nursery.start_soon(one, len(reasons), what)
                    reasons.append(0)
            self._channel()
        for encoder in self._encoders.values():
            encoder.forget_targets()
        if refusals:
            log.warning(
                "refused some of a client's subscriptions",
                extra={
                    "connection": self._name,
                    "count": len(refusals),
                    "reason": str(refusals[0]),
                },
            )
        return reasons

    async def _add(self, wish: Wish, identifier: int) -> list[tuple[str, bytes]]:
        """Add a subscription, or replace it; return the retained messages that it is to get."""
        wanted = Subscription(
            parse_filter(wish.topic_filter),
            wish.qos,
            wish.no_local,
            wish.retain_as_published,
            identifier,
        )
        if wanted.filter.group and wish.no_local:
            raise MqttError(
                Reason.PROTOCOL_ERROR, "a shared subscription cannot use the option 'No Local'"
            )
        channel = self._channel()
        before = self.subscriptions.get(wish.topic_filter)
        if before is None:
            if len(self.subscriptions) + self._under_way >= SUBSCRIPTIONS_MAX:
                raise MqttError(
                    Reason.QUOTA_EXCEEDED,
                    f"a client can have at most {SUBSCRIPTIONS_MAX} subscriptions",
                )
            self._under_way += 1
        try:
            queue, _ = self._place(wish.topic_filter, wanted)
            await self._join(wish.topic_filter, wanted)
            if wanted.filter.group and self.is_kept:
                await self._remember_group(wish.topic_filter, wanted)
                if before is not None and before.arguments != wanted.arguments:
                    await asking.change(channel, self._mark_of(Unbind, wish.topic_filter, before))
            if before is not None and not wanted.filter.group:
                old_queue, _ = self._place(wish.topic_filter, before)
                if old_queue != queue or self._arguments(before) != self._arguments(wanted):
                    await self._bind(old_queue, before, binds=False)
            self.subscriptions[wish.topic_filter] = wanted
        finally:
            self._under_way -= before is None
        if wanted.filter.group or wish.retain_handling == 2 or (wish.retain_handling and before):
            return []
        found = await self._retained.find(self._vhost, wanted.filter.pattern)
        return [(queue, record) for record in found]

    async def _join(self, topic_filter: str, subscription: Subscription) -> None:
        """Have what a subscription asks for come to its queue, and from there to the client."""
        queue, tag = self._place(topic_filter, subscription)
        async with self._opening:
            if naming.queue_named(self._channel(), queue) is None:
                await self._declare(queue, tag)
            await self._consume(queue, tag)
        await self._bind(queue, subscription, binds=True)

    async def _remember_group(self, topic_filter: str, subscription: Subscription) -> None:
        """Note in the session that it belongs to a group, by a binding that passes nothing on."""
        channel, name = self._channel(), session_queue(self.client_id)
        async with self._opening:
            if naming.queue_named(channel, name) is None:
                await self._declare(name, ACKNOWLEDGED)
            await self._consume(name, ACKNOWLEDGED)
        await asking.change(channel, self._mark_of(Bind, topic_filter, subscription))

    def _mark_of(
        self,
        kind: type[Bind | Unbind],
        topic_filter: str,
        subscription: Subscription,
    ) -> Bind | Unbind:
        arguments = encode_table(dict(sorted(subscription.arguments.items())))
        name = session_queue(self.client_id)
        return kind(self._vhost, GROUPS, "queue", name, topic_filter, arguments)

    async def unsubscribe(self, packet: Unsubscribe) -> list[int]:
        """UNSUBSCRIBE; return what each topic filter is answered with."""
        return await self._each(packet.topic_filters, str, self._remove)

    async def _remove(self, topic_filter: str) -> int:
        known = self.subscriptions.get(topic_filter)
        if known is None:
            return Reason.NO_SUBSCRIPTION_EXISTED
        queue, tag = self._place(topic_filter, known)
        if known.filter.group:
            # The others of its group go on.
            await consumers.cancel(self._channel(), tag)
            if self.is_kept:
                await asking.change(self._channel(), self._mark_of(Unbind, topic_filter, known))
        else:
            await self._bind(queue, known, binds=False)
        del self.subscriptions[topic_filter]
        return Reason.SUCCESS

    def _place(self, topic_filter: str, subscription: Subscription) -> tuple[str, str]:
        """Return the queue of a subscription, and the tag of the connection's consumer there."""
        if subscription.filter.group:
            name = shared_queue(subscription.filter.group, subscription.filter.binding_key)
            return name, SHARED_TAG + topic_filter
        if self.is_kept:
            return session_queue(self.client_id), ACKNOWLEDGED
        tag = ACKNOWLEDGED if subscription.qos else UNACKNOWLEDGED
        return passing_queue(self.client_id, tag, self._mark), tag

    def _arguments(self, subscription: Subscription) -> dict[str, Value]:
        """Return what a binding says of its subscription, if that is to outlive the connection."""
        if subscription.filter.group or not self.is_kept:
            return {}
        return dict(subscription.arguments)

    async def _declare(self, name: str, tag: str) -> None:
        is_shared = tag.startswith(SHARED_TAG)
        is_passing = not self.is_kept and not is_shared
        arguments: dict[str, Value] = {}
        if not self.is_kept:
            arguments["x-max-length"] = UNREAD_MAX
        if not is_passing:
            expiry_s = max(self.expiry_s, SHARED_EXPIRY_MIN_S if is_shared else 1)
            arguments["x-expires"] = expiry_s * 1000
        try:
            await queues.declare_queue(
                self._channel(),
                name,
                durable=not is_passing,
                exclusive=is_passing,
                arguments=arguments,
            )
        except errors.AmqpError as error:
            # Another member may have been faster, whose sessions have another end.
            is_there = is_shared and naming.queue_named(self._channel(), name) is not None
            if error.reply_code != 406 or not is_there:
                raise

    async def _bind(self, queue: str, subscription: Subscription, *, binds: bool) -> None:
        key, arguments = subscription.filter.binding_key, self._arguments(subscription)
        await bindings.bind_queue(
            self._channel(), queue, EXCHANGE, key, arguments, unbind=not binds
        )


def _parts(wanted: Sequence[T], filter_of: Callable[[T], str]) -> Iterator[list[T]]:
    """Yield parts to deal with at a time, in none of which a topic filter comes twice."""
    part: dict[str, T] = {}
    for one in wanted:
        topic_filter = filter_of(one)
        if topic_filter in part or len(part) == AT_ONCE:
            yield list(part.values())
            part = {}
        part[topic_filter] = one
    yield list(part.values())
