"""The actor of a processor: it takes from its queue, and publishes what is made of each message.

It is a consumer like any other, on the node that leads the queue, and the only one there.  What it
has taken stays in the queue until all that came of it is confirmed.  Should its node die between
the two, the next one does it all again under the same numbers (decision 0011), so that the queues
that have it already store nothing twice.
"""

from __future__ import annotations

import logging
import math
from bisect import insort
from typing import TYPE_CHECKING, Final, cast

import trio

from leveret.actors import Actor, ActorStopped, tell
from leveret.broker.publishing.run import Origin, PublishRun
from leveret.broker.queues.messages import (
    Attach,
    ConsumerCancelled,
    ConsumerFailed,
    Deliver,
    Detach,
    ExclusiveUse,
    LeaderChanged,
    LocalConsumer,
    QueueFailed,
    QueueGone,
    Settle,
    Written,
)

from .content import ProcessingFailed, Taken, failed
from .expressions import ExpressionError
from .parcels import Parcel

if TYPE_CHECKING:
    from collections.abc import Sequence

    from leveret.broker.queues.queue import QueueMessage

    from .content import Outgoing
    from .place import Place, Tally


log = logging.getLogger(__name__)

STOP_WITHIN_S: Final = 3.0
"""How long a processor that is to end may still take for what it has begun."""
AGAIN_S: Final = 1.0
"""Rest before what could not be done is tried again: a queue was full, or had another consumer."""
IN_HAND_BYTES_MAX: Final = 16 << 20
"""Of messages that are taken and of what was made of them: beyond, no more are asked for."""


class Stop:
    """To a processor: end, and give back what is not done."""


class _End:
    """To itself: whatever is not done by now is given back."""


class _Again:
    """To itself: publish once more what was not taken for some place."""

    def __init__(self, destination: str) -> None:
        self.destination = destination


class _Attached:
    """To itself: how it went to become the queue's consumer."""

    def __init__(self, consumer: LocalConsumer, refusal: str | None) -> None:
        self.consumer = consumer
        self.refusal = refusal


class _TryToAttach:
    """To itself: the queue may take a consumer now."""


