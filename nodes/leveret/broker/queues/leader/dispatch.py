"""Chooses the consumer for each ready message, on the queue's leader.

Consumers take turns, and those with the highest priority are served first. The order of the
messages comes from `tracker`. A new leader starts without consumers, and they attach again.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from typing import Final

from leveret.broker.queues.features import PLAIN, QueueFeatures
from leveret.broker.queues.replicated.state import QueueState

from .consumer import WINDOW_BYTES, Consumer, ConsumerKey, Delivery
from .single_active import SingleActive
from .tracker import MessageTracker

ROUND_BYTES: Final = 4 << 20
"""Messages handed out before others have a turn, and before it is asked again which nodes take
any.  One message may go over."""

ROUND_MESSAGE_BYTES: Final = 1024
"""What each counts there besides its own."""


class Dispatcher:
    """Keeps the consumers of one queue, and assigns the ready messages to them."""

    def __init__(self, state: QueueState, *, features: QueueFeatures = PLAIN) -> None:
        self.messages = MessageTracker(state, features=features)
        self._turns: OrderedDict[Consumer, None] = OrderedDict()
        """Who takes turns; the first of them is the next. There may be thousands."""
        self.is_round_over = False
        """The last `dispatch` ended for `ROUND_BYTES`: there may be more to hand out."""
        self.single = SingleActive()
        self.consumers: dict[ConsumerKey, Consumer] = {}
        self._left: Consumer | None = None
        """Of the consumers that have gone, the one that was handed the latest message."""

    def add(self, consumer: Consumer, *, takes_turns: bool = True) -> None:
        """Register `consumer`; one that takes no turns only holds what `take` gives it."""
        self.consumers[consumer.key] = consumer
        if takes_turns:
            left = self._left
            if not self._turns and left is not None and left.key != consumer.key:
                # Of queues with one consumer at a time, the next one goes on behind the last.
                consumer.newest = left.newest
            self._turns[consumer] = None

    def stop(self, consumer: Consumer) -> None:
        """Give the consumer nothing more.  What it holds stays with its channel."""
        self._turns.pop(consumer, None)
        if consumer.selection is not None:
            self.messages.selections.leave(consumer.selection)
            consumer.selection = None

    def remove(self, consumer: Consumer) -> None:
        """Forget the consumer; what it holds is nobody else's until it is given back."""
        self.stop(consumer)
        self.consumers.pop(consumer.key, None)
        if self._left is None or consumer.newest >= self._left.newest:
            self._left = consumer

    @property
    def active(self) -> int:
        """How many consumers take turns."""
        return len(self._turns)

    @property
    def only_consumer(self) -> Consumer | None:
        """The one that takes turns; None if there is none, or another one."""
        return next(iter(self._turns)) if len(self._turns) == 1 else None

    def has_exclusive(self) -> bool:
        """Say whether a consumer has this queue for itself."""
        only = self.only_consumer
        return only is not None and only.exclusive

    def written(self, consumer: Consumer, count: int, size_bytes: int) -> None:
        """Note that so much left for the consumer's socket."""
        consumer.unwritten -= count
        consumer.unwritten_bytes -= size_bytes

    def dispatch(
        self, takes: Callable[[int], bool] = lambda _: True
    ) -> list[tuple[Consumer, list[Delivery]]]:
        """Hand ready messages to consumers with room: in turns, the highest priority first.

        To be called again if `is_round_over`.

        takes: whether a node may get any now.
        """
        messages = self.messages
        self.is_round_over = False
        if messages.selections:
            messages.prepare_selections()
        elif not messages.features.single_active:  # that one is chosen before there is anything
            if messages.cursor >= messages.state.next and not messages.returned_order:
                return []
            if len(self._turns) == 1:
                (only,) = self._turns
                if (fresh := messages.take_fresh(only, takes)) is not None:
                    return fresh
        rooms = {
            consumer: room
            for consumer in self._served()
            if (room := consumer.room()) > 0 and takes(consumer.key[0])
        }
        handed: dict[Consumer, list[Delivery]] = {}
        deliverable = messages.deliverable()
        last: Consumer | None = None
        left_bytes = ROUND_BYTES
        while rooms:
            circle = deque(rooms)
            if len(circle) > 1:
                top = max(consumer.priority for consumer in rooms)
                circle = deque(consumer for consumer in rooms if consumer.priority == top)
            while circle:
                selection = circle[0].selection
                delivery = messages.selected(selection) if selection else next(deliverable, None)
                if delivery is None:
                    if messages.selections:  # there may be something for the others
                        del rooms[circle.popleft()]
                        continue
                    rooms.clear()
                    break
                last = circle[0]
                handed.setdefault(last, []).append(messages.hand(last, delivery))
                rooms[last] -= 1
                if rooms[last] and last.unwritten_bytes < WINDOW_BYTES:
                    circle.rotate(-1)
                else:
                    circle.popleft()
                    del rooms[last]
                left_bytes -= delivery.location.size + ROUND_MESSAGE_BYTES
                if left_bytes <= 0:
                    rooms.clear()
                    break
        self.is_round_over = left_bytes <= 0
        if messages.selections:
            self.is_round_over |= any(one.is_searching for one in messages.selections.values())
        if last is not None and len(self._turns) > 1:
            self._pass_turns(last)
        return list(handed.items())

    def _served(self) -> Iterable[Consumer]:
        """Return who may get messages: all, or the single active one."""
        if not self.messages.features.single_active:
            return self._turns
        waiting = (one for one in self.consumers.values() if one in self._turns)
        active = self.single.choose(waiting, self.messages.now_ms)
        return () if active is None else (active,)

    def _pass_turns(self, last: Consumer) -> None:
        """Let the consumer behind `last` be the next one."""
        for consumer in list(self._turns):
            self._turns.move_to_end(consumer)
            if consumer is last:
                break
