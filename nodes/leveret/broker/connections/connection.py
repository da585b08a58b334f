"""The actor of one client connection, after the login. It knows no protocol.

Each protocol has a subclass, which turns the client's events into calls on the channels, and
implements the `on_…` hooks to encode what the broker reports.

The replies, confirms and deliveries of a batch leave in one `send`. If the client doesn't read,
only this actor waits. Consumer windows and the publisher's flow control limit what other actors
can send to it meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final, Generic, TypeVar

import trio

from leveret.actors import Actor, EndBatch, EndSlice, Pacer, is_slice_over, tell
from leveret.amqp import errors
from leveret.broker.channels.channel import Channel, OperationDone
from leveret.broker.channels.confirms import Confirm
from leveret.broker.channels.seams import Encoder
from leveret.broker.channels.sharing import PassOn
from leveret.broker.clients.exclusive_queues import ExclusiveQueues
from leveret.broker.clients.flow import LOOK_EVERY_S
from leveret.broker.clients.rights import Rights
from leveret.broker.publishing.numbering import Numbering
from leveret.broker.publishing.run import MESSAGE_BYTES, PublishRun, Returned
from leveret.broker.queues.leader.consumer import WINDOW, WINDOW_BYTES
from leveret.broker.queues.messages import (
    ConsumerCancelled,
    ConsumerFailed,
    ConsumerTimedOut,
    Deliver,
    LeaderChanged,
    Written,
)
from leveret.broker.replies import Replies
from leveret.broker.tallies import TooManyChannels

from .codec import Codec
from .conversation import Conversation
from .descriptions import Describe
from .messages import (
    Beat,
    Blocked,
    Broken,
    Call,
    CloseNow,
    HungUp,
    LookAtMessage,
    Opened,
    Received,
    Shutdown,
)
from .sending import Held, Sending
from .sockets import GONE
from .unsent import UnsentWatch

log = logging.getLogger(__name__)

CLOSE_WITHIN_S: Final = 3.0
"""How long closing may take: for pending requests to finish, or for the client to answer."""

REPORT: Final = WINDOW // 8
REPORT_BYTES: Final = WINDOW_BYTES // 8
"""Messages written to a consumer's socket, or their bytes, of which its queue is told. A report is
a message to another node, and less than this leaves the window open far enough."""

ALIKE_MIN: Final = 4
"""With fewer events, it isn't worth looking for publishes that can be taken together."""

EVENT_BYTES: Final = 64
"""The cost of one event for a `Pacer`."""

MANY: Final = 256
"""Messages delivered at once that leave before others are looked at."""
BATCH_BYTES_MAX: Final = 4 << 20
"""Likewise, in bytes: a batch is copied once more when it is sent."""

C = TypeVar("C", bound=Channel)


