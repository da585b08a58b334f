"""What a queue's lead does later: by parts, behind the log, or when it is time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from leveret.actors import Ref
from leveret.broker.queues.messages import ForLead, Wake
from leveret.broker.queues.seams import Alarm, QueueContext

PART_MAX: Final = 2_000
"""Messages that are dealt with between two batches, and in one command: up to 5 ms of work."""


class _Chore:
    __slots__ = ("done", "sequences", "then", "work")

    def __init__(
        self,
        work: Callable[[Sequence[int]], None],
        sequences: Sequence[int],
        then: Callable[[], None] | None,
    ) -> None:
        self.work = work
        self.sequences = sequences
        self.then = then
        self.done = 0


class Chores:
    """Work with many messages, a part at a time: between two, others have turns.

    First in, first out, so that what a consumer settled is settled before it is found to have left.
    While anything is left to do the lead hands nothing out, and to its clients it all happens at
    once.
    """

    def __init__(self) -> None:
        self.waiting: deque[_Chore] = deque()
        """What is left to do."""
        self._left = PART_MAX
        """Messages that may still be dealt with before the next `go_on`."""

    def do(
        self,
        work: Callable[[Sequence[int]], None],
        sequences: Sequence[int],
        then: Callable[[], None] | None = None,
    ) -> None:
        """Do `work` with all of `sequences`, in their order; at once if there are few.

        then: is called behind the last part.
        """
        count = len(sequences)
        if self.waiting or count > self._left:
            self.waiting.append(_Chore(work, sequences, then))
            return
        self._left -= count
        work(sequences)
        if then is not None:
            then()

    def go_on(self) -> None:
        """Do the next part."""
        self._left = PART_MAX
        while self.waiting and self._left > 0:
            chore = self.waiting[0]
            part = chore.sequences[chore.done : chore.done + self._left]
            chore.done += len(part)
            self._left -= len(part)
            chore.work(part)
            if chore.done >= len(chore.sequences):
                self.waiting.popleft()
                if chore.then is not None:
                    chore.then()


class Returns:
    """Commands that count returns, on their way through the log, and what was asked behind them.

    Who gives a message back and then asks for one is to find it, though it is not ready before all
    replicas have counted that it came back.
    """

    def __init__(self) -> None:
        self._submitted = 0
        self._applied = 0
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()
        """What is to be done when so many are applied."""

    def submitted(self) -> None:
        """Note that another one went to the log."""
        self._submitted += 1

    def applied(self) -> None:
        """Note that the next one is applied, and do what waited for it."""
        self._applied += 1
        while self._waiting and self._waiting[0][0] <= self._applied:
            self._waiting.popleft()[1]()

    def then(self, do: Callable[[], None]) -> None:
        """Do something when all that were submitted before are applied; now, if they are."""
        if self._applied == self._submitted:
            do()
        else:
            self._waiting.append((self._submitted, do))


class AlarmClock:
    """Has the lead woken at the earliest time for which it was set."""

    def __init__(self, context: QueueContext, ref: Ref[ForLead]) -> None:
        """Tell the queue's actor, `ref`."""
        self._context = context
        self._ref = ref
        self._alarm: Alarm | None = None
        self._time_ms = 0

    def set(self, time_ms: int, now_ms: int) -> None:
        """Have it woken at `time_ms` at the latest."""
        if self._alarm is not None:
            if self._time_ms <= time_ms:
                return
            self._alarm.cancel()
        self._time_ms = time_ms
        self._alarm = self._context.after(max(time_ms - now_ms, 1) / 1000, self._ref, Wake())

    def rang(self) -> None:
        """Note that the lead is woken."""
        self._alarm = None

    def stop(self) -> None:
        """Forget what it was set for."""
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
