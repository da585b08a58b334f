"""The actor of an AMQP 1.0 connection: what its client says, in terms of one channel.

Sessions and links are its own; all of their messages are published, delivered and settled on the
channel.  What must wait (a queue that is looked for, a consumer) holds up what comes behind it.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from leveret.actors import tell
from leveret.amqp import errors
from leveret.amqp.errors import ProtocolError
from leveret.broker.connections.descriptions import Describe
from leveret.broker.connections.messages import HungUp
from leveret.broker.connections.one_channel import CHANNEL, CONVERTED_BYTES, OneChannelConnection
from leveret.broker.publishing.run import MESSAGE_BYTES
from leveret.broker.queues.messages import ConsumerFailed, ConsumerTimedOut
from leveret.broker.replies import Replies

from .attaching import attach_incoming, attach_outgoing, delete_temporary
from .codec import EMPTY_FRAME, Failed, Message, Said, frame_of
from .consuming import Asked, Consuming
from .credits import CreditSharing
from .errors import (
    FRAMING,
    HANDLE_IN_USE,
    ILLEGAL_STATE,
    RESOURCE_DELETED,
    RESOURCE_LIMIT,
    UNATTACHED,
    Failure,
    failure_of,
)
from .filters import shown_filters
from .management import Management, Respond, is_for_management
from .outcomes import FAILED, RELEASED, Outcome, resume
from .performatives import (
    Accepted,
    Attach,
    Begin,
    Close,
    Composite,
    Detach,
    Disposition,
    End,
    Flow,
    Open,
    Rejected,
    Released,
    Source,
    Target,
    error_said,
)
from .publishing import Publishing
from .session import (
    CREDIT,
    LINKS_MAX,
    Incoming,
    Link,
    Outgoing,
    Requests,
    Responses,
    Session,
    TransferEncoder,
)
from .values import Array, Symbol

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from leveret.broker.channels.confirms import Confirm
    from leveret.broker.channels.seams import Encoder
    from leveret.broker.connections.conversation import Conversation
    from leveret.broker.connections.one_channel import Then
    from leveret.broker.queues.messages import Deliver

    from .login import Codec
    from .senders import Senders

log = logging.getLogger(__name__)

SILENT_LOOKS: Final = 2
"""How often a heartbeat's time a client is looked at; `Flow` gives it up at the sixth."""
READY_AFTER_S: Final = 0.02
"""How long the first messages of a link wait. If they came with the answer to `attach`, Proton
would call a program's handler before the program has its receiver."""
LINKS_SHARES: Final = 4
"""The links of a connection may take so many times `limits.in_flight_bytes`: enough for the
16,384 ordinary links that its sessions allow."""
OUTCOMES: Final = ("accepted", "rejected", "released", "modified")


class _Ready:
    """From the timer: the client had the time to hear that a link is attached."""

    def __init__(self, link: Outgoing) -> None:
        self.link = link


class _Failed:
    """From a link: it has to be detached."""

    def __init__(self, link: Link, failure: Failure) -> None:
        self.link = link
        self.failure = failure


class _GoOn(NamedTuple):
    """From the actor itself: messages of a session are still waiting to be written."""

    session: Session


