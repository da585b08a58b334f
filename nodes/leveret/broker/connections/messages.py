"""What the reader, the node and its own tasks tell a connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple


class Received:
    """From the reader: what the client sent.

    queued_bytes: what its flow counts for it, if it had to wait. is_taken: it is handled.
    """

    __slots__ = ("events", "is_taken", "queued_bytes")

    def __init__(self, events: list[Any]) -> None:
        self.events = events
        self.queued_bytes = 0
        self.is_taken = False


class HungUp:
    """From the reader: the socket is closed, or silent for too long."""


class Blocked:
    """From the node: alarms began (with the reason) or all ended (None)."""

    __slots__ = ("reason",)

    def __init__(self, reason: str | None) -> None:
        self.reason = reason


class Shutdown:
    """From the node: close this connection, and tell the client the reason."""

    __slots__ = ("reason",)

    def __init__(self, reason: str) -> None:
        self.reason = reason


class Beat:
    """From the actor's watch: half a heartbeat interval has passed."""


class LookAtMessage:
    """From the timer: see whether an unfinished message makes progress."""


class Opened:
    """From the gate: what waited for the disk may go."""


class Broken:
    """From the reader, or a task of the actor: a bug ended it, and the conversation with it."""


class CloseNow:
    """From the timer: the client had its time to answer the close."""


class Call(NamedTuple):
    """Makes the actor call a function, on behalf of a task that runs outside the actor."""

    function: Callable[[], None]
