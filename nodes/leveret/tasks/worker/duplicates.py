"""Detects redelivered tasks that have already finished, so that they don't run twice.

A worker may die between reporting a result and acknowledging the message, and a queue's new leader
may have missed the latest acknowledgements. For a redelivered message, the worker checks its own
memory, and then the result stream.

This applies only to random or time-based UUIDs, which Celery and Leveret generate. A program may
reuse an ID that it chose itself, so such a task runs on every delivery.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final
from uuid import UUID

import trio

from leveret.task_protocol.names import RESULT_STREAM
from leveret.task_protocol.results import FINISHED_ATTEMPT_HEADER
from leveret.tasks.endpoint import Endpoint
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.endpoint.operations import OperationChannel
from leveret.tasks.endpoint.result_store import await_earlier_results, read_stored
from leveret.tasks.protocol.message import BRANCH_HEADER, POSTPONED_HEADER, RESENT_HEADER, Request

from .batched_lookup import BatchedLookup, lookup_channel

REMEMBERED_TASKS_MAX: Final = 10_000
"""How many finished tasks the worker remembers. Beyond this, the oldest are dropped."""
RETRIED_ATTEMPT_HEADER: Final = "x-retried-try"
"""In a state, the number of an attempt whose own message has become its retry. If that message
returns unchanged, the queue has lost the retry, so it must run. Only a sender's second copy is a
duplicate. Such a copy is never retried in place, so it can't be taken for its own duplicate."""
_ATTEMPTS_PER_REPLACEMENT: Final = 1 << 20
"""The range of attempt numbers reserved for each task replacement. It exceeds any retry count,
because a replacement reuses the task's ID and counts its retries from 0 again."""


def attempt_number(request: Request) -> int:
    """Return a number that increases with each retry or replacement under the same task ID."""
    return request.replaced_task_nesting * _ATTEMPTS_PER_REPLACEMENT + request.retries


def attempt_key(request: Request) -> str:
    """Return a string that identifies one attempt of a task."""
    return f"{request.id}.{attempt_number(request)}{_branch(request)}"


def _branch(request: Request) -> str:
    return f"/{request.headers[BRANCH_HEADER]!s:.36}" if BRANCH_HEADER in request.headers else ""


def is_generated_id(id_: str) -> bool:
    """Return whether an ID is a random or time-based UUID, which no other call can have."""
    try:
        return UUID(id_).version in {4, 7}
    except ValueError:
        return False


class DuplicateFilter:
    """Tracks which task attempts have finished."""

    def __init__(self, app: Endpoint, transport: AsyncTransport) -> None:
        self._app = app
        self._transport = transport
        self._finished_attempts: OrderedDict[tuple[str, str], int] = OrderedDict()
        """By task ID and branch, and by the header that a stored state would have."""
        self._running: dict[str, int] = {}
        """The number of running attempts, by task ID. There can be several, because a retry can
        arrive before the previous attempt is acknowledged."""
        self._stop_events: dict[str, trio.Event] = {}
        """For each task ID that a duplicate waits for, the event that no attempt runs any more."""
        self._stored_attempts = BatchedLookup(self._read_finished_attempts)

    def on_start(self, request: Request) -> None:
        """Record that a task has started on this worker."""
        self._running[request.id] = self._running.get(request.id, 0) + 1

    def on_stop(self, request: Request, *, has_finished: bool, is_retried_in_place: bool) -> None:
        """Record that this worker has stopped handling a task.

        has_finished: whether the broker has stored the task's outcome.
        """
        if has_finished or is_retried_in_place:
            mark = FINISHED_ATTEMPT_HEADER if has_finished else RETRIED_ATTEMPT_HEADER
            key = request.id + _branch(request), mark
            self._finished_attempts[key] = attempt_number(request)
            self._finished_attempts.move_to_end(key)
            if len(self._finished_attempts) > REMEMBERED_TASKS_MAX:
                self._finished_attempts.popitem(last=False)
        if remaining_count := self._running.pop(request.id) - 1:
            self._running[request.id] = remaining_count
        elif request.id in self._stop_events:
            self._stop_events.pop(request.id).set()

    async def is_duplicate(self, request: Request) -> bool:
        """Return whether a redelivered attempt has finished. Wait if it is still running here."""
        if not is_generated_id(request.id):
            return False
        while request.id in self._running:
            await self._stop_events.setdefault(request.id, trio.Event()).wait()
        attempt = attempt_number(request)
        marks, key = [FINISHED_ATTEMPT_HEADER], request.id + _branch(request)
        headers = request.properties.get("application_headers", {})
        if RESENT_HEADER in headers and POSTPONED_HEADER not in headers:  # not a worker's copy
            marks.append(RETRIED_ATTEMPT_HEADER)
        if any(self._finished_attempts.get((key, mark), -1) >= attempt for mark in marks):
            return True
        if BRANCH_HEADER in request.headers:  # the stored attempts are those of other retries
            return False
        if self._app.result_destination(request.reply_to) != RESULT_STREAM:
            return False
        stored = await self._stored_attempts.get(request.id)
        return stored is not None and any(stored[mark] >= attempt for mark in marks)

    async def _read_finished_attempts(self, ids: set[str]) -> dict[str, dict[str, int]]:
        """Return each task's last finished and last retried attempt in the result stream."""
        has_index = self._transport.has_stream_index
        with lookup_channel(self._transport) as opened:
            channel = OperationChannel(opened)
            if has_index:  # the previous worker may not have got its confirm
                await await_earlier_results(channel)
            stored = await read_stored(channel, sorted(ids), has_index=has_index, cancels=False)
        finished: dict[str, dict[str, int]] = {}
        for id_, messages in stored.by_key.items():
            for mark in FINISHED_ATTEMPT_HEADER, RETRIED_ATTEMPT_HEADER:
                attempts = (message.headers.get(mark) for message in messages)
                last = max((one for one in attempts if isinstance(one, int)), default=-1)
                finished.setdefault(id_, {})[mark] = last
        return finished
