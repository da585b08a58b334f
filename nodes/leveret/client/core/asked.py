"""What a channel has asked and the broker has not answered, and which of it an answer is for.

A channel's methods are carried out in order, but RabbitMQ has a consume and a cancel answered by
the queue: its word comes behind the answers to whatever the client asked meanwhile, even behind
the end of the channel. These two name their consumer; all other answers come in the order in which
they were asked for.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from leveret.amqp import Method, spec

from .outcome import Outcome

Replies: TypeAlias = "type[Method] | tuple[type[Method], ...]"


class Call(Outcome[object]):
    """A method that is to be answered, by one of `replies`.

    is_repeatable: asking again on another transport does no harm and gives the same.
    is_own: the channel asks it by itself, anew in each incarnation.
    """

    __slots__ = ("done", "is_abandoned", "is_own", "is_repeatable", "method", "replies", "written")

    def __init__(
        self,
        method: Method,
        replies: Replies,
        *,
        is_repeatable: bool = True,
        is_own: bool = False,
        done: Callable[[Call], None] | None = None,
    ) -> None:
        super().__init__()
        self.method = method
        self.written = method
        """As the broker was told: with the present name of a queue that it named."""
        self.replies = replies
        self.is_repeatable = is_repeatable
        self.is_own = is_own
        self.is_abandoned = False
        """Nobody waits for the answer any more."""
        self.done = done
        """Called in the core when it is done, before whoever waits is told."""

    def _finish(self) -> None:
        if self.done is not None:
            self.is_done = True
            self.done(self)
        super()._finish()


class Asked:
    """The calls of one incarnation of a channel that are not answered yet."""

    def __init__(self) -> None:
        self._in_order: deque[Call] = deque()
        self._of_queues: deque[Call] = deque()

    def add(self, call: Call) -> None:
        """Note what was asked now."""
        is_of_queue = isinstance(call.method, spec.BasicConsume | spec.BasicCancel)
        (self._of_queues if is_of_queue else self._in_order).append(call)

    def clear(self) -> list[Call]:
        """Forget all, and return it: what is answered in order comes first."""
        calls = [*self._in_order, *self._of_queues]
        self._in_order.clear()
        self._of_queues.clear()
        return calls

    @property
    def next(self) -> Call | None:
        """The one that is answered next of those that are answered in order."""
        return self._in_order[0] if self._in_order else None

    @property
    def is_cancelling(self) -> bool:
        """Whether the broker has not answered a cancel yet."""
        return any(isinstance(call.method, spec.BasicCancel) for call in self._of_queues)

    def answered(self, answer: Method) -> Call | None:
        """Take out what `answer` is for; None if nobody asked for such a thing."""
        if isinstance(answer, spec.BasicConsumeOk | spec.BasicCancelOk):
            for call in self._of_queues:
                method = call.method
                assert isinstance(method, spec.BasicConsume | spec.BasicCancel)
                if isinstance(answer, call.replies) and method.consumer_tag == answer.consumer_tag:
                    self._of_queues.remove(call)
                    return call
            return None
        call_in_order = self.next
        if call_in_order is None or not isinstance(answer, call_in_order.replies):
            return None
        return self._in_order.popleft()

    def closed(self) -> Call | None:
        """Take out the channel's close; what was asked before it may stay unanswered."""
        for call in self._in_order:
            if isinstance(call.method, spec.ChannelClose):
                self._in_order.remove(call)
                return call
        return None

    def suspect(self, cause: tuple[int, int], text: str) -> tuple[int, Call] | None:
        """What the broker means when it gives up for `cause`, the ids of a method, and says `text`.

        Several may fit, here and in other channels: with it comes how many of its arguments the
        text names.
        """
        first = [self._in_order[0]] if self._in_order else []
        found = [
            (_named(call.written, text), call)
            for call in (*first, *self._of_queues)
            if cause == (call.method.CLASS_ID, call.method.METHOD_ID)
        ]
        return max(found, key=lambda one: one[0], default=None)

    def remove(self, call: Call) -> None:
        """Forget one call."""
        (self._in_order if call in self._in_order else self._of_queues).remove(call)


def _named(method: Method, text: str) -> int:
    """How many of the method's arguments `text` quotes."""
    values = (getattr(method, name) for name in method.FIELDS)
    return sum(isinstance(value, str) and f"'{value}'" in text for value in values)
