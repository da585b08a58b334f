"""Tracks the requests that a worker holds, and the revoked tasks."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping
from typing import Any, Final

import trio

from leveret.tasks.protocol.message import Request
from leveret.tasks.signature import as_list
from leveret.tasks.stamps import are_revoked

from .poison_tasks import CrashCounts

REVOKED_IDS_MAX: Final = 50_000
"""How many revoked IDs are remembered. Beyond this, the oldest are dropped."""

_DELIVERY_INFO_FIELDS: Final = ("exchange", "routing_key", "priority", "redelivered")
"""The fields of `delivery_info` that Celery's `inspect` shows."""


class RequestTracker:
    """Tracks a worker's requests by state and ID, and the known task revocations."""

    def __init__(self) -> None:
        self.reserved: dict[str, Request] = {}
        """Requests that are waiting for a free slot."""
        self.scheduled: dict[str, Request] = {}
        """Requests that are waiting for their ETA."""
        self.active: dict[str, tuple[Request, float]] = {}
        """Running requests, each with its start time."""
        self.pids: dict[str, int] = {}
        """The process of each running request, unless it runs in the shared thread pool."""
        self.cancel_scopes: dict[str, trio.CancelScope] = {}
        self.terminate_signals: dict[str, int] = {}
        """The signal that was requested for each task that is being terminated."""
        self.revoked: OrderedDict[str, float] = OrderedDict()
        self.revoked_stamps: dict[str, list[Any]] = {}
        """The revoked values of each stamp, by the stamp's name."""
        self.crash_counts = CrashCounts()
        self.received_counts: Counter[str] = Counter()
        """The number of tasks received, by name."""

    def revoke(
        self, ids: Iterable[str], *, terminate: bool = False, signum: int = signal.SIGTERM
    ) -> None:
        """Revoke tasks by ID. With `terminate`, also stop those that are running."""
        for id_ in ids:
            self.revoked[id_] = time.time()
            self.revoked.move_to_end(id_)
            waits = id_ in self.scheduled or id_ in self.reserved
            if id_ in self.cancel_scopes and (terminate or waits):
                self._cancel(id_, signum)
        while len(self.revoked) > REVOKED_IDS_MAX:
            self.revoked.popitem(last=False)

    def revoke_stamped(
        self, stamps: Mapping[str, Any], *, terminate: bool = False, signum: int = signal.SIGTERM
    ) -> list[str]:
        """Revoke the tasks that have any of these stamps. Return the IDs of terminated tasks."""
        wanted = {name: as_list(value) for name, value in stamps.items()}
        for name, values in wanted.items():
            known = self.revoked_stamps.setdefault(name, [])
            known.extend(value for value in values if value not in known)
        running = [request for request, _ in self.active.values()]
        waiting = [*self.reserved.values(), *self.scheduled.values()]
        terminated = [one.id for one in running if terminate and are_revoked(one.stamps, wanted)]
        for id_ in [*terminated, *(one.id for one in waiting if are_revoked(one.stamps, wanted))]:
            if id_ in self.cancel_scopes:
                self._cancel(id_, signum)
        return terminated

    def _cancel(self, id_: str, signum: int) -> None:
        self.terminate_signals[id_] = signum
        self.cancel_scopes[id_].cancel()

    def is_revoked(self, request: Request) -> bool:
        """Return whether a task is revoked, by its ID or by a stamp."""
        return request.id in self.revoked or (
            bool(self.revoked_stamps) and are_revoked(request.stamps, self.revoked_stamps)
        )

    def find(self, id_: str) -> tuple[str, Request] | None:
        """Return ("active" or "reserved", request) for a task, or None if it isn't here."""
        if id_ in self.active:
            return "active", self.active[id_][0]
        held = self.reserved.get(id_) or self.scheduled.get(id_)
        return None if held is None else ("reserved", held)

    def describe(self, request: Request) -> dict[str, Any]:
        """Return a request in the format of `inspect`."""
        active_entry = self.active.get(request.id)
        return {
            "id": request.id,
            "name": request.task,
            "args": request.args,
            "kwargs": request.kwargs,
            "type": request.task,
            "hostname": request.hostname,
            "time_start": active_entry[1] if active_entry is not None else None,
            "acknowledged": active_entry is not None,
            "delivery_info": {
                name: request.delivery_info.get(name) for name in _DELIVERY_INFO_FIELDS
            },
            "worker_pid": active_entry and self.pids.get(request.id, os.getpid()),
        }