class Amqp10Connection(OneChannelConnection[None]):
    """See the module."""

    finishes_work = True
    heartbeat_frame = EMPTY_FRAME

    def __init__(
        self, conversation: Conversation[Codec], *, respond: Respond, senders: Senders
    ) -> None:
        super().__init__(conversation)
        self._codec = conversation.protocol
        self._senders = senders
        self._sessions: dict[int, Session] = {}
        self._link_bytes = 0
        """The memory that all links take."""
        self._will_go_on: set[Session] = set()
        self._links: dict[str, Outgoing] = {}
        """By consumer tag."""
        self._publishing = Publishing(self, self._codec.decoder.message_size_max)
        self._consuming = Consuming(self)
        self._management = Management(self, respond)
        self._tell_refusal: Callable[[Failure], None] = self._close
        """Takes why the work that is under way failed."""

    async def start(self) -> None:
        """Beat from `open` on, which tells of it."""

    def receive(self, message: object) -> None:
        """Handle one message."""
        match message:
            case _Ready():
                if self._is_open and self._links.get(message.link.tag) is message.link:
                    self._touched[CHANNEL] = self.channel
                    self.channel.consuming.ready(message.link.tag, via_mailbox=True)
            case _Failed():
                failed = message.link
                if self._is_open and failed.session.links.get(failed.handle) is failed:
                    self._touched[CHANNEL] = self.channel
                    self.detach(failed, message.failure)
            case _GoOn():
                self._will_go_on.discard(message.session)
                if self._is_open:
                    self._touched[CHANNEL] = self.channel
                    with self._delivery_pacer.timing(CONVERTED_BYTES):
                        self._consuming.go_on(message.session)
            case ConsumerTimedOut():
                link = self._links.get(message.consumer.tag or "")
                if link is not None and self.channel.consuming.has(message.uid, message.consumer):
                    self.channel.consuming.timed_out(message)
                    self._touched[CHANNEL] = self.channel
                    detail = f"a message of queue '{link.queue}' was not settled in time"
                    self.detach(link, Failure(RESOURCE_LIMIT, detail))
            case Describe():
                message.links = [
                    one for known in self._sessions.values() for one in known.describe()
                ]
                super().receive(message)
            case Asked():
                if self._is_open:
                    self._touched[CHANNEL] = self.channel
                    self._take_offered()  # while the link still has its credit
                    self._consuming.asked(message)
            case Replies():
                link = self._links.get(message.consumer.tag)
                if link is not None and link.replies is message.consumer:
                    self._consuming.take_replies(link, message)
            case ConsumerFailed():
                link = self._links.get(message.consumer.tag or "")
                if link is not None:
                    self.detach(link, Failure(ILLEGAL_STATE, str(message.failure)))
            case _:
                super().receive(message)

    def flush(self) -> Coroutine[Any, Any, None] | None:
        """Send what the batch wrote."""
        if self._offered:
            self._take_offered()
        if self._consuming.read and self._is_open:
            self._touched[CHANNEL] = self.channel
            self._consuming.settle_read()
        return super().flush()

    # What the client says

    def on_event(self, event: object) -> None:
        """Handle an event. Once the broker has sent `close`, only the client's `close` counts."""
        if not self._is_closing:
            super().on_event(event)
        elif (
            not self._hangs_up_after_send
            and isinstance(event, Said)
            and isinstance(event.what, Close)
        ):
            self._end()

    def _must_wait(self, event: object) -> bool:
        return True

    def _kept_bytes(self, event: object) -> int:
        if isinstance(event, Message):
            return MESSAGE_BYTES + event.first.size_bytes + len(event.payload or b"")
        return MESSAGE_BYTES + (event.what.size_bytes if isinstance(event, Said) else 0)

    def _unsent_bytes(self) -> int:
        kept = sum(size for link in self._links.values() for _, _, size in link.unreported)
        links = (link for session in self._sessions.values() for link in session.links.values())
        waiting = sum(link.waiting_bytes for link in links if isinstance(link, Outgoing))
        return super()._unsent_bytes() + kept + waiting

    def go_on_later(self, session: Session) -> None:
        """See `Host`."""
        if session not in self._will_go_on:
            self._will_go_on.add(session)
            self._delivery_pacer.defer(CONVERTED_BYTES, partial(tell, self.ref, _GoOn(session)))

    def _take(self, event: object) -> None:
        match event:
            case Failed():
                self._close(event.error)
            case HungUp():
                self._end()
            case Message():
                self._on_session(event.channel, partial(self._transfer, event))
            case Said(_, Open() as opening):
                self._begin_connection(opening)
            case Said(_, Close()):
                self.channel.flush()
                self.do(self._finish(), self._close)
            case Said(channel, Begin() as begin):
                self._begin(channel, begin)
            case Said():
                self._on_session(event.channel, partial(self._hear, event.what))

    def _begin_connection(self, opening: Open) -> None:
        if not self._open():
            return
        channel = self.channel
        channel.settling.sharing = CreditSharing(self, CHANNEL, channel.consumers, self._links)
        if opening.idle_time_out:
            self.beside(self._send_heartbeats(opening.idle_time_out / 2000))
        if self.session.heartbeat_s:
            self.beside(self._watch_silence(self.session.heartbeat_s / SILENT_LOOKS))

    def _begin(self, channel: int, begin: Begin) -> None:
        if channel > self.session.channel_max:
            detail = f"channel number ({channel}) exceeds maximum ({self.session.channel_max})"
            self._close(Failure(FRAMING, detail))
            return
        if channel in self._sessions:
            self._close(Failure(ILLEGAL_STATE, f"channel {channel} has a session already"))
            return
        session = self._sessions[channel] = Session(channel, begin, self.frame_max)
        session.is_blocked = self._told_blocked
        self.out.append(session.begin())

    def _on_session(self, channel: int, do: Callable[[Session], None]) -> None:
        """Do something in the session of a channel; what it may not do ends that."""
        session = self._sessions.get(channel)
        if session is None:
            return  # as in RabbitMQ
        self._touched[CHANNEL] = self.channel
        try:
            do(session)
        except Failure as failure:
            if failure.scope == "connection":
                self._close(failure)
            else:
                self._end_session(session, failure)

    def _hear(self, what: Composite, session: Session) -> None:
        if isinstance(what, End):
            self._release_session(session)
            del self._sessions[session.channel]
            self.say(session, End())
            return
        if session.is_ended:
            return
        match what:
            case Attach():
                self._attach(session, what)
            case Flow():
                self._take_flow(session, what)
            case Disposition():
                self._consuming.dispose(session, what)
            case Detach():
                link = session.links.pop(what.handle, None)
                if link is None:
                    raise unattached(what.handle)
                self._link_bytes -= link.size_bytes
                if not link.is_detached:
                    self._release_link(link)
                    self.say(session, Detach(what.handle, what.closed))

    def _transfer(self, message: Message, session: Session) -> None:
        if session.is_ended:
            return
        self.out.append(session.received())
        if message.payload is None:
            return
        link = session.links.get(message.first.handle)
        if link is None or isinstance(link, Outgoing):
            raise unattached(message.first.handle)
        if link.is_detached:
            return
        if isinstance(link, Incoming):
            self._publishing.take(link, message)
        elif isinstance(link, Requests):
            try:
                self._management.take(link, message)
            except Failure as failure:
                if failure.scope != "link":
                    raise
                self.detach(link, failure)

    def _take_flow(self, session: Session, flow: Flow) -> None:
        self.out.extend(session.take_window(flow))
        if flow.handle is not None:
            link = session.links.get(flow.handle)
            if link is None:
                raise unattached(flow.handle)
            if link.is_detached:
                pass
            elif isinstance(link, Outgoing):
                self._consuming.take_credit(link, flow)
            elif flow.echo:
                self.out.append(session.flow(link))
        self._consuming.go_on(session)

    def say(self, session: Session, said: Composite) -> None:
        """Say something in a session, unless that has ended."""
        if not session.is_ended:
            self.out.append(frame_of(session.channel, said))

    def do(self, work: Coroutine[object, object, Then], refused: Callable[[Failure], None]) -> None:
        """Do work beside this actor. refused: takes why it failed."""
        self._tell_refusal = refused
        self.work(work)

    def _refused(self, error: ProtocolError) -> None:
        self._tell_refusal(failure_of(error))

    # Links

    def _attach(self, session: Session, attach: Attach) -> None:
        if attach.handle >= LINKS_MAX:
            detail = f"handle {attach.handle} exceeds maximum ({LINKS_MAX - 1})"
            raise Failure(FRAMING, detail, scope="connection")
        if attach.handle in session.links:
            detail = f"handle {attach.handle} is in use"
            raise Failure(HANDLE_IN_USE, detail, scope="session")
        if self._link_bytes + attach.size_bytes > LINKS_SHARES * self.flow.in_flight_bytes_max:
            detail = (
                "the links of this connection take too much memory. Use shorter names and "
                "filters, or raise limits.in_flight_bytes"
            )
            raise Failure(RESOURCE_LIMIT, detail, scope="session")
        self._add_link(session, attach)
        session.links[attach.handle].size_bytes = attach.size_bytes
        self._link_bytes += attach.size_bytes

    def _add_link(self, session: Session, attach: Attach) -> None:
        refused = partial(self._refuse_link, session, attach)
        if is_for_management(attach):
            try:
                self._management.attach(session, attach)
            except Failure as failure:
                refused(failure)
            return
        if attach.role:
            tag = f"{session.channel}.{attach.handle}"
            link = Outgoing(session, attach.handle, attach.name, tag)
            link.size_max = attach.max_message_size or 0
            link.fail = lambda failure: tell(self.ref, _Failed(link, failure))
            link.is_settled = attach.snd_settle_mode == 1
            link.read = self._consuming.read
            session.links[attach.handle] = self._links[tag] = link
            self.do(self._attach_outgoing(link, attach), refused)
        else:
            incoming = session.links[attach.handle] = Incoming(session, attach.handle, attach.name)
            incoming.fail = lambda failure: tell(self.ref, _Failed(incoming, failure))
            self.do(self._attach_incoming(incoming, attach), refused)

    async def _attach_incoming(self, link: Incoming, attach: Attach) -> Then:
        await attach_incoming(self.channel, link, attach)
        return partial(self._attached_incoming, link, attach)

    def _attached_incoming(self, link: Incoming, attach: Attach) -> None:
        session = link.session
        assert isinstance(attach.target, Target), "`attach_incoming` has seen to it"
        link.address = None if attach.target.address is None else str(attach.target.address)
        link.delivery_count, link.credit = attach.initial_delivery_count or 0, CREDIT
        self.say(
            session,
            Attach(
                attach.name,
                attach.handle,
                role=True,
                snd_settle_mode=attach.snd_settle_mode,
                rcv_settle_mode=0,
                source=attach.source,
                target=attach.target,
                max_message_size=self._codec.decoder.message_size_max,
            ),
        )
        self.out.append(session.flow(link))
        self._senders.add(link)

    async def _attach_outgoing(self, link: Outgoing, attach: Attach) -> Then:
        await attach_outgoing(self.channel, link, attach)
        return partial(self._attached_outgoing, link, attach)

    def _attached_outgoing(self, link: Outgoing, attach: Attach) -> None:
        source = attach.source
        assert isinstance(source, Source), "`attach_outgoing` has seen to it"
        link.address, link.filters = str(source.address), shown_filters(source.filter or {})
        source.default_outcome = Released()
        if source.outcomes is None:
            source.outcomes = Array(Symbol(f"amqp:{name}:list") for name in OUTCOMES)
        self.say(
            link.session,
            Attach(
                attach.name,
                attach.handle,
                role=False,
                snd_settle_mode=1 if link.is_settled else 0,
                rcv_settle_mode=attach.rcv_settle_mode,
                source=source,
                target=attach.target,
                initial_delivery_count=0,
                max_message_size=attach.max_message_size,
            ),
        )
        entry = self.channel.consumers.get(link.tag)
        if attach.unsettled and entry is not None and not link.is_stream:
            resume(self, entry, attach.unsettled)
        if link.replies is None:
            self.services.timers.after(READY_AFTER_S, self.ref, _Ready(link))

    def _refuse_link(self, session: Session, attach: Attach, failure: Failure) -> None:
        """Tell the client that a link cannot be, which begins like one that can."""
        link = session.links.pop(attach.handle, None) or Link(session, attach.handle, attach.name)
        if isinstance(link, Outgoing):
            self._links.pop(link.tag, None)
        session.links[attach.handle] = link
        self.say(
            session,
            Attach(
                attach.name,
                attach.handle,
                role=not attach.role,
                snd_settle_mode=attach.snd_settle_mode,
                rcv_settle_mode=attach.rcv_settle_mode,
                source=None if attach.role else attach.source,
                target=attach.target if attach.role else None,
                initial_delivery_count=0 if attach.role else None,
            ),
        )
        self.detach(link, failure)

    def detach(self, link: Link, failure: Failure) -> None:
        """Detach a link for an error; its client answers."""
        if link.is_detached or link.session.is_ended:
            return
        self._log(failure)
        link.is_detached = True
        self._release_link(link)
        self.say(link.session, Detach(link.handle, closed=True, error=error_said(failure)))

    def _release_link(self, link: Link, outcome: Outcome = RELEASED) -> None:
        """Return what the client holds by a link."""
        if link.temporary and self._is_open:
            self.beside(delete_temporary(self.channel, link.temporary))
            link.temporary = ""
        if isinstance(link, Incoming):
            self._senders.discard(link)
        elif isinstance(link, Responses):
            link.session.forget(link)
        elif isinstance(link, Outgoing) and link.tag and self._is_open:
            self._consuming.release(link, outcome)
            if self._links.get(link.tag) is link:
                del self._links[link.tag]

    def _release_session(self, session: Session) -> None:
        for link in session.links.values():
            self._link_bytes -= link.size_bytes
            if not link.is_detached:
                self._release_link(link, FAILED)
        session.links.clear()

    def _end_session(self, session: Session, failure: Failure) -> None:
        """End a session for an error; its client answers."""
        if not session.is_ended:
            self._log(failure)
            self._release_session(session)
            self.say(session, End(error_said(failure)))
            session.is_ended = True

    def on_cancel(self, channel: int, tag: str) -> None:
        """Tell the client that a link has ended with its queue."""
        link = self._links.get(tag)
        if link is not None:
            self.detach(link, Failure(RESOURCE_DELETED, f"queue '{link.queue}' is deleted"))

    def written(self, message: Deliver, count: int, size_bytes: int) -> None:
        """Note deliveries that leave with this batch, unless they wait for credit."""
        link = self._links.get(message.consumer.tag or "")
        if link is not None and (link.kept or link.waiting_bytes):
            self._watch_unsent()
        if link is not None and link.kept:
            link.unreported.append((message, count, size_bytes))
        else:
            super().written(message, count, size_bytes)

    def encoder_of(self, channel: int, tag: str) -> Encoder:
        """Return what writes the messages of a link."""
        return TransferEncoder(self._links[tag])

    def on_confirm(self, channel: int, confirm: Confirm) -> None:
        """Tell the client that messages were stored, refused, or not routed to any queue."""
        outcome: Composite
        if confirm.refused:
            outcome = Rejected()
        else:
            outcome = Accepted() if confirm.returned is None else Released()
        self._publishing.confirmed(confirm.tag, outcome, multiple=confirm.multiple)

    def on_blocked(self, reason: str | None) -> None:
        """Close or reopen the incoming window of each session."""
        for session in self._sessions.values():
            self.out.append(session.block(blocked=reason is not None))

    # Ends

    async def _finish(self) -> Then:
        """Wait until all that the client asked for is done."""
        await self._finish_requests()
        return self._leave

    def _leave(self) -> None:
        """End the connection behind all that the client said."""
        self.channel.publishing.write_confirms()
        self.out.append(frame_of(0, Close()))
        self._close_after_send()

    def _close(self, failure: Failure) -> None:
        """End the connection for an error; its client answers."""
        if self._is_running:
            self._log(failure)
            self.out.append(frame_of(0, Close(error_said(failure))))
            self._close_after_reply()

    def on_connection_error(self, error: errors.AmqpError) -> None:
        """Send `close` with the matching error condition."""
        self._close(failure_of(error))

    def _release(self) -> None:
        for link in self._links.values():
            if link.replies is not None:
                self.services.directory.replies.forget(link.replies)
        for session in self._sessions.values():
            for one in session.links.values():
                if isinstance(one, Incoming):
                    self._senders.discard(one)
        super()._release()
        self._sessions.clear()
        self._links.clear()

    def _log(self, failure: Failure) -> None:
        log.info(
            "sent an error to a client",
            extra={"connection": self.session.name, "error": str(failure)},
        )


def unattached(handle: int) -> Failure:
    """Return the error for a link that is not there."""
    return Failure(UNATTACHED, f"unattached link handle: {handle}", scope="session")
