"""The receiving side of a `Ref`: how the messages of one actor get to it, batch by batch.

A batch is handled in somebody's turn (see `turn`), most often that of who told the actor. The
actor's own task is parked meanwhile; it goes on when the actor waits for something, has failed,
has too much to do for one turn, or is at its end.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

import trio
from trio.lowlevel import Abort, RaiseCancelT

from leveret.actors.actor import Actor, EndBatch, EndSlice, Probe
from leveret.actors.ref import ActorStopped, Ref, _Owed

# Messages between two flushes, which bounds the wait of a ready neighbour: about 1 ms at 4 µs each.
BATCH_MAX: Final = 256

M = TypeVar("M")


class Mailbox(Ref[M]):
    """See the module. For the supervisor alone."""

    __slots__ = ("_actor", "_began_s", "_error", "_probe", "_rest", "_taken")

    def __init__(self, name: str, *, high: int, limit: int, probe: Probe) -> None:
        super().__init__(name, high=high, limit=limit)
        # Two looks at the clock are a tenth of a batch of 16: not taken where nobody is told.
        self._probe = None if type(probe).batch is Probe.batch else probe
        self._actor: Actor[M] | None = None  # None: it takes no messages now
        # What is left of the flush, for the actor's own task.
        self._rest: Coroutine[Any, Any, None] | None = None
        self._error: Exception | None = None
        self._taken = 0
        self._began_s = 0.0

    async def serve(self, actor: Actor[M]) -> None:
        """Give `actor` what is told, until the mailbox is closed and drained.

        Raises:
            Exception: the actor's own.
        """
        self._actor = actor
        try:
            while True:
                if self._error is not None:
                    raise self._error
                if self._rest is not None:
                    rest, self._rest = self._rest, None
                    await rest
                    self._flushed()
                    self._actor = actor
                elif self._queue:
                    # A busy mailbox yields to its neighbours once a batch.
                    await trio.lowlevel.checkpoint()
                    with self._turn:
                        self._turn.ready.append(self)
                elif self._is_closed:
                    await trio.lowlevel.checkpoint()
                    return
                else:
                    self._is_idle = True
                    self._task = trio.lowlevel.current_task()
                    await trio.lowlevel.wait_task_rescheduled(self._abort)
                    if self._queue and self._error is None and self._rest is None:
                        with self._turn:
                            self._turn.ready.append(self)
        finally:
            self._actor = self._error = self._rest = None
            self._is_idle = False

    def _abort(self, _raise_cancel: RaiseCancelT) -> Abort:
        self._task = self._actor = None
        self._is_idle = False
        return trio.lowlevel.Abort.SUCCEEDED

    def step(self) -> int:
        """Handle a batch; see `turn.Ready`."""
        actor, queue = self._actor, self._queue
        if actor is None:
            return 0
        count = weight = len(queue)
        if count > self._queued_max:  # noqa: PLR1730 - no call for what is rare
            self._queued_max = count
        if self._probe is not None:
            self._began_s = trio.current_time()
        done, wait = 1, None
        try:
            try:
                if count == 1:  # most often, while a program works one message at a time
                    actor.receive(queue.popleft())
                else:
                    count = weight = min(count, BATCH_MAX)
                    receive, take = actor.receive, queue.popleft
                    for done in range(1, count + 1):  # noqa: B007 - for whoever ends the batch
                        receive(take())
            except EndBatch as end:
                count, weight = done, BATCH_MAX
                wait = end.wait if isinstance(end, EndSlice) else None
            rest = actor.flush()
            if wait is not None:
                rest = _in_order(rest, wait)
            if rest is not None:
                self._taken, self._rest = count, rest
            elif self._edges is None and self._probe is None:
                self._received += count
                self._batches += 1
            else:
                self._taken = count
                self._flushed()
        except Exception as error:  # noqa: BLE001 - it is raised in the actor's own task
            self._error = None if actor.handle_error(error) else error
            rest = None
        if rest is not None or self._error is not None:
            self._actor = None
            self._wake()
        elif queue or self._is_closed:
            # Work is cut in parts so that others have turns: the next part is the own task's.
            self._wake()
        else:
            self._is_idle = True
        return weight

    def wake(self) -> None:
        """See `turn.Ready`."""
        self._wake()

    def _flushed(self) -> None:
        """Count a flushed batch, and let edges in if there is room again."""
        self._received += self._taken
        self._batches += 1
        # After the flush and not before it, so that its time is part of the back-pressure.
        if self._edges is not None and len(self._queue) <= self._high // 2:
            self._edges.unpark_all()
            self._edges = None
        if self._probe is not None:
            self._probe.batch(self, self._taken, trio.current_time() - self._began_s)

    def crashed(self, error: Exception) -> None:
        """Fail the requests that the dead instance had taken; those still queued stay owed."""
        self._crashes += 1
        queued = {id(message) for message in self._queue}
        self._fail([request for request in self._owed if id(request) not in queued], repr(error))

    def end(self) -> None:
        """Close, drop what is queued, fail all that is owed, wake who waits for the end."""
        self.close()
        self._queue.clear()
        self._fail(list(self._owed), "stopped")
        self._stopped.set()

    def is_drained(self) -> bool:
        """Whether the mailbox is closed and nothing is queued."""
        return self._is_closed and not self._queue

    def _fail(self, requests: list[_Owed], reason: str) -> None:
        for request in requests:
            del self._owed[request]
            request.fail(ActorStopped(f"{self.name}: {reason}"))


async def _in_order(rest: Awaitable[None] | None, wait: Callable[[], Awaitable[None]]) -> None:
    if rest is not None:
        await rest
    await wait()