class ConnectionActor(Actor[object], Generic[C]):
    """Owns a client's channels, which are of type `C`, and the output to the client."""

    heartbeat_frame: ClassVar[bytes] = b""
    events_at_once = 512
    """After so many events, the actor checks whether other clients should have a turn."""

    def __init__(self, conversation: Conversation[Codec]) -> None:
        session, services, flow = conversation.session, conversation.services, conversation.flow
        self.session = session
        self.user = session.user
        self.vhost = session.vhost
        self.services = services
        self.rights = Rights(services, session)
        self.flow = flow
        self.exclusive_queues = ExclusiveQueues(services.catalog)
        self.out: list[bytes | memoryview] = []
        """Encoded frames of this batch."""
        self._protocol = conversation.protocol
        self.frame_max = conversation.protocol.frame_max
        """The negotiated largest frame, in bytes."""
        self._stream = conversation.stream
        self._operations = conversation.operations
        self._hang_up = conversation.hang_up
        self._channels: dict[int, C] = {}
        self._epoch = 0
        self._written: list[tuple[Deliver, int, int]] = []
        self._written_bytes = 0
        self._sending = Sending(conversation.stream)
        self._event_pacer = Pacer()
        self._unsent = UnsentWatch(session, flow, self._unsent_bytes, self._give_up_client)
        self._held = Held(services.gate, self._pass_gate)
        self._rests_on_disk = False
        """Something in `out` does, so that it is held where the gate is closed."""
        self._heard_by: set[int] = set()
        """The channels of what is in `out`; 0: anybody's."""
        self._is_sending = False
        self._confirming: dict[int, Channel] = {}
        self._touched: dict[int, Channel] = {}
        self._offered: dict[int, Channel] = {}
        self._blocked_reason: str | None = None
        self._told_blocked = False
        self._is_closing = False
        """The client has been told that the connection ends."""
        self._hangs_up_after_send = False
        self._is_over = False
        self._has_crashed = False
        flow.begins_to_publish = self._tell_blocked
        flow.begins_message = self._look_later

    # What each protocol implements

    def on_event(self, event: Any) -> None:  # noqa: ANN401 - each codec has its own types
        """Handle one event from the protocol's codec."""
        raise NotImplementedError

    def on_events(self, events: list[Any]) -> None:
        """Handle many events. A protocol may override this to handle similar events together."""
        for event in events:
            self.on_event(event)

    def encoder_of(self, channel: int, tag: str) -> Encoder:
        """Return what writes the deliveries of a new consumer."""
        raise NotImplementedError

    def on_confirm(self, channel: int, confirm: Confirm) -> None:
        """Tell a publisher the outcome of one or more messages."""
        raise NotImplementedError

    def on_return(self, channel: int, record: bytes) -> None:
        """Return an unroutable mandatory message to a publisher that doesn't use confirms."""
        raise NotImplementedError

    def on_cancel(self, channel: int, tag: str) -> None:
        """Tell the client that the broker has cancelled one of its consumers."""
        raise NotImplementedError

    def on_blocked(self, reason: str | None) -> None:
        """Tell a client that supports it why it can't publish, or (None) that it can again."""
        raise NotImplementedError

    def on_channel_error(self, channel: int, error: errors.AmqpError) -> None:
        """Handle an error on a channel. By default, it closes the whole connection."""
        self._fail(error)

    def on_connection_error(self, error: errors.AmqpError) -> None:
        """Tell the client about `error`, and call `_close_after_send` or `_close_after_reply`."""
        raise NotImplementedError

    # The actor

    async def start(self) -> None:
        """Start sending and expecting heartbeats, if the client wants them."""
        if self.session.heartbeat_s:
            self.beside(self._watch_silence(self.session.heartbeat_s / 2, sends_heartbeats=True))

    def receive(self, message: object) -> None:
        """Handle one message; what it makes us write leaves with `flush`."""
        if self._offered and not isinstance(message, Deliver):
            self._take_offered()
        match message:
            case Received():
                if len(message.events) < ALIKE_MIN and not message.queued_bytes:
                    for event in message.events:
                        self.on_event(event)
                else:
                    self._events_in_slices(message)
                message.is_taken = True
                if message.queued_bytes:
                    self.flow.dequeue(message.queued_bytes)
            case PublishRun():
                self._rests_on_disk |= message.durability.waits_for_sync
                self.flow.came_home(message)
                channel = self._channel_of(message)
                if channel is not None:
                    channel.publishing.run_home(message)
                    self._confirming[channel.number] = channel
            case Deliver():
                channel = self._channels.get(message.consumer.channel)
                if channel is not None and channel.consuming.deliver(message):
                    self._offered[channel.number] = self._touched[channel.number] = channel
                if len(message.sequences) >= MANY or self._written_bytes >= BATCH_BYTES_MAX:
                    raise EndBatch
            case OperationDone():
                self._rests_on_disk = True
                number = message.channel.number
                if self._channels.get(number) is message.channel and not self._is_over:
                    self._touched[number] = message.channel
                    message.channel.operated(message.outcome)
            case Replies():
                self._heard_by.add(message.consumer.channel)
                message.consumer.waiting_bytes -= message.size_bytes
                channel = self._channels.get(message.consumer.channel)
                if channel is not None:
                    channel.consuming.deliver_replies(message)
            case Returned():
                channel = self._channel_of(message.run)
                if channel is not None:
                    channel.publishing.returned(message.run)
            case LeaderChanged():
                channel = self._channels.get(message.consumer.channel)
                if channel is not None:
                    channel.consuming.leader_changed(message.uid, message.consumer)
            case ConsumerTimedOut():
                channel = self._channels.get(message.consumer.channel)
                if channel is not None:
                    channel.timed_out(message)
            case ConsumerCancelled():
                channel = self._channels.get(message.consumer.channel)
                if channel is not None:
                    channel.cancelled(message.uid, message.consumer)
            case ConsumerFailed():
                channel = self._channels.get(message.consumer.channel)
                if channel is not None and channel.consuming.has(message.uid, message.consumer):
                    self.on_channel_error(channel.number, errors.not_found(str(message.failure)))
            case PassOn():
                message.part.pass_on()
                channel = self._channels.get(message.channel)
                if channel is not None:
                    self._touched[channel.number] = channel
            case LookAtMessage():
                self._look_at_message()
            case Beat():
                self.out.append(self.heartbeat_frame)
            case Blocked():
                self._blocked_reason = message.reason
                self._tell_blocked()
            case Shutdown():
                self._fail(errors.connection_forced(message.reason))
            case Describe():
                message.answer_for(
                    self._channels.values(), is_open=self._is_running, is_held=self._is_held()
                )
            case Call():
                message.function()
            case Broken() if self._is_running:
                self._fail(errors.internal_error())
            case HungUp() | CloseNow() | Broken():
                self._end()

    def flush(self) -> Coroutine[Any, Any, None] | None:
        """Send what the batch wrote, then tell the queues that it is out."""
        if self._offered:
            self._take_offered()
        for channel in self._touched.values():
            if channel.publishing.run is not None:
                channel.publishing.send_run()
            channel.settling.settle_now()
        self._touched.clear()
        for channel in self._confirming.values():
            channel.publishing.write_confirms()
        self._confirming.clear()
        if self.out or self._held.parts:
            octets, self.out = b"".join(self.out), []
            if self._held.parts or (self._rests_on_disk and self._held.gate.is_closed):
                # Consumers have more to do now than publishers, who have their answer.
                is_first, rests_on_disk = bool(self._written), self._rests_on_disk
                octets = self._held.let_pass(
                    octets, self._heard_by, rests_on_disk=rests_on_disk, is_first=is_first
                )
            self._rests_on_disk = False
            self._heard_by.clear()
            if not octets and self._held.parts:
                return None
            self.session.sent_bytes += len(octets)
            rest = self._sending.send(octets)
            if rest is not None:
                self._is_sending = True
                self._watch_unsent()
                return self._sent_after(rest)
        if self._written or self._sending.is_broken or self._hangs_up_after_send:
            self._sent()
        return None

    def _pass_gate(self) -> None:
        """Send what waited for the disk; what does not go at once goes with the next batch."""
        self._held.is_waiting = False
        if self._is_sending:
            tell(self.ref, Opened())
            return
        octets = self._held.take()
        sent = self._sending.send_now(octets)
        self.session.sent_bytes += sent
        if sent < len(octets):
            self._held.put_back(octets[sent:])
            tell(self.ref, Opened())
        elif self._written or self._sending.is_broken or self._hangs_up_after_send:
            self._sent()

    async def _sent_after(self, rest: Awaitable[None]) -> None:
        await rest
        self._is_sending = False
        self._sent()

    def _sent(self) -> None:
        """Do what comes after a batch was written."""
        written, self._written, self._written_bytes = self._written, [], 0
        for message, count, size_bytes in written:
            self._report(message, count, size_bytes)
        if self._sending.is_broken or self._hangs_up_after_send:
            self._end()

    def _report(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Tell the queue what was written, once it is a part of the window that is worth it."""
        consumer = message.consumer
        report = consumer.unreported
        if report is None or report.attachment != message.attachment:
            report = consumer.unreported = Written(consumer, message.attachment, 0, 0)
        report.count += count
        report.size_bytes += size_bytes
        if report.count >= REPORT or report.size_bytes >= REPORT_BYTES:
            consumer.unreported = None
            ref = self.services.directory.queue(message.uid)
            if ref is not None:
                tell(ref, report)

    # For the channels

    def written(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Note deliveries that leave with this batch, to the client or back to the queue."""
        self._rests_on_disk |= message.durability.waits_for_sync
        self._heard_by.add(message.consumer.channel)
        self._written.append((message, count, size_bytes))
        self._written_bytes += size_bytes

    def _take_offered(self) -> None:
        while self._offered:
            self._offered.popitem()[1].consuming.take_turns()

    # What the client says

    def weigh(self, events: list[Any], size_bytes: int) -> int:
        """Return the memory that `events` take, which were decoded from so many bytes."""
        return size_bytes + MESSAGE_BYTES * len(events)

    def _events_in_slices(self, message: Received) -> None:
        events, step, pacer = message.events, self.events_at_once, self._event_pacer
        for start in range(0, len(events), step):
            part = events[start : start + step]
            size_bytes = EVENT_BYTES * len(part)
            is_admitted = not start and not message.queued_bytes  # by the reader
            if not is_admitted and (pacer.must_wait(size_bytes) or (is_slice_over() and start)):
                message.events = events[start:]
                self.ref.put_back(message)
                raise EndSlice(partial(pacer.wait, size_bytes))
            with pacer.timing(size_bytes):
                self.on_events(part)

    def _open_channel(self, kind: type[C], number: int, numbering: Numbering | None = None) -> C:
        """Open a channel of the class `kind`.

        Raises:
            AmqpError: 530, the node or the user has too many channels.
        """
        try:
            self.services.directory.tallies.open_channel(self.session.number)
        except TooManyChannels as error:
            raise errors.not_allowed(str(error)) from None
        self._epoch += 1
        channel = self._channels[number] = kind(number, self._epoch, self, numbering=numbering)
        self.services.counters.channels_opened += 1
        self.services.directory.news.tell("channel.created", self.session.facts_of(number))
        return channel

    def beside(self, task: Awaitable[None]) -> None:
        """Run a task beside this actor; a bug in it ends this connection, not the node."""

        async def run() -> None:
            try:
                await task
            except Exception:
                log.exception(
                    "an error in Leveret ended a client's connection; please report the stack "
                    "trace",
                    extra={"connection": self.session.name},
                )
                tell(self.ref, Broken())

        self._operations.start_soon(run)

    # Errors and ends

    @property
    def _is_running(self) -> bool:
        """Whether neither side has started to close the connection."""
        return not self._is_closing and not self._is_over

    def _fail(self, error: errors.AmqpError) -> None:
        """Close the connection because of `error`, unless it is already closing."""
        if self._is_running:
            self.on_connection_error(error)

    def _log_failure(self, error: Exception, channel: int) -> None:
        is_answer = isinstance(error, errors.AmqpError) and error.is_answer
        log.log(
            logging.INFO if is_answer else logging.WARNING,
            "closed a client's channel because of an error"
            if channel
            else "closed a client's connection because of an error",
            extra={
                "connection": self.session.name,
                "channel": channel,
                "user": self.user,
                "vhost": self.vhost,
                "error": str(error),
            },
        )

    def _close_soon(self) -> None:
        self.services.timers.after(CLOSE_WITHIN_S, self.ref, CloseNow())

    def _close_after_send(self) -> None:
        """Release what the client holds, and hang up once the pending output has been sent."""
        self._is_closing = self._hangs_up_after_send = True
        self._release()

    def _close_after_reply(self) -> None:
        """Release what the client holds, and give the client some time to answer the close."""
        self._is_closing = True
        self._release()
        self._close_soon()

    async def _finish_requests(self) -> None:
        """Wait for the client's pending requests, and delete its exclusive queues.

        Afterwards, the client's next connection finds what this one has published, and can declare
        the same exclusive queues.
        """
        with trio.move_on_after(CLOSE_WITHIN_S):
            for channel in list(self._channels.values()):
                await channel.idle()
            await self.exclusive_queues.delete()

    def _drop_channel(self, number: int) -> None:
        channel = self._channels.pop(number, None)
        self._touched.pop(number, None)
        self._confirming.pop(number, None)
        if channel is not None:
            channel.close(has_crashed=self._has_crashed)
            self.services.counters.channels_closed += 1
            self.services.directory.tallies.close_channel(self.session.number)
            self.services.directory.news.tell("channel.closed", self.session.facts_of(number))

    def _release(self) -> None:
        """Return everything that the client holds."""
        for number in list(self._channels):
            self._drop_channel(number)
        self.exclusive_queues.release()

    def _end(self) -> None:
        """Stop: the reader sees the closed socket and does the rest."""
        if not self._is_over:
            self._is_over = True
            self.exclusive_queues.end()
            self._release()
            self.ref.close()
            self._hang_up()

    async def give_up(self) -> None:
        """Return everything after a crash of this actor, and tell the client if it can be told.

        Whatever it died of may happen again here: what fails is passed over, and what the queues
        know of this connection is returned without its channels' help.
        """
        self._is_over = self._has_crashed = True
        self.exclusive_queues.end()
        while self._channels or self.exclusive_queues:
            try:
                self._release()
            except Exception:  # each turn takes out the channel that it fails at
                log.exception(
                    "could not clean up a client's channel after an error in Leveret; please "
                    "report the stack trace",
                    extra={"connection": self.session.name},
                )
        self.services.directory.forget_connection(self.ref)
        with trio.move_on_after(CLOSE_WITHIN_S), suppress(*GONE):
            await self._stream.send_all(self._protocol.fail(errors.internal_error()))

    def _channel_of(self, run: PublishRun) -> Channel | None:
        channel = self._channels.get(run.channel)
        return channel if channel is not None and channel.epoch == run.epoch else None

    # Unfinished messages

    def _look_later(self) -> None:
        self.services.timers.after(LOOK_EVERY_S, self.ref, LookAtMessage())

    def _look_at_message(self) -> None:
        """Give up a client that began a message and does not go on with it."""
        is_stalled = self.flow.is_stalled()
        if is_stalled:
            self._fail(errors.connection_forced("a message was begun, and nothing more of it came"))
        elif is_stalled is not None:
            self._look_later()

    # Heartbeats and alarms

    async def _send_heartbeats(self, every_s: float) -> None:
        while True:
            await trio.sleep(every_s)
            tell(self.ref, Beat())

    async def _watch_silence(self, every_s: float, *, sends_heartbeats: bool = False) -> None:
        """Disconnect the client if it is silent at six checks in a row (see `Flow.is_silent`).

        This is a separate task, because the actor may be stuck sending to a client that is gone.
        """
        await trio.sleep(every_s)
        while not self.flow.is_silent():
            if sends_heartbeats:
                tell(self.ref, Beat())
            await trio.sleep(every_s)
        log.warning(
            "missed heartbeats from client: closing its connection",
            extra={"connection": self.session.name},
        )
        self._give_up_client()

    def _give_up_client(self) -> None:
        """End the connection, even while a send is waiting for the client."""
        self._sending.give_up()
        tell(self.ref, HungUp())

    def _watch_unsent(self) -> None:
        if not self._unsent.is_running:
            self._unsent.is_running = True
            self.beside(self._unsent.run())

    def _unsent_bytes(self) -> int:
        """Return the size of the deliveries that wait because the client doesn't take them."""
        if not self._is_sending:
            return 0
        queued = (one.records for one in self.ref.peek() if isinstance(one, Deliver))
        return max(self._written_bytes + sum(sum(map(len, one)) for one in queued), 1)

    def _is_held(self) -> bool:
        """Whether an alarm has this publisher wait."""
        return self.flow.publishes and self._blocked_reason is not None

    def _tell_blocked(self) -> None:
        """Tell a publisher of alarms, and stop reading it; others are left in peace."""
        blocks = self._is_held()
        self.flow.block(blocked=blocks)
        if blocks == self._told_blocked or not self.session.can_block:
            return
        self._told_blocked = blocks
        self.on_blocked(self._blocked_reason if blocks else None)
