"""Where a client's conversation stands, and what it may say there. Pure.

Rule: every transition is an entry of the table in this file.  What is not there ends the
connection.  Sessions and links come and go in `RUNNING`; those that are there are known by their
numbers, so that they need no states.

Spec: AMQP 1.0, 2.2, 2.4.7 and 5.3.2.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from .performatives import (
    Attach,
    Begin,
    Close,
    Detach,
    Disposition,
    End,
    Flow,
    Open,
    SaslInit,
    Transfer,
)


class Heading(Enum):
    """The eight octets with which a protocol begins."""

    SASL = b"AMQP\x03\x01\x00\x00"
    AMQP = b"AMQP\x00\x01\x00\x00"


class State(Enum):
    """What the client is to say next."""

    NEW = auto()  # the heading of SASL
    SASL = auto()  # how it logs in
    AGAIN = auto()  # the heading of AMQP
    OPENING = auto()  # open
    RUNNING = auto()
    CLOSED = auto()  # nothing more


TRANSITIONS: Final[dict[State, dict[object, State]]] = {
    State.NEW: {Heading.SASL: State.SASL},
    State.SASL: {SaslInit: State.AGAIN},
    State.AGAIN: {Heading.AMQP: State.OPENING},
    State.OPENING: {Open: State.RUNNING, Close: State.CLOSED},
    State.RUNNING: {
        Begin: State.RUNNING,
        Attach: State.RUNNING,
        Flow: State.RUNNING,
        Transfer: State.RUNNING,
        Disposition: State.RUNNING,
        Detach: State.RUNNING,
        End: State.RUNNING,
        Close: State.CLOSED,
    },
    State.CLOSED: {},
}
