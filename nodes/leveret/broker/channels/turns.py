"""How the consumers of one channel share its limit of unacknowledged messages. Pure.

The queues' leaders hand messages out by themselves, and may be on other nodes.  So each consumer
is told how many it may hold; what comes beyond the channel's limit goes back unseen.  Who had its
share, or gave something back, waits for its next turn: whoever was served longest ago comes first.
If there is nothing for it then, `pass_on` lets the others go on.

A consumer that is alone is told the limit once, and its leader keeps it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from leveret.broker.queues.messages import LocalConsumer


class _Turn:
    """What a consumer has of the limit."""

    __slots__ = ("granted", "held", "is_closed", "is_free", "is_waiting", "own", "was_refused")

    def __init__(self, own: int, held: int, *, is_free: bool) -> None:
        self.own = own
        """Its own prefetch; 0 is unlimited."""
        self.held = held
        self.is_free = is_free
        """It acknowledges nothing, so it uses up nothing; but it waits like the others."""
        self.granted = 0
        """What it was allowed in its turn, and did not get yet."""
        self.is_waiting = False
        self.is_closed = False
        """Its leader was told to give it nothing."""
        self.was_refused = False
        """Its leader sent what has no room: it may count otherwise than we, and would go on."""


class Turns:
    """See the module."""

    def __init__(self, limit: int, used: int = 0) -> None:
        """Share `limit` messages, of which the channel holds `used` already."""
        self.limit = limit
        self._used = used
        self._turns: dict[LocalConsumer, _Turn] = {}
        """In the order in which they were served last."""

    @property
    def room(self) -> int:
        """How many more messages the channel may hold."""
        return max(self.limit - self._used, 0)

    def join(self, consumer: LocalConsumer, own: int, *, held: int = 0, is_free: bool) -> None:
        """Let a consumer take part, which holds `held` of what the channel does."""
        self._turns[consumer] = _Turn(own, held, is_free=is_free)
        consumer.prefetch = min(own or self.limit, self.limit)

    def leave(self, consumer: LocalConsumer) -> None:
        """Let a consumer take part no more; what it holds counts until it is settled."""
        self._turns.pop(consumer, None)

    def is_closed(self, consumer: LocalConsumer) -> bool:
        """Say whether a leader is to give the consumer nothing now."""
        turn = self._turns.get(consumer)
        return turn is not None and turn.is_closed

    def take(self, offered: Mapping[LocalConsumer, int]) -> list[LocalConsumer]:
        """Return to whom each next message goes, until there is no room; the others go back.

        offered: how many messages there are for each consumer.
        """
        order: list[LocalConsumer] = []
        left = {consumer: offered[consumer] for consumer in self._turns if consumer in offered}
        while left and self.room:
            for consumer in list(left):
                if not self.room:
                    break
                turn = self._turns[consumer]
                turn.granted = max(turn.granted - 1, 0)
                if not turn.is_free:
                    turn.held += 1
                    self._used += 1
                order.append(consumer)
                left[consumer] -= 1
                if not left[consumer]:
                    del left[consumer]
        for consumer in reversed(dict.fromkeys(reversed(order))):
            turn = self._turns[consumer] = self._turns.pop(consumer)
            turn.is_waiting = not turn.is_free and turn.held >= consumer.prefetch
        for consumer in left:
            turn = self._turns[consumer]
            turn.is_waiting = turn.was_refused = True
        return order

    def take_alone(self, consumer: LocalConsumer, count: int) -> bool:
        """Take messages for the only consumer, if they leave it room; otherwise return False."""
        turn = self._turns.get(consumer)
        if turn is None or len(self._turns) > 1 or turn.is_free or turn.is_waiting:
            return False
        if self._used + count > self.limit or turn.held + count >= consumer.prefetch:
            return False
        turn.granted = max(turn.granted - count, 0)
        turn.held += count
        self._used += count
        return True

    @property
    def is_calm(self) -> bool:
        """Whether nobody waits for a turn, so that there are no `changes`."""
        for turn in self._turns.values():
            if turn.is_waiting or turn.is_free or turn.was_refused:
                return False
        return True

    def settled(self, consumer: LocalConsumer) -> None:
        """Note that the client is done with a message."""
        self._used -= 1
        turn = self._turns.get(consumer)
        if turn is not None:
            turn.held -= 1

    def pass_on(self) -> None:
        """Wait no longer for those whose turn it was: their queues have nothing."""
        for turn in self._turns.values():
            turn.granted = 0

    @property
    def is_held_up(self) -> bool:
        """Whether consumers wait for one whose turn it is."""
        turns = self._turns.values()
        return any(turn.granted for turn in turns) and any(turn.is_waiting for turn in turns)

    def changes(self) -> Iterator[LocalConsumer]:
        """Give turns to those that wait; yield the consumers whose leaders must hear of it."""
        room = self.room
        free = room - sum(turn.granted for turn in self._turns.values())
        waiting = [
            turn
            for turn in self._turns.values()
            if turn.is_waiting and not (turn.own and turn.held >= turn.own)
        ]
        share = max(free // len(waiting), 1) if waiting else 0
        for consumer, turn in self._turns.items():
            told = (consumer.prefetch, turn.is_closed)
            if consumer.no_ack:
                # What its leader hands out is gone from the queue, and cannot go back.
                turn.is_closed = not room
            elif turn.is_free:
                turn.is_waiting = turn.is_closed = turn.is_waiting and not room
            elif turn in waiting and free > 0:
                free -= share
                turn.is_waiting = turn.is_closed = False
                turn.granted = share if len(self._turns) > 1 else 0
                allowed = turn.held + share
                consumer.prefetch = min(allowed, turn.own or allowed)
            elif turn.is_waiting and (turn.was_refused or consumer.prefetch > turn.held):
                turn.is_closed = True
            is_astray, turn.was_refused = turn.was_refused, False
            if is_astray or told != (consumer.prefetch, turn.is_closed):
                yield consumer
