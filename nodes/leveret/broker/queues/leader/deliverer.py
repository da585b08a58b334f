"""Sends the messages that the dispatcher has assigned, and keeps the watermark ahead of them.

Spec: docs/decisions/0007-redelivered-is-a-replicated-watermark.md.
"""

from __future__ import annotations

from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from leveret.actors import tell
from leveret.amqp.delivery import with_header
from leveret.amqp.fields import Long
from leveret.broker.queues import protocol
from leveret.broker.queues.messages import GoOn
from leveret.broker.queues.replicated import machine

from .outlet import read_records

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from leveret.actors import Ref
    from leveret.broker.queues.messages import ForLead
    from leveret.broker.queues.seams import QueueLog

    from .consumer import Consumer, Delivery
    from .dispatch import Dispatcher
    from .outlet import Outlet, Parcel
    from .read_ahead import ReadAhead
    from .settler import Settler

COUNT_HEADER: Final = "x-delivery-count"

_sequence_of, _redelivered_of = attrgetter("sequence"), attrgetter("redelivered")


class Deliverer:
    """The part of a queue's leader that reads messages from the log and sends them to consumers."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        settler: Settler,
        outlet: Outlet,
        read_ahead: ReadAhead,
        *,
        log: QueueLog,
        ref: Ref[ForLead],
    ) -> None:
        self._dispatcher, self._messages = dispatcher, dispatcher.messages
        self._settler, self._annotations = settler, settler.annotations
        self._outlet = outlet
        self._read_ahead = read_ahead
        self._log = log
        self._ref = ref
        self.marking = False
        """A move of the mark is on its way through the log."""
        self._after_mark: list[Callable[[], None]] = []
        self.gets: list[Callable[[], None]] = []
        """What was asked for and waits until nothing is left to do."""

    def dispatch(self) -> None:
        """Send ready messages to the consumers that have room, unless the queue is paused."""
        messages, dispatcher = self._messages, self._dispatcher
        if messages.state.is_paused:
            self._read_ahead.recall()
            return
        dropped: list[int] = []
        for consumer, deliveries in dispatcher.dispatch(self._outlet.takes):
            if consumer.no_ack:
                dropped += [delivery.sequence for delivery in deliveries]
            self._outlet.deliver(consumer, deliveries, partial(self._parcel, consumer))
        if dispatcher.is_round_over or (self.gets and not self.marking):
            tell(self._ref, GoOn())
        if dropped:
            self._settler.drop(dropped, messages.features.durability.deferred)
        for consumer in dispatcher.single.news() if messages.features.single_active else ():
            news = protocol.Active(consumer.activated)
            self._outlet.reply(consumer.key[0], consumer.attachment, news)
        if messages.wants_mark() and dispatcher.active:
            self.move_mark()

    def once_back(self, do: Callable[[], None]) -> None:
        """Do something as soon as nothing is read ahead."""
        if self._read_ahead.recall():
            self.gets.append(do)
        else:
            do()

    def move_mark(self, then: Callable[[], None] | None = None) -> None:
        """Advance the redelivery watermark through the log, unless that is in progress.

        then: is called when the log has applied the new watermark.
        """
        if not self.marking:
            self.marking = True
            command = machine.mark(self._messages.state.uid, self._messages.next_mark())
            self._log.submit(command, lambda _: None)
        if then is not None:
            self._after_mark.append(then)

    def on_marked(self, *, is_leader: bool) -> None:
        """Resume the requests that waited for the watermark, which the log has now applied."""
        self.marking = False
        waiting, self._after_mark = self._after_mark, []
        # If there is a new leader, the clients send their requests to it again.
        for resume in waiting if is_leader else ():
            resume()

    def _parcel(self, consumer: Consumer, deliveries: Sequence[Delivery]) -> Parcel:
        """Return the numbers of deliveries, their flags, and the messages as the client sees them.

        What these are larger than stored counts as unwritten, too.
        """
        state, records = self._messages.state, self.records(deliveries)
        if self._messages.features.counts_returns or state.notes or self._annotations.recent:
            stored = sum(delivery.location.size for delivery in deliveries)
            consumer.unwritten_bytes += sum(map(len, records)) - stored
        return (
            list(map(_sequence_of, deliveries)),
            list(map(_redelivered_of, deliveries)),
            records,
        )

    def records(self, deliveries: Sequence[Delivery]) -> list[bytes | memoryview]:
        """Read messages from the log, and add their annotations and delivery counts."""
        state, records = self._messages.state, read_records(self._log, deliveries)
        if state.notes or self._annotations.recent:
            merged = partial(self._annotations.merged, state)
            records = list(map(merged, map(_sequence_of, deliveries), records))
        if self._messages.features.counts_returns:
            for at, delivery in enumerate(deliveries):
                count = state.returns.get(delivery.sequence, 0)
                records[at] = with_header(records[at], COUNT_HEADER, Long(count))
        return records
