"""What users of the kernel write: actors, and probes that watch them for metrics and logs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Generic, Never

from leveret.actors.ref import M_contra, Ref


class EndBatch(Exception):
    """Raised by `receive` at the end of a message that made much work: `flush`, and let others on.

    The message counts as handled.
    """


class EndSlice(EndBatch):
    """As `EndBatch`; the next batch starts only after `wait` has returned (see `pacing`)."""

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self.wait = wait


class Actor(Generic[M_contra]):
    """One owner of some state. Every restart is a new instance, behind the same `Ref`."""

    __slots__ = ("ref",)

    # The actor's own address, set before `start`: for timers, and for partners to answer to.
    ref: Ref[M_contra]

    async def start(self) -> None:
        """Recover state before the first message. An error here counts as a crash."""

    def receive(self, message: M_contra) -> None:
        """Handle one message: change state and queue effects, do not perform them."""
        raise NotImplementedError

    def flush(self) -> Coroutine[Any, Any, None] | None:
        """Perform what the batch queued. On a graceful stop the last batch is flushed too.

        What must wait for something is returned, and awaited in the actor's own task before the
        next batch; None is the fast way, without a turn of the loop. It may be an `async def`.

        A crash here or in `receive` loses the batch's effects that were not yet performed: a tell
        is delivered at most once.
        """

    def handle_error(self, error: Exception) -> bool:
        """Return True to go on after an error in `receive` or `flush`, instead of crashing.

        The rest of the batch stays in the mailbox, and `flush` is called after the next message.
        """
        return False


class Probe:
    """Hooks that do nothing; override those that you need.

    They run inside the watched actor's task: they must not block, and an error in one is a crash
    of that actor.
    """

    def started(self, ref: Ref[Never]) -> None:
        """A new instance has ended its `start` and begins to take messages."""

    def batch(self, ref: Ref[Never], count: int, busy_s: float) -> None:
        """`count` messages were received and flushed in `busy_s` seconds of trio's clock.

        `busy_s` includes what `flush` waited for (a sync, a socket), since that is how long the
        mailbox stood still.
        """

    def crashed(self, ref: Ref[Never], error: Exception) -> None:
        """An instance died of `error`; another one follows unless the supervisor gives up."""

    def stopped(self, ref: Ref[Never]) -> None:
        """The actor is gone for good, whether gracefully or not."""
