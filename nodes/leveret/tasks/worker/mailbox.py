"""A worker's mailbox, and the messages that `WorkerActor` receives through it."""

from __future__ import annotations

import math
import sys
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from msgspec import Struct

from leveret.actors import Mailbox, Request

if TYPE_CHECKING:
    from collections.abc import Callable

    from leveret.client import Message
    from leveret.tasks.execution.runner import TaskOutcome

    from .attempt import Attempt
    from .claim import Resource

T = TypeVar("T")


class Delivered(Struct, frozen=True):
    """The broker has delivered a message."""

    delivery: Message
    queue: str


class FactsGathered(Struct, frozen=True):
    """More is known about an attempt that couldn't be accepted at once."""

    attempt: Attempt


class Ended(Struct, frozen=True):
    """An attempt has left the worker. It has no outcome if it was given back or interrupted."""

    attempt: Attempt
    outcome: TaskOutcome | None


class DeliveriesLost(Struct, frozen=True):
    """The connection broke, so the broker gives the unsettled messages to other workers."""


class Stalled(Struct, frozen=True):
    """Other workers can start these attempts sooner, if they still wait for `resource`."""

    attempts: list[Attempt]
    resource: Resource


class ShutDown(Struct, frozen=True):
    """No further task may start."""


class Command(Request[T]):
    """A request to read or change the worker's state, such as a remote-control command."""

    def __init__(self, function: Callable[[], T]) -> None:
        super().__init__()
        self.function = function


WorkerMessage: TypeAlias = (
    Delivered | FactsGathered | Ended | DeliveriesLost | Stalled | ShutDown | Command[Any]
)


class WorkerMailbox(Mailbox[WorkerMessage]):
    """Runs the actor in the sender's trio task if it can, which saves a pass through the loop."""

    def __init__(self, name: str) -> None:
        # The prefetch count limits the messages.
        super().__init__(name, limit=sys.maxsize)

    def send(self, message: WorkerMessage) -> None:
        """Send a message, unless the worker has stopped."""
        if self._is_idle:  # A turn would cost more, and no other actor takes part.
            self._is_idle = False
            self._queue.append(message)
            self.run_batch()
        elif not self._is_closed:
            self.tell(message)

    async def call(self, function: Callable[[], T]) -> T:
        """Let the actor call `function`, and return or raise what that does."""
        return await self.ask(Command(function), within_s=math.inf, is_eager=True)
