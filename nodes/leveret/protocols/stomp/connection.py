"""The actor of a STOMP connection: what its client says, in terms of one channel."""

from __future__ import annotations

import logging
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final

import trio

from leveret.amqp import errors
from leveret.amqp.delivery import encode_route
from leveret.amqp.errors import ProtocolError
from leveret.broker.channels.operations import naming
from leveret.broker.connections.connection import CLOSE_WITHIN_S
from leveret.broker.connections.dialect import Dialect
from leveret.broker.connections.messages import HungUp
from leveret.broker.connections.one_channel import CHANNEL, OneChannelConnection
from leveret.broker.publishing.run import MESSAGE_BYTES

from .codec import HEAD_BYTES_MAX, Failed, encode, encode_error, encode_receipt
from .deliveries import MessageEncoder
from .destinations import TEMPORARY, parse_destination
from .frames import Frame, StompError, error_of, is_number
from .headers import header_of
from .login import Codec, Login, beats_of
from .subscriptions import Subscriptions, destination_of
from .transactions import Send, Settlement, Transactions

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from leveret.broker.channels.seams import Encoder
    from leveret.broker.channels.transaction import End
    from leveret.broker.connections.conversation import Conversation
    from leveret.broker.connections.one_channel import Then

    from .destinations import Destination
    from .transactions import Step


log = logging.getLogger(__name__)

SILENT_LOOKS: Final = 3
"""How often an interval a client is looked at that promised to say something; `Flow` gives it up at
the sixth, after two intervals, as RabbitMQ does."""
HEADER_BYTES: Final = 64
"""The memory that a decoded header takes in addition to its size."""
SEPARATOR: Final = "@@"
"""Between the parts of a message's identifier: consumer tag, session and delivery tag."""


