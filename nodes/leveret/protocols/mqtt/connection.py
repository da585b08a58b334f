"""The actor of an MQTT connection: what its client says, in terms of one channel.

What must wait (a session that is opened, a subscription) is work beside the actor; acknowledgements
and pings do not wait behind it.
"""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from leveret.actors import tell
from leveret.amqp import errors
from leveret.amqp.delivery import Record, encode_record, encode_route
from leveret.broker.channels.operations import naming
from leveret.broker.connections.messages import HungUp, Shutdown
from leveret.broker.connections.one_channel import CHANNEL, OneChannelConnection
from leveret.broker.publishing.run import MESSAGE_BYTES, PublishRun
from leveret.broker.queues.replicated.message_life import has_life

from .clients import TakenOver
from .codec import PINGRESP, Encoder, Failed
from .deliveries import Deliveries
from .fields import Property
from .messages import KEPT, header_of
from .naming import EXCHANGE, RETAINED_TOPIC_OCTETS_MAX, retained_queue
from .packets import (
    V5,
    Connect,
    Disconnect,
    PingReq,
    PubAck,
    PubComp,
    Publish,
    PubRec,
    PubRel,
    Subscribe,
    Unsubscribe,
)
from .reasons import MqttError, Reason, reason_of
from .retained import AT_ONCE, forget_retained, keep_retained
from .session import ALIASES_MAX, MqttSession
from .topics import key_of_topic

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from leveret.broker.channels.seams import Encoder as DeliveryEncoder
    from leveret.broker.connections.conversation import Conversation
    from leveret.broker.connections.one_channel import Then

    from .clients import Clients
    from .fields import Properties
    from .login import Codec
    from .packets import Will
    from .retained import RetainedTopics
    from .wills import Wills


log = logging.getLogger(__name__)

SILENT_LOOKS: Final = 4
"""How often a keep-alive interval a client is looked at; `Flow` gives it up at the sixth, which is
the one and a half intervals of the standard."""


