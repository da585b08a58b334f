"""Run loops, restarts and the order of stopping.

One for one: the crashed child alone is built anew, behind the same `Ref`. More than `CRASHES_MAX`
crashes of its children within `CRASH_PERIOD_S` make a supervisor give up: the last error leaves
its nursery, trio cancels the siblings, and the supervisor around it sees one crash.

A child whose state is nobody else's matter may have an heir: its crashes count for it alone, and
after one too many the heir takes its place instead.

Only this module catches `Exception`: any error that leaves an actor is a mistake in its program.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Never, TypeVar

import trio

from leveret.actors.actor import Actor, Probe
from leveret.actors.mailbox import Mailbox
from leveret.actors.ref import ActorStopped, Ref

# Crashes of all children of one supervisor that are mended within the period; one more escalates.
CRASHES_MAX: Final = 3
CRASH_PERIOD_S: Final = 5.0

M = TypeVar("M")

log = logging.getLogger(__name__)


class Supervisor:
    """A place in the supervision tree. Made by `supervise` only."""

    def __init__(self, nursery: trio.Nursery, probe: Probe) -> None:
        self._nursery = nursery
        self._probe = probe
        self._children: dict[Ref[Never], None] = {}  # in order of birth
        self._crash_times_s = _crash_times()
        self._is_stopping = False

    def spawn(
        self,
        make: Callable[[], Actor[M]],
        name: str,
        *,
        high: int = 4_096,
        limit: int = 65_536,
        heir: Callable[[Exception], Actor[M]] | None = None,
        escalates: Callable[[Exception], bool] = lambda _: False,
    ) -> Ref[M]:
        """Start an actor and return its address; messages may be told at once.

        make: builds an instance, now and after each crash.
        high: queued messages above which `Ref.room` waits.
        limit: queued messages at which `Ref.tell` raises.
        heir: builds who takes the place of an actor that crashed too often, from its last error,
            and later of the heir itself. None: it is the supervisor that gives up.
        escalates: says of which errors the supervisor gives up at once, heir or not: those that
            another instance would meet again, and that are not the actor's own.

        Raises:
            ActorStopped: the supervisor is stopping.
        """
        if self._is_stopping:
            raise ActorStopped(
                f"the internal task {name} cannot start, because the node is stopping"
            )
        mailbox: Mailbox[M] = Mailbox(name, high=high, limit=limit, probe=self._probe)
        self._children[mailbox] = None
        self._nursery.start_soon(self._keep, mailbox, make, heir, escalates, name=name)
        return mailbox

    async def stop(self, *, within_s: float) -> None:
        """Stop all children, youngest first: close, drain, flush, and on to the next older.

        What is left after `within_s` seconds is cancelled. A child must not call this: it would
        wait for itself.
        """
        self._is_stopping = True
        with trio.move_on_after(within_s) as deadline:
            for ref in reversed(self._children.copy()):
                ref.close()
                await ref.stopped()
        if deadline.cancelled_caught:
            log.warning(
                "the node cancelled some of its internal tasks (actors), because they did not "
                "stop in time",
                extra={"actors": [ref.name for ref in self._children], "within_s": within_s},
            )
        self._nursery.cancel_scope.cancel()

    async def _keep(
        self,
        mailbox: Mailbox[M],
        make: Callable[[], Actor[M]],
        heir: Callable[[Exception], Actor[M]] | None,
        escalates: Callable[[Exception], bool],
    ) -> None:
        """Run instance after instance of one actor until it is stopped or given up."""
        times_s = self._crash_times_s if heir is None else _crash_times()
        try:
            while True:
                try:
                    await self._run(mailbox, make)
                except Exception as error:
                    if escalates(error):
                        error.add_note(f"{mailbox.name} was not restarted after this error")
                        raise
                    if self._is_over(mailbox, error, times_s, "replace" if heir else "give up"):
                        if heir is None:
                            raise
                        make = partial(heir, error)
                        times_s.clear()
                        await trio.lowlevel.checkpoint()  # should heir after heir fail at once
                    if not mailbox.is_drained():
                        continue
                return
        finally:
            mailbox.end()
            del self._children[mailbox]
            self._probe.stopped(mailbox)

    async def _run(self, mailbox: Mailbox[M], make: Callable[[], Actor[M]]) -> None:
        """Run one instance until its mailbox is closed and drained, or it crashes."""
        actor = make()
        actor.ref = mailbox
        await actor.start()
        self._probe.started(mailbox)
        await mailbox.serve(actor)

    def _is_over(
        self, mailbox: Mailbox[M], error: Exception, times_s: deque[float], remedy: str
    ) -> bool:
        """Note a crash, and tell whether it was one too many, so that `remedy` is taken."""
        now_s = trio.current_time()
        times_s.append(now_s)
        is_over = len(times_s) > CRASHES_MAX and now_s - times_s[0] < CRASH_PERIOD_S
        mailbox.crashed(error)
        seen = mailbox.statistics()
        log.error(
            "an internal task (actor) of this node crashed; please report the stack trace",
            exc_info=error,
            extra={
                "actor": mailbox.name,
                "crashes": seen.crashes,
                "received": seen.received,
                "queued": seen.queued,
                "action": remedy if is_over else "restart",
            },
        )
        if is_over:
            error.add_note(
                f"{mailbox.name} is not restarted any more, because it crashed {len(times_s)} "
                f"times within {now_s - times_s[0]:.3g} s"
            )
        self._probe.crashed(mailbox, error)
        return is_over


def _crash_times() -> deque[float]:
    return deque(maxlen=CRASHES_MAX + 1)


@asynccontextmanager
async def supervise(
    probe: Probe | None = None, *, stop_within_s: float = 5.0
) -> AsyncGenerator[Supervisor, None]:
    """Open a supervisor; nest them for a tree. Leaving the block stops it gracefully.

    Raises:
        ExceptionGroup: a child crashed too often; it holds the last error.
    """
    async with trio.open_nursery() as nursery:
        supervisor = Supervisor(nursery, probe or Probe())
        yield supervisor
        await supervisor.stop(within_s=stop_within_s)
