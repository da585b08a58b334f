"""Ends the actors of queues that are idle, for the histories of workflow runs.

There may be 100,000 histories that nobody touches for months, and an actor takes about 20 KB. The
directory makes a new actor when somebody needs the queue again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from leveret.actors import Actor, Ref, Timers

from .leader.lead import Lead
from .seams import Desk

IDLE_S: Final = 2.0
"""An actor ends after it has received nothing for this long, or for up to twice as long."""
Watched = tuple[int, Ref[Any], Desk]
"""A queue's uid, with its actor and its desk."""


class Retiring(Actor[Watched | None]):
    """Watches the actors that it is told about; None makes it look at them."""

    def __init__(self, timers: Timers, retire: Callable[[int, Ref[Any]], None]) -> None:
        self._timers = timers
        self._retire = retire
        self._received: dict[Watched, int] = {}
        """How many messages each actor had received at the last look."""

    def receive(self, message: Watched | None) -> None:
        """Watch another actor, or end those that are idle."""
        needs_timer = message is None or not self._received
        if message is None:
            self._look()
        else:
            self._received[message] = -1
        if needs_timer and self._received:
            self._timers.after(IDLE_S, self.ref, None)

    def _look(self) -> None:
        before, self._received = self._received, {}
        for (uid, ref, desk), received in before.items():
            now = ref.statistics()
            is_silent = now.received == received and not now.queued and not now.owed
            if ref.is_closed or (is_silent and _is_idle(desk)):
                self._retire(uid, ref)
            else:
                self._received[uid, ref, desk] = now.received


def _is_idle(desk: Desk) -> bool:
    if desk.consumers or desk.incoming or desk.settling or desk.is_recovering:
        return False
    return desk.lead is None or (isinstance(desk.lead, Lead) and desk.lead.is_idle)
