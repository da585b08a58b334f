"""One delivery of a task in a worker, and the clean-up of all that the worker records about it."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

import trio

from leveret.tasks.endpoint.unique_keys import KEY_HEADER

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from leveret.client import Message
    from leveret.tasks.protocol.message import Request
    from leveret.tasks.task import Task

    from .crash_journal import CrashJournal
    from .decisions import DeliveryFacts
    from .direct_reply import DirectReplySender
    from .duplicates import DuplicateFilter
    from .leases import Leases
    from .request_tracker import RequestTracker
    from .unique_keys import UniqueKeyManager


class Resource(Enum):
    """What an attempt can wait for while it may still be given back to the broker."""

    ITS_TURN = auto()
    """Its ETA, its unique key, its rate limit or a permit."""
    SLOT = auto()
    ASYNCIO_LOOP = auto()


@dataclass(frozen=True)
class AttemptRecords:
    """The places in which a worker records its attempts."""

    registry: RequestTracker
    journal: CrashJournal | None
    leases: Leases
    duplicates: DuplicateFilter
    unique_keys: UniqueKeyManager
    direct_replies: DirectReplySender
    unfinished: dict[Attempt, None] = field(default_factory=dict)
    """The attempts that wait or run, oldest first."""


class Attempt:
    """A delivery that the worker has accepted. Leaving its `with` block removes all its records."""

    def __init__(
        self,
        records: AttemptRecords,
        task: Task[..., Any, Any],
        request: Request,
        delivery: Message,
        facts: DeliveryFacts,
    ) -> None:
        self._records = records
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
        self.has_started = False
        self.has_finished = False
        """Whether the broker has the outcome, so that a redelivery must not run."""

    def __enter__(self) -> None:
        records = self._records
        records.duplicates.on_start(self.request)
        records.registry.cancel_scopes[self.request.id] = self.cancel_scope
        records.unfinished[self] = None

    def __exit__(self, *_: object) -> None:
        records, request = self._records, self.request
        if self in records.unfinished:
            self.stop_running()
        if records.journal is not None:
            records.journal.task_finished(request)
        records.leases.release(request)
        records.registry.terminate_signals.pop(request.id, None)
        records.duplicates.on_stop(request, has_finished=self.has_finished)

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

    def start_running(self, *, in_worker_process: bool) -> None:
        """Record the task as running. Any thread may call this."""
        records, request = self._records, self.request
        self.has_started = True
        records.registry.active[request.id] = request, time.time()
        records.registry.reserved.pop(request.id, None)
        if records.journal is not None:
            records.journal.task_started(
                request,
                in_worker_process=in_worker_process,
                is_acknowledged=not self.facts.acks_late,
            )

    def stop_running(self) -> None:
        """Record that the task neither waits nor runs. Its outcome isn't reported yet."""
        records, request = self._records, self.request
        registry = records.registry
        del records.unfinished[self]
        self.waits_for.clear()
        # The journal keeps what nobody else would report after a crash.
        if (
            records.journal is not None
            and self.facts.acks_late
            and not records.direct_replies.was_sent(request)
        ):
            records.journal.task_finished(request)
        if KEY_HEADER in request.headers:
            records.unique_keys.stop_renewing(request.id)
        for held in (registry.reserved, registry.active, registry.pids, registry.cancel_scopes):
            held.pop(request.id, None)