class ProcessorActor(Actor[object]):
    """See the module."""

    in_hand_bytes_max = IN_HAND_BYTES_MAX

    def __init__(self, place: Place, tally: Tally, nursery: trio.Nursery, *, prefetch: int) -> None:
        """Take from the queue of `place`.

        nursery: for what must be waited for; it is cancelled when the processor has ended.
        """
        self.place = place
        self.tally = tally
        self._recorder = place.directory.recorder
        self._origin = Origin(place.vhost, f'processor "{place.name}"', 0, "")
        self._nursery = nursery
        self.prefetch = prefetch
        """Messages that it may hold; `prepare` may still change it."""
        self._consumer: LocalConsumer | None = None
        self.held: dict[int, Taken] = {}
        """What is not settled, by its place in the queue."""
        self._parcels: dict[int, Parcel] = {}
        self._numbers = 0
        self._late: dict[str, list[Parcel]] = {}
        """Those that are tried again soon, in their order, by where they go."""
        self._held_bytes = 0
        """Of all in `held`."""
        self.made_bytes = 0
        """Of all that is published and not confirmed."""
        self._untold: list[Written] = []
        """What the queue gets to know when it may send more."""
        self.is_stopping = False

    async def start(self) -> None:
        """Become the queue's consumer."""
        # Of an instance before this one, which crashed.
        self.place.directory.forget_connection(self.ref)
        self._attach()

    def receive(self, message: object) -> None:
        """Handle one message."""
        match message:
            case Deliver():
                self._deliver(message)
            case PublishRun():
                self._came_home(message)
            case _Again():
                for parcel in self._late.pop(message.destination, ()):
                    self._send(parcel)
            case LeaderChanged():
                if message.consumer is self._consumer:
                    held = list(self.held)
                    self._tell_queue(Attach(message.consumer, held, again=True))
            case ConsumerCancelled() | ConsumerFailed():
                # What it held is given to others, or to this one again.
                if message.consumer is self._consumer:
                    self.start_anew()
            case _TryToAttach():
                if self._consumer is None:
                    self._attach()
            case _Attached():
                self._attached(message)
            case Stop():
                self.is_stopping = True
                self.place.timers.after(STOP_WITHIN_S, self.ref, _End())
                self._end_if_done()
            case _End():
                self._leave()

    def flush(self) -> None:
        """Let the queue send more, unless there is much in hand."""
        if self._untold and not self.has_much:
            untold, self._untold = self._untold, []
            for written in untold:
                self._tell_queue(written)

    # Taking

    @property
    def has_much(self) -> bool:
        """Whether it takes no more for now: an alarm for memory could never end otherwise."""
        return self._held_bytes + self.made_bytes >= self.in_hand_bytes_max

    def _attach(self) -> None:
        if self.is_stopping:
            return
        consumer = self._consumer = LocalConsumer(
            number=self.place.directory.next_consumer_number(),
            connection=self.ref,
            channel=0,
            tag=f"processor {self.place.name}",
            no_ack=False,
            # Else two of them would share the parts of one message between them.
            exclusive=True,
            prefetch=self.prefetch,
            priority=0,
        )
        consumer.timeout_ms = 0
        self._nursery.start_soon(self._ask, consumer)

    async def _ask(self, consumer: LocalConsumer) -> None:
        await self.prepare()
        consumer.prefetch = self.prefetch
        queue = self.place.directory.queue(self.place.uid)
        refusal = None
        try:
            if queue is None:
                raise QueueGone  # noqa: TRY301 - as the queue's actor says it
            await queue.ask(Attach(consumer), within_s=math.inf)
        except ExclusiveUse:
            refusal = "the processor's queue has another consumer"
        except QueueGone:
            refusal = "the processor's queue was deleted"
        except (QueueFailed, ActorStopped) as error:
            refusal = str(error)
        tell(self.ref, _Attached(consumer, refusal))

    def _attached(self, message: _Attached) -> None:
        if message.consumer is not self._consumer:
            return
        self.tally.waits_for = message.refusal
        if message.refusal is not None:
            self._consumer = None
            self._later(_TryToAttach())

    def _deliver(self, message: Deliver) -> None:
        consumer = message.consumer
        size_bytes = sum(map(len, message.records))
        self._untold.append(Written(consumer, message.attachment, len(message.records), size_bytes))
        if consumer is not self._consumer or self.is_stopping:
            return  # it is detached, or about to be, which gives them back
        if message.uid not in self._recorder.quiet:
            batch = message.sequences, message.records, message.redelivered
            self._recorder.delivered(message.uid, self._origin, "", *batch, no_ack=False)
        for sequence, record in zip(message.sequences, message.records, strict=True):
            self._let_go(sequence)
            taken = self.held[sequence] = Taken(message.uid, sequence, record)
            self._held_bytes += taken.size_bytes
            self.take(taken)

    def _let_go(self, sequence: int) -> None:
        taken = self.held.pop(sequence, None)
        if taken is not None:
            self._held_bytes -= taken.size_bytes

    def take(self, taken: Taken) -> None:
        """Begin to do what is to be done with a message."""
        raise NotImplementedError

    async def prepare(self) -> None:
        """Find out what must be known before the first message."""

    # Publishing

    def fail(self, taken: Taken, failure: ProcessingFailed) -> None:
        """Put a message where those go of which nothing can be made."""
        self.tally.failed += 1
        self.tally.last_error = str(failure)
        place = self.place
        self.publish([taken], [failed(taken, place.name, failure, place.failed_queue)])

    def failure_of(self, error: Exception) -> ProcessingFailed:
        """Return why nothing came of a message; a bug goes to the log with its stack.

        The message would meet the bug wherever it is taken next.
        """
        if isinstance(error, ProcessingFailed):
            return error
        if isinstance(error, ExpressionError):
            return ProcessingFailed(str(error))
        log.error(
            "a processor could not handle a message because of an error in Leveret; please report "
            "the stack trace",
            exc_info=error,
            extra=self.place.told,
        )
        return ProcessingFailed(f"an error in Leveret: {error!r}")

    def publish(
        self, source: Sequence[Taken], outgoing: Sequence[Outgoing], *, first: int | None = None
    ) -> None:
        """Publish what came of messages; they are settled when their queues have it.

        first: the place in the queue that numbers it; None: that of the first message.
        """
        self._numbers += 1
        first = source[0].sequence if first is None else first
        parcel = Parcel(self._numbers, source, outgoing, first=first, place=self.place)
        self._parcels[parcel.number] = parcel
        self.made_bytes += parcel.size_bytes
        for taken in source:
            if self.held.get(taken.sequence) is taken:
                self._held_bytes -= taken.size_bytes
            taken.empty()
        if parcel.destination in self._late:
            self._put_off(parcel)
        else:
            self._send(parcel)

    def _put_off(self, parcel: Parcel) -> None:
        """Publish it later, and behind it what comes for the same place meanwhile."""
        if parcel.destination not in self._late:
            self._late[parcel.destination] = []
            self._later(_Again(parcel.destination))
        insort(self._late[parcel.destination], parcel, key=lambda one: one.number)

    def _send(self, parcel: Parcel) -> None:
        if parcel.number not in self._parcels:
            return  # the one before it was the last to wait for
        if self.place.is_blocked():
            self.tally.waits_for = "an alarm blocks all publishers"
            self._put_off(parcel)
            return
        for run in parcel.take_runs(self.ref):
            exchange = self.place.exchange(run.exchange)
            run.is_told, run.sender = True, self._origin
            run.is_recorded = self._recorder.is_loud(self.place.uid, run.records[0])
            if exchange is None:
                self.tally.waits_for = f"there is no exchange {run.exchange!r} to publish to"
                run.taken = 0
                tell(self.ref, run)
            elif not tell(exchange, run):
                run.lose()
        if not parcel.under_way:  # nothing came of it
            self._done(parcel)

    def _came_home(self, run: PublishRun) -> None:
        parcel = self._parcels.get(run.epoch)
        if parcel is None:
            return
        if run.is_dropped and not run.exchange:
            # A queue that is missing is a mistake, an exchange without a binding may be meant.
            self.tally.waits_for = f"there is no queue {run.routing_key!r}"
            self.place.declare_if_failed_queue(run.routing_key)
            run.taken = 0
        parcel.came_home(run)
        if parcel.under_way:
            return
        if parcel.has_rest:
            self._put_off(parcel)
        else:
            self.tally.waits_for = None
            self._done(parcel)

    def _done(self, parcel: Parcel) -> None:
        del self._parcels[parcel.number]
        self.made_bytes -= parcel.size_bytes
        sequences = [one.sequence for one in parcel.source]
        for sequence in sequences:
            self._let_go(sequence)
        self.tally.processed += len(sequences)
        self.tally.published += len(parcel.outgoing)
        if self.place.uid not in self._recorder.quiet:
            made = str(len(parcel.outgoing)), parcel.destination
            self._recorder.settled(self.place.uid, self._origin, "processed", sequences, *made)
        self._tell_queue(Settle(sequences))
        self._end_if_done()

    # Ends

    @property
    def is_busy(self) -> bool:
        """Whether something has been begun that is better done than done again."""
        return any(one.under_way or one.is_begun for one in self._parcels.values())

    def _end_if_done(self) -> None:
        if self.is_stopping and not self.is_busy:
            self._leave()

    def _leave(self) -> None:
        self.forget()
        self.ref.close()

    def start_anew(self) -> None:
        """Give all back, and become the queue's consumer again."""
        self.forget()
        self._later(_TryToAttach())

    def forget(self) -> None:
        """Give back all that is not done."""
        consumer, self._consumer = self._consumer, None
        self.held.clear()
        self._parcels.clear()
        self._late.clear()
        self._untold.clear()
        self._held_bytes = self.made_bytes = 0
        if consumer is not None:
            self._tell_queue(Detach(consumer))

    def _tell_queue(self, message: QueueMessage) -> None:
        queue = self.place.directory.queue(self.place.uid)
        if queue is not None:
            tell(queue, message)

    def _later(self, message: object) -> None:
        self.place.timers.after(AGAIN_S, cast("object", self.ref), message)  # type: ignore[arg-type]
