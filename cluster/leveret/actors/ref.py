"""The address of one actor, and what it is asked: all that its senders see.

`mailbox.Mailbox` is the same object from inside.

It outlives restarts: what is queued when an instance crashes is received by the next one.

A mailbox is a deque and the one task that reads it. A memory channel costs 4-8 µs a message for
its checkpoint at each send and receive; a deque that is drained in batches costs 0.2-0.8 µs. One
reader needs no `ParkingLot`, 240 bytes while empty and a dict's bookkeeping at each wake-up: the
task itself is kept. The edges that wait for room are many and rare, and share a lot made on demand.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar, cast

import outcome
import trio
from trio.lowlevel import ParkingLot, Task

from leveret.actors.turn import this_turn

M = TypeVar("M")
# Contravariant: an actor that takes `Publish | Ack` may stand wherever one for `Ack` is wanted.
M_contra = TypeVar("M_contra", contravariant=True)
R = TypeVar("R")


class ActorError(Exception):
    """Something is wrong with the actor that was told or asked."""


class ActorStopped(ActorError):
    """The actor is closed, or crashed while the request was in its hands. Ask its successor."""


class MailboxFull(ActorError):
    """The hard limit was hit: some edge does not await `Ref.room`. A bug, not an overload."""


@dataclass(frozen=True, slots=True)
class RefStatistics:
    """What one mailbox has seen, over all instances of its actor.

    queued: messages that wait now.
    queued_max: the most messages found waiting when a batch began.
    received: messages handled in whole batches.
    batches: batches handled, each with one flush.
    crashes: instances that died.
    owed: requests asked and not yet answered.
    waiting_edges: tasks that wait for room now.
    """

    queued: int
    queued_max: int
    received: int
    batches: int
    crashes: int
    owed: int
    waiting_edges: int


class Request(Generic[R]):
    """A message that is owed one answer: at once, or kept until (say) its entry commits.

    The first answer wins, so a crash later in the batch cannot take it back, and an answer to an
    asker that has given up is dropped.
    """

    __slots__ = ("_answered", "_result")

    def __init__(self) -> None:
        self._answered = trio.Event()
        self._result: outcome.Outcome[R] | None = None

    def answer(self, result: outcome.Outcome[R]) -> None:
        """Give the asker a value or an error, whichever `result` holds."""
        if self._result is None:
            self._result = result
            self._answered.set()

    def reply(self, value: R) -> None:
        """Answer with `value`."""
        self.answer(outcome.Value(value))

    def fail(self, error: Exception) -> None:
        """Answer with `error`, which is raised where the request was asked."""
        self.answer(outcome.Error(error))

    async def answered(self) -> R:
        """Wait for the answer and return its value. A checkpoint.

        Raises:
            Exception: whatever the request was failed with.
        """
        await self._answered.wait()
        assert self._result is not None
        return self._result.unwrap()


class _Owed(Protocol):
    """The part of a request that does not depend on the type of its answer."""

    def fail(self, error: Exception) -> None: ...


class Ref(Generic[M_contra]):
    """Stable address of one actor. First in, first out; one reader."""

    __slots__ = (
        "_batches",
        "_crashes",
        "_edges",
        "_high",
        "_is_closed",
        "_is_idle",
        "_limit",
        "_owed",
        "_queue",
        "_queued_max",
        "_received",
        "_stopped",
        "_task",
        "_turn",
        "name",
    )

    def __init__(self, name: str, *, high: int, limit: int) -> None:
        assert 0 < high <= limit
        self.name = name
        self._high = high
        self._limit = limit
        self._queue: deque[M_contra] = deque()
        # Asked and unanswered. A dict, since a set's order would differ from run to run.
        self._owed: dict[_Owed, None] = {}
        self._is_closed = False
        self._stopped = trio.Event()
        self._turn = this_turn()
        self._task: Task | None = None  # the actor's own, while it is parked
        # Whether nobody has been told yet that there is something to do. Only then is `_task` set.
        self._is_idle = False
        self._edges: ParkingLot | None = None  # made by the first edge that has to wait
        self._queued_max = self._received = self._batches = self._crashes = 0

    def __repr__(self) -> str:
        return f"<Ref {self.name!r}>"

    @property
    def queued(self) -> int:
        """Messages that wait now."""
        return len(self._queue)

    def waiting(self) -> list[object]:
        """Return the messages that wait now, and leave them in the mailbox."""
        return list(self._queue)

    @property
    def is_closed(self) -> bool:
        """Whether it takes no more messages."""
        return self._is_closed

    def tell(self, message: M_contra) -> None:
        """Queue `message` and return. Never waits, so a cycle of actors cannot deadlock.

        Raises:
            ActorStopped: the actor is closed; the message was not queued.
            MailboxFull: the hard limit was hit; the message was not queued.
        """
        queue = self._queue
        if self._is_closed:
            raise ActorStopped(self.name)
        if len(queue) >= self._limit:
            raise MailboxFull(self.name)
        queue.append(message)
        if self._is_idle:
            self._is_idle = False
            if self._turn.is_running:
                self._turn.ready.append(self)  # type: ignore[arg-type]  # it is a `Mailbox`
            else:
                self._wake()

    def put_back(self, message: M_contra) -> None:
        """Queue `message` before all others. For the actor itself: the rest of what it received."""
        self._queue.appendleft(message)

    def peek(self) -> Iterator[object]:
        """Iterate over the messages that wait now."""
        return iter(self._queue)

    async def ask(self, request: Request[R], *, within_s: float) -> R:
        """Tell `request` and wait for its answer. For edges; an actor takes replies as messages.

        A checkpoint. On Cancelled or a timeout the request may still be handled.

        Raises:
            ActorStopped: the actor is closed, or its instance crashed with the request in hand.
            MailboxFull: as for `tell`.
            trio.TooSlowError: no answer within `within_s` seconds.
            Exception: whatever the actor failed the request with.
        """
        self._owed[request] = None
        try:
            with trio.fail_after(within_s):
                self.tell(cast("M_contra", request))
                return await request.answered()
        finally:
            self._owed.pop(request, None)

    async def room(self) -> None:
        """Wait while more than `high` messages are queued. For edges (socket readers) only.

        Who had to wait goes on when the mailbox has fallen to half of `high`, so that edges are
        woken in bulk and rarely. Returns at once, without a checkpoint, when there is room or the
        actor is closed.
        """
        while len(self._queue) > self._high and not self._is_closed:
            if self._edges is None:
                self._edges = ParkingLot()
            await self._edges.park()

    def close(self) -> None:
        """Let the actor end: it takes no more messages and handles those that are queued."""
        self._is_closed = True
        if self._is_idle:
            self._is_idle = False
            self._wake()
        if self._edges is not None:
            self._edges.unpark_all()

    async def stopped(self) -> None:
        """Wait until the actor is gone for good. A checkpoint."""
        await self._stopped.wait()

    def statistics(self) -> RefStatistics:
        """Return what the mailbox has seen. Costs nothing between calls."""
        return RefStatistics(
            queued=len(self._queue),
            queued_max=self._queued_max,
            received=self._received,
            batches=self._batches,
            crashes=self._crashes,
            owed=len(self._owed),
            waiting_edges=len(self._edges) if self._edges is not None else 0,
        )

    def _wake(self) -> None:
        """Have the actor's task go on, if it is parked."""
        if self._task is not None:
            trio.lowlevel.reschedule(self._task)
            self._task = None


def tell(ref: Ref[M], message: M) -> bool:
    """Tell an actor that may be gone; False if it is, and then nobody needs the message."""
    try:
        ref.tell(message)
    except ActorStopped:
        return False
    return True
