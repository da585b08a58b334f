"""A channel's limit of unacknowledged messages, between its consumers and their queues."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Final, NamedTuple, Protocol

from leveret.broker.queues.messages import Adjust, Deliver, LocalConsumer

from .entries import ConsumerEntry
from .seams import Connection
from .telling import tell_queue
from .turns import Turns
from .unacked import Unacked

PASS_ON_S: Final = 0.02
"""How long the others wait for a consumer whose turn it is, and whose queue may have nothing."""


class HasTurns(Protocol):
    """A part of a channel in which some wait for the turn of others."""

    def pass_on(self) -> None:
        """Have them wait no longer."""


class PassOn(NamedTuple):
    """From the timer: in a part of a channel, some have waited for their turn for long enough."""

    channel: int
    part: HasTurns


class Part(NamedTuple):
    """Messages of a delivery, from one position up to another."""

    message: Deliver
    start: int
    stop: int


class Sharing:
    """See the module; what the client may get next is decided once a batch, for all consumers."""

    def __init__(
        self,
        connection: Connection,
        channel: int,
        consumers: Mapping[str, ConsumerEntry],
        limit: int,
        unsettled: Iterable[Unacked],
    ) -> None:
        """Limit a channel to `limit` messages from now on.

        consumers: the channel's, by tag. unsettled: what it holds.
        """
        held = Counter(one.consumer for one in unsettled if one.counts)
        self._connection = connection
        self._channel = channel
        self._consumers = consumers
        self._turns = Turns(limit, held.total())
        self._offered: list[Deliver] = []
        self._is_passing_on = False
        for entry in consumers.values():
            self.join(entry, held=held[entry.consumer])
            self._tell(entry.consumer)

    @property
    def limit(self) -> int:
        """How many messages the channel may hold."""
        return self._turns.limit

    def join(self, entry: ConsumerEntry, *, held: int = 0) -> None:
        """Let a consumer take part, unless its queue is a stream.

        A stream's messages cannot go back: others would overtake them.
        """
        entry.consumer.reads_ahead = False
        if entry.consumer.stream is None:
            self._turns.join(entry.consumer, entry.own_prefetch, held=held, is_free=entry.auto_ack)

    def leave(self, consumer: LocalConsumer) -> None:
        """Let a consumer take part no more."""
        self._turns.leave(consumer)

    def lift(self) -> None:
        """Let each consumer have what its own prefetch allows."""
        for entry in self._consumers.values():
            if entry.consumer.stream is None:
                self._turns.leave(entry.consumer)
                entry.consumer.prefetch = entry.own_prefetch
                self._tell(entry.consumer)

    def keeps(self, message: Deliver) -> bool:
        """Keep deliveries until the rest of their batch arrives, unless they need no turn."""
        if not self._offered and self._turns.take_alone(message.consumer, len(message.sequences)):
            return False
        self._offered.append(message)
        return True

    def take(self) -> tuple[list[Part], list[Part]]:
        """Return what was offered: what is to be written, in turns, and what goes back."""
        offered, self._offered = self._offered, []
        counts: Counter[LocalConsumer] = Counter()
        messages: dict[LocalConsumer, deque[Deliver]] = {}
        for message in offered:
            counts[message.consumer] += len(message.sequences)
            messages.setdefault(message.consumer, deque()).append(message)
        taken: list[Part] = []
        done = dict.fromkeys(messages, 0)  # of each consumer's first message
        for consumer, turns in groupby(self._turns.take(counts)):
            left = len(list(turns))
            while left:
                message, start = messages[consumer][0], done[consumer]
                stop = min(start + left, len(message.sequences))
                taken.append(Part(message, start, stop))
                left -= stop - start
                done[consumer] = stop
                if stop == len(message.sequences):
                    messages[consumer].popleft()
                    done[consumer] = 0
        refused: list[Part] = []
        for consumer, rest in messages.items():
            for message in rest:
                refused.append(Part(message, done[consumer], len(message.sequences)))
                done[consumer] = 0
        return taken, refused

    def settled(self, unacked: Unacked) -> None:
        """Note that the client is done with a message."""
        if unacked.counts:
            self._turns.settled(unacked.consumer)

    def pass_on(self) -> None:
        """Wait no longer for those whose turn it was."""
        self._is_passing_on = False
        self._turns.pass_on()

    def tell_changes(self) -> None:
        """Tell the queues whose turn it is."""
        if self._turns.is_calm:
            return
        for consumer in self._turns.changes():
            self._tell(consumer)
        if self._turns.is_held_up and not self._is_passing_on:
            self._is_passing_on = True
            timers, ref = self._connection.services.timers, self._connection.ref
            timers.after(PASS_ON_S, ref, PassOn(self._channel, self))

    def is_closed(self, consumer: LocalConsumer) -> bool:
        """Say whether a consumer is to get nothing now."""
        return self._turns.is_closed(consumer)

    def _tell(self, consumer: LocalConsumer) -> None:
        entry = self._consumers[consumer.tag or ""]
        adjust = Adjust(consumer, paused=self.is_closed(consumer))
        tell_queue(self._connection, entry.uid, adjust)
