"""How many messages the consumers of a connection may be sent: their links' credit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from leveret.broker.channels.sharing import Part, Sharing
from leveret.broker.channels.turns import Turns

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from leveret.broker.channels.entries import ConsumerEntry
    from leveret.broker.channels.seams import Connection
    from leveret.broker.queues.messages import LocalConsumer

    from .session import Outgoing

UNSETTLED_MAX: Final = 65_535
"""Messages of one link that a client may hold, whatever credit it gives: each takes memory."""
_NOTHING: Final = -1
"""The prefetch of a consumer that is to get nothing: 0 would be no limit."""


class Credits(Turns):
    """How many messages each consumer may hold: those that it does, and its credit."""

    def __init__(self, links: Mapping[str, Outgoing]) -> None:
        """links: the connection's, by consumer tag."""
        super().__init__(0)
        self._links = links
        self._held: dict[LocalConsumer, int] = {}
        self._free: set[LocalConsumer] = set()
        self._overrun: set[LocalConsumer] = set()
        """They were offered more than their credit. A leader does that again and again if it no
        longer counts a message that the client holds, because another client has settled it."""

    def join(self, consumer: LocalConsumer, own: int, *, held: int = 0, is_free: bool) -> None:
        """Let a consumer take part; it gets nothing before it has credit."""
        self._held[consumer] = held
        if is_free:
            self._free.add(consumer)
        consumer.prefetch = _NOTHING

    def leave(self, consumer: LocalConsumer) -> None:
        """Let a consumer take part no more."""
        self._held.pop(consumer, None)
        self._free.discard(consumer)
        self._overrun.discard(consumer)

    def is_closed(self, consumer: LocalConsumer) -> bool:
        """Say no: the prefetch alone says what it may get."""
        return False

    def take(self, offered: Mapping[LocalConsumer, int]) -> list[LocalConsumer]:
        """Return to whom each next message goes; the others go back."""
        order: list[LocalConsumer] = []
        for consumer, count in offered.items():
            link = self._links.get(consumer.tag or "")
            if link is not None and consumer in self._held:
                taken = min(count, link.room)
                order += [consumer] * taken
                if taken < count:
                    self._overrun.add(consumer)
                if consumer not in self._free:
                    self._held[consumer] += taken
        return order

    def settled(self, consumer: LocalConsumer) -> None:
        """Note that the client is done with a message."""
        if consumer in self._held:
            self._held[consumer] -= 1

    @property
    def is_held_up(self) -> bool:
        """Whether consumers wait for others: never."""
        return False

    @property
    def is_calm(self) -> bool:
        """Say no: a link's credit can change at any time."""
        return False

    def changes(self) -> Iterator[LocalConsumer]:
        """Yield the consumers whose leaders must hear of another prefetch."""
        for consumer, held in self._held.items():
            link = self._links.get(consumer.tag or "")
            room = 0 if link is None else link.room
            if room:
                self._overrun.discard(consumer)
            prefetch = min(held + room, UNSETTLED_MAX)
            if not prefetch or consumer in self._overrun:
                prefetch = _NOTHING
            if prefetch != consumer.prefetch:
                consumer.prefetch = prefetch
                yield consumer


class CreditSharing(Sharing):
    """In the place of a channel's limit: each consumer has credit of its own."""

    def __init__(
        self,
        connection: Connection,
        channel: int,
        consumers: Mapping[str, ConsumerEntry],
        links: Mapping[str, Outgoing],
    ) -> None:
        """As `Sharing`; links: as `Credits`."""
        super().__init__(connection, channel, consumers, 0, ())
        self._turns = Credits(links)
        self._links = links

    def take(self) -> tuple[list[Part], list[Part]]:
        """As `Sharing.take`; the links note which messages they will write."""
        taken, refused = super().take()
        for message, start, stop in taken:
            self._links[message.consumer.tag or ""].sequences += message.sequences[start:stop]
        return taken, refused
