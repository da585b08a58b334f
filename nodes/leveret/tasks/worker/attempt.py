"""One delivery of a task in a worker: an entry of the worker's table of attempts."""

from __future__ import annotations

import os
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

import trio

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.client import Message
    from leveret.tasks.protocol.message import Request
    from leveret.tasks.task import Task

    from .decisions import DeliveryFacts


class Resource(Enum):
    """What an attempt can wait for while it may still be given back to the broker."""

    ITS_TURN = auto()
    """Its ETA, its unique key, its rate limit or a permit."""
    SLOT = auto()
    ASYNCIO_LOOP = auto()


class Phase(Enum):
    """How far an attempt has come. The first three are the lists of `inspect`."""

    SCHEDULED = auto()
    RESERVED = auto()
    ACTIVE = auto()
    REPORTING = auto()


class Attempt:
    """A delivery that the worker has accepted.

    The event loop owns it. A thread may only claim it with `stop_waiting`, and then set
    `started_at`.
    """

    def __init__(
        self,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        facts: DeliveryFacts,
    ) -> None:
        self.task = task
        self.request = request
        self.delivery = delivery
        self.facts = facts
        self.early_ack: Callable[[], Awaitable[bool | None]] | None = None
        """Waits for the acknowledgement that was sent as the task started."""
        self.cancel_scope = trio.CancelScope()
        self.waits_for = [Resource.ITS_TURN]
        """At most one item. Whoever removes it, in any thread, either starts or withdraws the
        attempt."""
        self.withdrawn_from: Resource | None = None
        self.is_due = True
        self.started_at: float | None = None
        self.has_stopped = False
        self.pid: int | None = None
        """The process that runs it, unless it runs in the shared thread pool."""
        self.terminate_signal: int | None = None
        self.has_finished = False
        """Whether the broker has the outcome, so that a redelivery must not run."""

    @property
    def phase(self) -> Phase:
        """The phase. It is derived, so that a late thread can't undo the attempt's end."""
        if self.has_stopped:
            return Phase.REPORTING
        if self.started_at is not None:
            return Phase.ACTIVE
        return Phase.RESERVED if self.is_due else Phase.SCHEDULED

    @property
    def can_release(self) -> bool:
        """Whether the broker takes the message back without counting the delivery."""
        return self.delivery._settlements.wire.broker_releases

    def wait_for(self, resource: Resource) -> None:
        """Record what the attempt waits for next, unless it has been withdrawn."""
        if self.withdrawn_from is None:
            self.waits_for[:] = [resource]

    def stop_waiting(self) -> bool:
        """End the wait, from any thread. Return False if somebody else has ended it."""
        try:
            self.waits_for.pop()
        except IndexError:
            return False
        return True

    def withdraw(self, resource: Resource) -> None:
        """Cancel the attempt if it still waits for `resource`, so that another worker gets it."""
        if resource in self.waits_for and self.stop_waiting():
            self.withdrawn_from = resource
            self.cancel_scope.cancel()

    def revoke(self, *, terminate: bool, signum: int) -> None:
        """Cancel the attempt if it hasn't started. With `terminate`, cancel it anyway."""
        if terminate or (self.started_at is None and self.stop_waiting()):
            self.terminate_signal = signum
            self.cancel_scope.cancel()

    def describe(self) -> dict[str, Any]:
        """Return the attempt in the format of `inspect`."""
        request, started_at = self.request, self.started_at
        return {
            "id": request.id,
            "name": request.task,
            "args": request.args,
            "kwargs": request.kwargs,
            "type": request.task,
            "hostname": request.hostname,
            "time_start": started_at,
            "acknowledged": started_at is not None,
            "delivery_info": {
                name: request.delivery_info.get(name)
                for name in ("exchange", "routing_key", "priority", "redelivered")
            },
            "worker_pid": None if started_at is None else self.pid or os.getpid(),
        }
