"""A small actor library: mailboxes, supervisors and timers on top of trio.

Actors send each other messages with `tell` and never wait. Code outside the actors (socket readers,
HTTP handlers, the command line) may `ask` and wait for room in a mailbox. The package depends on no
other part of Leveret.
"""

from leveret.actors.actor import Actor, ActorObserver, EndBatch, EndSlice
from leveret.actors.eager import EagerTask, Latch, require_task
from leveret.actors.fair_queue import Account, current_fair_queue
from leveret.actors.mailbox import Mailbox
from leveret.actors.pacing import Pacer, is_time_slice_used_up, paced
from leveret.actors.ref import (
    ActorError,
    ActorStopped,
    MailboxFull,
    Ref,
    RefStatistics,
    Request,
    tell,
)
from leveret.actors.supervisor import Supervisor, run_unsupervised, supervise
from leveret.actors.timers import RepeatingTimer, Timer, TimerWheel
from leveret.actors.turn import Turn, current_turn

__all__ = [
    "Account",
    "Actor",
    "ActorError",
    "ActorObserver",
    "ActorStopped",
    "EagerTask",
    "EndBatch",
    "EndSlice",
    "Latch",
    "Mailbox",
    "MailboxFull",
    "Pacer",
    "Ref",
    "RefStatistics",
    "RepeatingTimer",
    "Request",
    "Supervisor",
    "Timer",
    "TimerWheel",
    "Turn",
    "current_fair_queue",
    "current_turn",
    "is_time_slice_used_up",
    "paced",
    "require_task",
    "run_unsupervised",
    "supervise",
    "tell",
]