class StompConnection(OneChannelConnection[str]):
    """See the module."""

    finishes_work = True
    heartbeat_frame = b"\n"

    def __init__(self, conversation: Conversation[Codec], *, server: str) -> None:
        """As `ConnectionActor`. server: what the client is told of the broker."""
        super().__init__(conversation)
        self.version = conversation.protocol.decoder.version or ""
        self._subscriptions = Subscriptions(self.services, self.vhost, lambda: self.channel)
        self._server = server
        self._session_id = f"session-{naming.unique(self.services.random_bytes(16))}"
        self._receipt: str | None = None
        """That of the frame which work is done for."""
        self._transactions = Transactions(self.flow)

    async def start(self) -> None:
        """Beat from CONNECTED on, which tells of it."""

    # What the client says

    def _must_wait(self, event: object) -> bool:
        return True

    def _kept_bytes(self, event: object) -> int:
        if isinstance(event, Frame):
            return (
                MESSAGE_BYTES
                + event.size_bytes
                + len(event.body)
                + HEADER_BYTES * len(event.headers)
            )
        return MESSAGE_BYTES

    def _take(self, event: object) -> None:
        match event:
            case Frame():
                self._attempt(self._do, event)
            case Failed():
                self._say(event.error)
            case HungUp():
                self._end()

    def _attempt(self, what: Callable[[Frame], None], frame: Frame) -> None:
        """Do what a frame says, or tell the client why not."""
        try:
            what(frame)
        except ProtocolError as error:
            self._say(error_of(error), frame.headers.get("receipt"))

    def _do(self, frame: Frame) -> None:
        match frame.command:
            case "SEND":
                self._send(frame)
            case "ACK" | "NACK":
                self._settle(frame)
            case "SUBSCRIBE":
                self._work_for(frame, self._subscriptions.subscribe, self._subscribed)
            case "UNSUBSCRIBE":
                self._work_for(frame, self._subscriptions.unsubscribe, self._done)
            case "BEGIN" | "COMMIT" | "ABORT":
                tags: list[int] = []
                for step, receipt in self._transactions.take(frame):
                    if receipt is None:
                        tags += self._perform(step)
                    else:  # which is said before that of COMMIT
                        self._answer(receipt, self._perform(step))
                self._done(frame, tags)
            case "DISCONNECT":
                self.channel.flush()
                self._work_for(frame, self._disconnect, self._leave_in_order)
            case "CONNECT" | "STOMP":
                self._connect(frame)
            case _:
                raise StompError(
                    "Bad command", f'Could not interpret command "{frame.command[:100]}"\n'
                )

    def _work_for(
        self,
        frame: Frame,
        work: Callable[[Frame], Awaitable[None]],
        then: Callable[[Frame], None],
    ) -> None:
        """Do what a frame says beside this actor, and `then` what is left of it here."""

        async def run() -> Then:
            await work(frame)
            return partial(then, frame)

        self._receipt = frame.headers.get("receipt")
        self.work(run(), size_bytes=self._kept_bytes(frame))

    def _connect(self, frame: Frame) -> None:
        if self._is_open:
            raise StompError("Illegal command", "You are logged in already", is_end=True)
        if not self._open():
            return
        says_s, hears_s = beats_of(frame)
        headers = (
            ("server", self._server),
            ("session", self._session_id),
            ("heart-beat", f"{says_s * 1000},{hears_s * 1000}"),
            ("version", self.version),
        )
        self.out.append(encode("CONNECTED", headers, version="1.0"))
        if says_s:
            self.beside(self._send_heartbeats(says_s / 2))
        if hears_s:
            self.beside(self._watch_silence(hears_s / SILENT_LOOKS))

    # Publishing

    def _send_ready(self, frame: Frame) -> None:
        """SEND, now that the queues are there which it needs."""
        self._attempt(partial(self._send, is_ready=True), frame)
        self.make_ready()

    def _send(self, frame: Frame, *, is_ready: bool = False) -> None:
        headers = frame.headers
        if "message-id" in headers:
            raise StompError("Invalid header", "'message-id' is not allowed on 'SEND'.\n")
        text = destination_of(frame)
        destination = parse_destination(text)
        if destination.kind == "temp_queue":
            raise StompError(
                "Invalid destination", f"'{text}' is not a valid destination for 'SEND'\n"
            )
        reply_to, reply_queues = headers.get("reply-to", ""), self._subscriptions.reply_queues
        if not is_ready and (
            self._subscriptions.must_declare(destination)
            or (reply_to.startswith(TEMPORARY) and reply_to not in reply_queues)
        ):
            self._work_for(frame, self._subscriptions.prepare, self._send_ready)
            return
        if reply_to in reply_queues:
            headers["reply-to"] = reply_queues[reply_to]
        self._perform_or_hold(Send(_route_of(destination), header_of(frame), frame.body), frame)

    def _perform_or_hold(self, step: Step, frame: Frame) -> None:
        """Do what a frame says, now or when its transaction is committed."""
        if "transaction" in frame.headers:
            self._transactions.hold(step, frame, self._kept_bytes(frame))
            if type(step) is Settlement:
                self._done(frame)
        else:
            self._done(frame, self._perform(step))

    def _perform(self, step: Step) -> tuple[int, ...]:
        """Do what a frame says; return the confirm number of its message."""
        if isinstance(step, Send):
            self._issued += 1
            channel = self._channels.get(CHANNEL)
            if channel is not None:  # an earlier step of a transaction may have closed it
                self._touched[CHANNEL] = channel
                try:
                    channel.publish(*step, mandatory=False)
                except errors.AmqpError as error:
                    channel.fail(error)
            return (self._issued,)
        for delivery_tag in step.subscription.up_to(step.delivery_tag):
            self._settle_delivery(delivery_tag, step.end)
        return ()

    def _done(self, frame: Frame, tags: Sequence[int] = ()) -> None:
        """Say that a frame is done, if the client wants to know.

        tags: confirm numbers of messages that have to be stored before that.
        """
        self._answer(frame.headers.get("receipt"), tags)

    def _answer(self, receipt: str | None, tags: Sequence[int]) -> None:
        if receipt is not None and self._is_open:  # else what it said has ended the connection
            self._answers.wait_for(receipt, tags)
            self._write_answers()

    def _write_answers(self) -> None:
        for answer in self._answers.take():
            if answer.is_refused:
                detail = "A queue refused the message: it is full, or cannot be reached.\n"
                self._say(StompError("Message refused", detail), answer.text)
            else:
                self.out.append(encode_receipt(answer.text, self.version))

    # Delivering

    def _subscribed(self, frame: Frame) -> None:
        self._done(frame)
        self.make_ready()

    def encoder_of(self, channel: int, tag: str) -> Encoder:
        """Return what writes the messages of a subscription."""
        subscription = self._subscriptions.by_tag[tag]
        return MessageEncoder(
            subscription.id,
            SEPARATOR.join((tag, self._session_id, "")),
            version=self.version,
            has_ack=self.version == "1.2" and subscription.mode != "auto",
            unsettled=subscription.unsettled if subscription.mode == "client" else None,
        )

    def _settle(self, frame: Frame) -> None:
        """ACK and NACK: of one message, or of all up to it in mode `client`."""
        command, name = frame.command, "id" if self.version == "1.2" else "message-id"
        text = frame.headers.get(name)
        if text is None:
            raise StompError("Missing header", f'"{command}" must include the "{name}" header\n')
        match text.rsplit(SEPARATOR, 2):
            case [tag, session, number] if is_number(number):
                subscription = self._subscriptions.by_tag.get(tag)
            case _:
                detail = f'"{command}" must include a valid "{name}" header\n'
                raise StompError("Invalid header", detail)
        if subscription is None or session != self._session_id:
            # Another session's number would mean another message here.
            raise StompError(
                "Subscription not found", f'Message with id "{text}" has no subscription'
            )
        end: End = "reject" if frame.flag("requeue") is False else "requeue"
        step = Settlement(subscription, int(number), "ack" if command == "ACK" else end)
        self._perform_or_hold(step, frame)

    def on_cancel(self, channel: int, tag: str) -> None:
        """Tell the client that a subscription has ended with its queue."""
        subscription = self._subscriptions.by_tag.pop(tag, None)
        if subscription is not None:
            name = subscription.id if subscription.id is not None else tag.removeprefix("Q_")
            detail = (
                "The server has canceled a subscription.\n"
                f'No more messages will be delivered for "{subscription.description}".\n'
            )
            self._say(
                StompError("Server cancelled subscription", detail, headers={"subscription": name})
            )

    # Ends

    async def _disconnect(self, _: Frame) -> None:
        """DISCONNECT: what was sent before is stored when it is answered."""
        with trio.move_on_after(CLOSE_WITHIN_S):
            await self.channel.idle()
            self._subscriptions.by_tag.clear()  # that they end is no news
            await self.exclusive_queues.delete()

    def _leave_in_order(self, frame: Frame) -> None:
        """End the connection behind all that the client said."""
        self.channel.publishing.write_confirms()
        self._done(frame)
        self._close_after_send()

    def _say(self, error: StompError, receipt: str | None = None) -> None:
        """Tell the client of an error.

        receipt: what the frame asked for that it is about.
        """
        if not self._is_running:
            return
        log.log(
            logging.WARNING if error.is_end else logging.INFO,
            "sent an error to a client",
            extra={"connection": self.session.name, "error": str(error)},
        )
        if receipt is not None:
            error.headers = {"receipt-id": receipt, **error.headers}
        self.out.append(encode_error(error, self.version))
        if error.is_end:
            self._close_after_send()

    def _refused(self, error: ProtocolError) -> None:
        self._say(error_of(error), self._receipt)

    def on_connection_error(self, error: errors.AmqpError) -> None:
        """Send an ERROR frame."""
        self._say(error_of(error))


@lru_cache(maxsize=4096)
def _route_of(destination: Destination) -> bytes:
    return encode_route(destination.exchange, destination.key)


def stomp(*, server: str) -> Dialect:
    """Return what a node's listeners for STOMP speak.

    server: what CONNECTED says of the broker, as `name/version`.
    """
    actor = partial(StompConnection, server=server)
    return Dialect("{'STOMP',\"1.2\"}", Codec, Login, actor, login_bytes_max=HEAD_BYTES_MAX)
