"""Stops the actors of idle queues that hold the histories of workflow runs.

There may be 100,000 histories that nobody touches for months, and an actor takes about 20 KB. The
directory starts a new actor when the queue is needed again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from leveret.actors import Actor, Ref, TimerWheel

from .interfaces import QueueActorState

IDLE_CHECK_INTERVAL_S: Final = 2.0
"""The interval between idle checks. An actor is stopped if it receives nothing between two
checks."""
WatchedQueue = tuple[int, Ref[Any], QueueActorState]
"""A queue's uid, actor and actor state."""


class IdleQueueReaper(Actor[WatchedQueue | None]):
    """An actor that stops idle queue actors.

    Each message names a queue to watch. The message None is the timer tick.
    """

    def __init__(self, timers: TimerWheel, stop_actor: Callable[[int, Ref[Any]], None]) -> None:
        self._timers = timers
        self._stop_actor = stop_actor
        self._received_counts: dict[WatchedQueue, int] = {}
        """How many messages each actor had received at the last check."""

    def receive(self, message: WatchedQueue | None) -> None:
        """Watch another actor, or on a timer tick, stop the idle ones."""
        needs_timer = message is None or not self._received_counts
        if message is None:
            self._stop_idle_actors()
        else:
            self._received_counts[message] = -1
        if needs_timer and self._received_counts:
            self._timers.send_after(IDLE_CHECK_INTERVAL_S, self.ref, None)

    def _stop_idle_actors(self) -> None:
        before, self._received_counts = self._received_counts, {}
        for (uid, ref, actor_state), received in before.items():
            now = ref.statistics()
            is_silent = now.received == received and not now.queued and not now.pending_requests
            if ref.is_closed or (is_silent and _is_idle(actor_state)):
                self._stop_actor(uid, ref)
            else:
                self._received_counts[uid, ref, actor_state] = now.received


def _is_idle(actor_state: QueueActorState) -> bool:
    if (
        actor_state.consumers
        or actor_state.pending_publishes
        or actor_state.pending_acks
        or actor_state.is_recovering
    ):
        return False
    return actor_state.leader is None or actor_state.leader.is_idle