class MqttConnection(OneChannelConnection[PubAck | PubRec]):
    """See the module."""

    def __init__(
        self,
        conversation: Conversation[Codec],
        *,
        clients: Clients,
        wills: Wills,
        retained: RetainedTopics,
        expiry_max_s: int,
    ) -> None:
        """As `ConnectionActor`.

        clients, wills, retained: of this node. expiry_max_s: how long a session may outlive its
            connection.
        """
        super().__init__(conversation)
        self._client = MqttSession(
            self.session, self.services, clients, retained, lambda: self.channel
        )
        self._expiry_max_s = expiry_max_s
        self._clients = clients
        self._wills = wills
        self._codec = conversation.protocol
        self._encoder = Encoder(self._codec.decoder.level)
        self._received: set[int] = set()
        """Identifiers of messages of QoS 2 that the client may still send again."""
        self._aliases: dict[int, str] = {}
        self._will: Will | None = None
        self._is_begun = False
        """CONNACK is said."""

    async def start(self) -> None:
        """Disconnect the client when it is silent for one and a half keep-alive intervals."""
        if self.session.heartbeat_s:
            self.beside(self._watch_silence(self.session.heartbeat_s / SILENT_LOOKS))

    def receive(self, message: object) -> None:
        """Handle one message."""
        try:
            if isinstance(message, TakenOver):
                self._leave(Reason.SESSION_TAKEN_OVER)
            else:
                super().receive(message)
        except MqttError as error:
            self._broke_a_rule(error)

    def flush(self) -> Coroutine[object, object, None] | None:
        """Settle the written messages that need no acknowledgement, and send the output."""
        try:
            self._take_offered()
        except MqttError as error:
            self._broke_a_rule(error)
        if self._is_open and self._client.deliveries.done:
            done, self._client.deliveries.done = self._client.deliveries.done, []
            for tag in done:
                self._settle_delivery(tag)
        return super().flush()

    @property
    def _key(self) -> tuple[str, str]:
        return self.vhost, self._client.client_id

    # What the client says

    def _must_wait(self, event: object) -> bool:
        return not self._is_begun or isinstance(
            event, Publish | Subscribe | Unsubscribe | Disconnect | Failed
        )

    def _take(self, packet: object) -> None:
        match packet:
            case Publish():
                self._publish(packet)
            case PubAck():
                self._settled(packet.packet_id, 1)
            case PubRec():
                sent = self._client.deliveries.sent.get(packet.packet_id)
                if packet.reason >= Reason.UNSPECIFIED_ERROR:
                    self._settled(packet.packet_id, 2)
                else:
                    reason = Reason.SUCCESS if sent else Reason.PACKET_IDENTIFIER_NOT_FOUND
                    self.out.append(self._encoder.acknowledge(PubRel(packet.packet_id, reason)))
            case PubRel():
                reason = Reason.SUCCESS
                if packet.packet_id not in self._received:
                    reason = Reason.PACKET_IDENTIFIER_NOT_FOUND
                self._received.discard(packet.packet_id)
                self.out.append(self._encoder.acknowledge(PubComp(packet.packet_id, reason)))
            case PubComp():
                self._settled(packet.packet_id, 2)
            case PingReq():
                self.out.append(PINGRESP)
            case Subscribe():
                self.work(self._subscribe(packet))
            case Unsubscribe():
                self.work(self._unsubscribe(packet))
            case Disconnect():
                self._disconnected(packet)
            case Connect():
                self._connected(packet)
            case Failed():
                raise packet.error
            case HungUp():
                self._end()

    def _connected(self, packet: Connect) -> None:
        found = packet.properties
        if packet.level >= V5:
            expiry = found.get(Property.SESSION_EXPIRY, 0)
        else:
            expiry = 0 if packet.clean else self._expiry_max_s
        assert isinstance(expiry, int)
        self._client.expiry_s = min(expiry, self._expiry_max_s)
        size_max = found.get(Property.MAXIMUM_PACKET_SIZE, 1 << 30)
        assert isinstance(size_max, int)
        if not self._client.client_id:
            self._client.client_id = f"auto-{naming.unique(self.services.random_bytes(12))}"
        self.rights.client_id = self._client.client_id
        self._client.deliveries = Deliveries(
            self._client.subscriptions,
            level=packet.level,
            size_max=size_max,
            now_s=lambda: self.services.directory.now_ms() / 1000,
            publisher=self._client.client_id,
        )
        if self._open():
            self.work(self._begin(packet))

    def _enter(self) -> None:
        """Have the client's other connections end."""
        self._clients.enter(*self._key, self.ref, self._sending.give_up)

    async def _begin(self, packet: Connect) -> Then:
        is_present = await self._client.begin(packet, self._enter)
        will = packet.will
        if will is not None and not await self._client.may_leave(will):
            will = None

        def then() -> None:
            self._begun(packet, will, is_present=is_present)
            self.make_ready()

        return then

    def _begun(self, packet: Connect, will: Will | None, *, is_present: bool) -> None:
        """Let the client go on: its session is as it was."""
        self._will, self._is_begun = will, True
        if will is not None:
            self._wills.keep(self._key, will)
        found: Properties = {}
        if self._encoder.is_v5:
            if self._client.expiry_s != packet.properties.get(Property.SESSION_EXPIRY, 0):
                found[Property.SESSION_EXPIRY] = self._client.expiry_s
            if not packet.client_id:
                found[Property.ASSIGNED_CLIENT_IDENTIFIER] = self._client.client_id
            found[Property.TOPIC_ALIAS_MAXIMUM] = ALIASES_MAX
            found[Property.MAXIMUM_PACKET_SIZE] = self._codec.message_size_max
        self.out.append(self._encoder.connack(Reason.SUCCESS, is_present=is_present, found=found))

    async def _subscribe(self, packet: Subscribe) -> Then:
        reasons, retained = await self._client.subscribe(packet)

        def then() -> None:
            self.out.append(self._encoder.suback(packet.packet_id, reasons))
            self.make_ready()
            self._send_retained(retained)

        return then

    async def _unsubscribe(self, packet: Unsubscribe) -> Then:
        reasons = await self._client.unsubscribe(packet)
        return lambda: self.out.append(self._encoder.unsuback(packet.packet_id, reasons))

    def _send_retained(self, retained: list[tuple[str, bytes]]) -> None:
        """Send retained messages to the client by its queues; others have turns between."""
        for queue, record in retained[:AT_ONCE]:
            self._send_to(queue, record)
        rest = retained[AT_ONCE:]

        async def wait() -> Then:
            await trio.lowlevel.checkpoint()
            return lambda: self._send_retained(rest)

        if rest:
            self.work(wait())

    def _disconnected(self, packet: Disconnect) -> None:
        expiry = packet.properties.get(Property.SESSION_EXPIRY)
        if isinstance(expiry, int) and expiry != self._client.expiry_s:
            if not self._client.expiry_s:
                raise MqttError(
                    Reason.PROTOCOL_ERROR,
                    "the client set a session expiry interval in DISCONNECT. MQTT allows this "
                    "only if the client also set an interval above 0 in CONNECT",
                )
            if expiry:
                self._client.expire_after(min(expiry, self._expiry_max_s))
            else:
                self._client.forget()
        if packet.reason != Reason.DISCONNECT_WITH_WILL:
            self._wills.forget(self._key)
        self._close_after_send()

    # Publishing

    def _publish(self, packet: Publish) -> None:
        packet_id, qos = packet.packet_id, packet.qos
        if packet.properties:
            packet = self._without_alias(packet)
        topic = packet.topic
        key = key_of_topic(topic)
        if qos == 2:
            if packet_id in self._received:  # sent again; its answer is on the way, or was lost
                self._answers.wait_for(PubRec(packet_id), ())
                self._write_answers()
                return
            self._received.add(packet_id)
        if packet.retain and not self._can_retain(key, packet):
            self._received.discard(packet_id)
            return
        try:
            tags = self._store(
                key, packet.payload, qos=qos, retain=packet.retain, found=packet.properties
            )
        except errors.AmqpError as error:
            self._received.discard(packet_id)
            if not qos or not self._encoder.is_v5:
                raise MqttError(reason_of(error), str(error)) from None
            self._log_failure(error, CHANNEL)
            self._answers.wait_for(_answer(packet, reason_of(error)), ())
            self._write_answers()
            return
        if qos:
            self._answers.wait_for(_answer(packet), tags)

    def _without_alias(self, packet: Publish) -> Publish:
        """Return a message with its whole topic."""
        alias = packet.properties.pop(Property.TOPIC_ALIAS, None)
        if alias is None:
            return packet
        assert isinstance(alias, int)
        if not 0 < alias <= ALIASES_MAX:
            raise MqttError(Reason.TOPIC_ALIAS_INVALID, f"the topic alias {alias} is out of range")
        if packet.topic:
            self._aliases[alias] = packet.topic
            return packet
        if alias not in self._aliases:
            raise MqttError(Reason.PROTOCOL_ERROR, f"the topic alias {alias} was never defined")
        return msgspec.structs.replace(packet, topic=self._aliases[alias])

    def _store(
        self, key: str, payload: bytes, *, qos: int, retain: bool, found: Properties
    ) -> list[int]:
        """Publish a message; return the confirm numbers to wait for.

        Raises:
            AmqpError: the client may not.
        """
        channel = self.channel
        self._touched[CHANNEL] = channel
        now_ms = self.services.directory.now_ms() if found else 0
        publisher = self._client.client_id if self._client.subscriptions.no_local_count else ""
        header = header_of(
            len(payload), qos, int(retain), found, now_ms=now_ms, publisher=publisher
        )
        # Who hears that nobody subscribed to a topic has it from the message that comes back.
        is_mandatory = qos > 0 and self._encoder.is_v5
        channel.publish(_route(key), header, payload, mandatory=is_mandatory)
        self._issued += 1
        tags = [self._issued]
        if retain and payload:
            header = header_of(len(payload), qos, KEPT, found, now_ms=now_ms)
            tags.append(
                self._send_to(retained_queue(key), encode_record(_route(key), header, payload))
            )
        return tags

    def _can_retain(self, key: str, packet: Publish) -> bool:
        """Say whether a message can be kept now; else it comes again when it can."""
        if len(key.encode()) > RETAINED_TOPIC_OCTETS_MAX:
            raise MqttError(
                Reason.TOPIC_NAME_INVALID,
                f"the topic of a retained message may have at most {RETAINED_TOPIC_OCTETS_MAX} "
                "bytes",
            )
        is_there = self.services.catalog.model.queue(self.vhost, retained_queue(key)) is not None
        if is_there == bool(packet.payload):
            return True
        try:
            self.rights.publish_actor(EXCHANGE, key)
        except errors.AmqpError:
            return True  # which `_store` finds, too
        self._waiting.appendleft(packet)
        self.flow.enqueue(_kept_bytes(packet))
        self.work(self._look_after_retained(key, keeps=bool(packet.payload)))
        return False

    async def _look_after_retained(self, key: str, *, keeps: bool) -> Then:
        await (keep_retained if keeps else forget_retained)(self.channel, key)
        return lambda: None

    def _send_to(self, queue: str, record: bytes) -> int:
        """Store a message in one queue, whatever the client may do; return its confirm number."""
        channel = self.channel
        channel.publishing.send_run()
        confirms = channel.publishing.confirms
        assert confirms is not None
        confirms.issued += 1
        self._issued += 1
        run = PublishRun(
            connection=self.ref,
            channel=CHANNEL,
            epoch=channel.epoch,
            exchange="",
            routing_key=queue,
            mandatory=False,
            first_confirm=confirms.issued,
        )
        run.records.append(record)
        run.size_bytes = len(record)
        run.has_lives = has_life(Record(record).header)
        actor = self.services.directory.exchange(self.vhost, "")
        assert actor is not None, "each virtual host has the default exchange"
        channel.publishing.send(run, actor)
        return self._issued

    def _write_answers(self) -> None:
        for answer in self._answers.take():
            packet = answer.text
            if answer.is_refused:
                packet = msgspec.structs.replace(packet, reason=Reason.QUOTA_EXCEEDED)
            elif answer.is_returned:
                packet = msgspec.structs.replace(packet, reason=Reason.NO_MATCHING_SUBSCRIBERS)
            if packet.reason >= Reason.UNSPECIFIED_ERROR:
                self._received.discard(packet.packet_id)
                if not self._encoder.is_v5:
                    # 3.1.1 has no word for it; its clients say it again at their next connection.
                    tell(self.ref, Shutdown("a queue refused a message"))
                    continue
            self.out.append(self._encoder.acknowledge(packet))

    # Delivering

    def encoder_of(self, channel: int, tag: str) -> DeliveryEncoder:
        """Return what writes the messages of a consumer."""
        return self._client.encoder_of(tag)

    def on_cancel(self, channel: int, tag: str) -> None:
        """End the connection: the client's session was deleted, and it would wait for ever."""
        self._leave(Reason.ADMINISTRATIVE_ACTION)

    def _settled(self, packet_id: int, qos: int) -> None:
        sent = self._client.deliveries.sent.get(packet_id)
        if sent is not None and sent.qos == qos:
            del self._client.deliveries.sent[packet_id]
            self._settle_delivery(sent.tag)

    # Ends

    def _leave(self, reason: Reason) -> None:
        """Tell the client why, if its version can, and end the connection."""
        if self._is_running:
            if self._is_begun:
                self.out.append(self._encoder.disconnect(reason))
            else:
                self.out.append(self._encoder.connack(reason, is_present=False, found={}))
            self._close_after_send()

    def _broke_a_rule(self, error: MqttError) -> None:
        self._log_failure(error, 0)
        self._leave(error.reason)

    def on_connection_error(self, error: errors.AmqpError) -> None:
        """Send DISCONNECT or CONNACK with the matching reason code."""
        self._log_failure(error, 0)
        self._leave(reason_of(error))

    def _refused(self, error: Exception) -> None:
        self._broke_a_rule(MqttError(reason_of(error), str(error)))

    def _release(self) -> None:
        is_last = self._clients.leave(self.vhost, self._client.client_id, self.ref)
        if is_last and self._is_begun and self._client.is_kept and not self._client.expiry_s:
            self._client.forget()
        super()._release()
        will, self._will = self._will, None
        self._wills.lost(self._key, will, expiry_s=self._client.expiry_s)

    def _kept_bytes(self, event: object) -> int:
        return _kept_bytes(event)


def _answer(packet: Publish, reason: Reason = Reason.SUCCESS) -> PubAck | PubRec:
    return (PubAck if packet.qos == 1 else PubRec)(packet.packet_id, reason)


@lru_cache(maxsize=4096)
def _route(routing_key: str) -> bytes:
    return encode_route(EXCHANGE, routing_key)


def _kept_bytes(packet: object) -> int:
    match packet:
        case Publish():
            return (
                MESSAGE_BYTES
                + len(packet.payload)
                + len(packet.topic)
                + _size_of(packet.properties)
            )
        case Subscribe():
            size_bytes = _size_of(packet.properties)
            return sum((MESSAGE_BYTES + len(one.topic_filter) for one in packet.wishes), size_bytes)
        case Disconnect():
            return MESSAGE_BYTES + _size_of(packet.properties)
        case Unsubscribe():
            return sum((MESSAGE_BYTES + len(one) for one in packet.topic_filters), 0)
    return MESSAGE_BYTES


def _size_of(found: Properties) -> int:
    """Return roughly the memory that decoded properties take."""
    return 4 * len(repr(found)) if found else 0
