"""What a connection's client gives credit for, and what it says of the messages that it got."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from leveret.actors import is_slice_over, tell
from leveret.amqp.errors import AmqpError
from leveret.broker.channels.operations.asking import ask
from leveret.broker.channels.telling import tell_queue
from leveret.broker.queues.messages import Annotate, Count, QueueFailed

from .outcomes import Outcome, outcome_of
from .performatives import Disposition, Flow
from .session import Outgoing, TransferEncoder
from .values import SERIAL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.channels.transaction import End
    from leveret.broker.queues.messages import LocalConsumer
    from leveret.broker.replies import Replies

    from .seams import Host
    from .session import Session

ASKS_MAX: Final = 5
"""How often in a row a queue that has messages may give none before a link counts as drained:
they are for others."""
ASK_AGAIN_S: Final = 0.02


class Asked:
    """To the actor: what a queue has that a link was not sent."""

    def __init__(self, link: Outgoing, available: int, *, drains: bool, is_held: bool) -> None:
        """drains: the link's credit ends with that. is_held: the session's window was full."""
        self.link = link
        self.available = available
        self.drains = drains
        self.is_held = is_held


class Consuming:
    """See the module."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.read: list[int] = []
        """Delivery tags of messages of streams that are written: there is nothing to settle."""

    def take_credit(self, link: Outgoing, flow: Flow) -> None:
        """Take what the client says of a link."""
        if link.is_asking:
            link.next_flow = flow
            if link.is_draining:
                return  # the drain would use up this credit, too
        link.take_credit(flow.delivery_count, flow.link_credit or 0)
        link.is_drain_held = False
        if (flow.drain or flow.echo) and not link.is_asking:
            self._start_asking(link, drains=bool(flow.drain))

    def _start_asking(self, link: Outgoing, *, drains: bool) -> None:
        sharing = self._host.channel.settling.sharing
        assert sharing is not None, "as of `open`"
        sharing.tell_changes()  # before the queue is asked what is left
        link.is_asking, link.is_draining = True, drains
        self._host.beside(self._ask(link, drains=drains))

    def go_on(self, session: Session) -> None:
        """Write what has waited for credit, or for the session's window."""
        for link in session.links.values():
            if not isinstance(link, Outgoing):
                continue
            while link.kept and link.room:
                if is_slice_over():
                    self._host.go_on_later(session)
                    return
                tag, record, redelivered = link.kept.popleft()
                session.deliver(self._host.out, link, tag, record, redelivered=redelivered)
                if not link.kept:
                    self._report(link)
            if link.is_drain_held and not session.is_held:
                link.is_drain_held = False
                self._start_asking(link, drains=True)

    def _report(self, link: Outgoing) -> None:
        """Have what sends to a link send more: nothing of that waits any more."""
        for part in link.unreported:
            self._host.written(*part)
        link.unreported.clear()
        if link.replies is not None:
            link.replies.waiting_bytes -= link.reply_bytes
            link.reply_bytes = 0

    def take_replies(self, link: Outgoing, message: Replies) -> None:
        """Write replies, or keep them until there is credit."""
        encoder = TransferEncoder(link)
        for record in message.records:
            encoder.append(self._host.out, link.delivery_count, False, record, 0)
        link.reply_bytes += message.size_bytes
        if not link.kept:
            self._report(link)

    async def _ask(self, link: Outgoing, *, drains: bool) -> None:
        """Find out what a queue has for a link. drains: it is to give that now."""
        available = silences = 0
        channel = self._host.channel
        while not link.is_detached and not channel.is_closed:
            entry = channel.consumers.get(link.tag)
            if entry is None:
                break  # it is for responses or replies, which nobody keeps elsewhere
            if not entry.is_ready:
                await trio.sleep(ASK_AGAIN_S)
                continue
            queue = self._host.services.catalog.model.queue_by_uid(entry.uid)
            before, counts = (link.delivery_count, link.skipped), None
            with suppress(AmqpError, QueueFailed):  # without a leader it can give nothing
                if queue is not None:
                    counts = await ask(channel, queue, Count(entry.consumer))
            available = counts.ready if counts else 0
            silences = silences + 1 if before == (link.delivery_count, link.skipped) else 0
            if not drains or not available or not link.room or silences >= ASKS_MAX:
                break
            await trio.sleep(ASK_AGAIN_S)
        tell(self._host.ref, Asked(link, available, drains=drains, is_held=link.session.is_held))

    def asked(self, message: Asked) -> None:
        """Tell the client what its link's queue has."""
        link = message.link
        flow, link.next_flow, link.is_asking = link.next_flow, None, False
        if link.is_detached or link.session.is_ended:
            return
        self._answer(link, message)
        if flow is not None:
            self.take_credit(link, flow)
        self.go_on(link.session)

    def _answer(self, link: Outgoing, message: Asked) -> None:
        if message.drains:
            has_more = link.credit and (link.kept or (message.is_held and message.available))
            if has_more or link.waiting_bytes:
                link.is_drain_held = True
                return
            link.delivery_count = (link.delivery_count + link.credit) & SERIAL
            link.credit = 0
        told = link.session.flow(link, drained=message.drains, available=message.available)
        self._host.out.append(told)

    def dispose(self, session: Session, said: Disposition) -> None:
        """Take what the client says of its messages.

        Raises:
            Failure: it says nothing that is known.
        """
        if not said.role:
            return  # of what it published, and has settled
        outcome = outcome_of(said.state)
        last = said.first if said.last is None else said.last
        taken = session.take_unsettled(said.first, last)
        self._end([tag for tag, link in taken if not link.is_stream], outcome)
        if not said.settled:
            self._host.say(session, Disposition(False, said.first, last, True, said.state))

    def _end(self, tags: Sequence[int], outcome: Outcome) -> None:
        """Tell the queues what becomes of messages."""
        channel = self._host.channel
        if outcome.end != "ack":
            found: dict[tuple[int, LocalConsumer], list[int]] = {}
            for one in filter(None, map(channel.settling.unacked.get, tags)):
                found.setdefault((one.uid, one.consumer), []).append(one.sequence)
            for (uid, consumer), sequences in found.items():
                note = Annotate(consumer, sequences, outcome.headers, outcome.count_offset)
                tell_queue(channel.connection, uid, note)
        for tag in tags:
            self.settle(tag, outcome.end)

    def release(self, link: Outgoing, outcome: Outcome) -> None:
        """Give back what the client holds by a link, and give it nothing more."""
        link.credit = 0
        held = link.session.forget(link) + link.refused
        if link.is_stream:
            # Nothing returns to a stream, but its consumer is let go only if it holds nothing.
            self.read += [*link.refused, *(tag for tag, _, _ in link.kept)]
            link.kept.clear()
        elif link.replies is None:
            self._end(held, outcome)
        self._host.channel.consuming.forget(link.tag)
        if link.replies is not None:
            self._host.services.directory.replies.forget(link.replies)

    def settle_read(self) -> None:
        """Have streams send more in the place of what is written."""
        read = self.read.copy()
        self.read.clear()
        for tag in read:
            self.settle(tag, "ack")

    def settle(self, tag: int, end: End) -> None:
        """Tell a queue what becomes of a message."""
        with suppress(AmqpError):  # it was taken from the client meanwhile
            self._host.channel.settling.take(tag, end, multiple=False)
