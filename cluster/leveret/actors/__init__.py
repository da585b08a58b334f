"""Actors: each owns its state and has a mailbox, in a tree of trio nurseries.

Actors tell; edges (socket readers, HTTP handlers, the command line) ask and wait for room. Knows
trio and nothing of Leveret.
"""

from leveret.actors.actor import Actor, EndBatch, EndSlice, Probe
from leveret.actors.pacing import Pacer, is_slice_over, paced
from leveret.actors.ref import (
    ActorError,
    ActorStopped,
    MailboxFull,
    Ref,
    RefStatistics,
    Request,
    tell,
)
from leveret.actors.supervisor import Supervisor, supervise
from leveret.actors.timers import Timer, Timers
from leveret.actors.turn import Turn, this_turn

__all__ = [
    "Actor",
    "ActorError",
    "ActorStopped",
    "EndBatch",
    "EndSlice",
    "MailboxFull",
    "Pacer",
    "Probe",
    "Ref",
    "RefStatistics",
    "Request",
    "Supervisor",
    "Timer",
    "Timers",
    "Turn",
    "is_slice_over",
    "paced",
    "supervise",
    "tell",
    "this_turn",
]
