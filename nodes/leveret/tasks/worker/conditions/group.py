"""Moves a call into its ordered group, if its caller didn't know of the task's `ordered_by`.

The worker publishes a copy with the group's headers, and acknowledges the original. The copies must
keep the calls' order although several workers make them. So the queue says which of a worker's
calls are the oldest, and the others wait.
"""

import logging
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

import trio

from leveret.client import ClientError, PreconditionFailed, PublishRefused, lowlevel
from leveret.extensions.resumption import ids_per_request
from leveret.extensions.waiting_calls import OrderedUngrouped, OrderUngrouped
from leveret.tasks import states
from leveret.tasks.calls.message_groups import GROUP_HEADER, group_headers
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.exceptions import ImproperlyConfigured, InvalidTaskError
from leveret.tasks.execution.runner import TaskResult
from leveret.tasks.support.public_data import printable
from leveret.tasks.worker.attempt import Attempt
from leveret.tasks.worker.batched_lookup import lookup_channel
from leveret.tasks.worker.delays import republish
from leveret.tasks.worker.held_messages import RequeueMessage
from leveret.tasks.worker.ownership import TaskOwnership
from leveret.tasks.worker.worker_state import WorkerState

from .start import Proceed, Start

log = logging.getLogger("leveret.tasks.worker")

POLL_STEP_S: Final = 0.002
POLL_INTERVAL_MAX_S: Final = 0.5
REQUEUE_DELAY_S: Final = 1.0
CALLS_PER_ROUND_MAX: Final = 100
ROUNDS_PER_PREFETCH: Final = 8


@dataclass(eq=False)
class _Move:
    attempt: Attempt
    headers: dict[str, Any]
    is_done: bool = False
    error: ClientError | None = None


@dataclass
class _Line:
    """The calls of one queue that wait to be moved. The lock's holder moves them all."""

    moves: list[_Move] = field(default_factory=list)
    lock: trio.Lock = field(default_factory=trio.Lock)
    idle_rounds: int = 0


class GroupJoiner:
    """Moves the ordered calls of one worker into their groups."""

    def __init__(
        self, worker: WorkerState, transport: AsyncTransport, ownership: TaskOwnership
    ) -> None:
        self._worker = worker
        self._transport = transport
        self._ownership = ownership
        self._lines = defaultdict[str, _Line](_Line)

    async def join(self, _proceed: Proceed, start: Start) -> TaskResult:
        """Replace a call with a copy in its group. Return a failure if that is impossible.

        Raises:
            RequeueMessage: the copy takes the call's place, or the message must go back.
        """
        attempt = start.attempt
        name = attempt.task.name
        failure: Exception
        try:
            move = _Move(attempt, group_headers(attempt.task, attempt.request))
        except Exception as error:  # noqa: BLE001 - it fails the call
            failure = InvalidTaskError(
                f"cannot compute the ordered_by key of the task {name}: {printable(error)!r}"
            )
            return TaskResult(states.FAILURE, failure)
        await self._wait_until_done(move)
        if isinstance(move.error, PublishRefused):  # waiting calls would keep the queue full
            failure = ImproperlyConfigured(
                f"the task {name} has ordered_by, but its caller didn't know that, and its queue "
                "has no room for a copy that is in order. Import the task in the caller"
            )
            return TaskResult(states.FAILURE, failure)
        if move.error is not None:
            log.warning(
                "could not put task %s in order, so it returns to its queue. Reason: %s",
                attempt.request.id,
                move.error,
            )
            await self._worker.held_messages.requeue_after(move.error, REQUEUE_DELAY_S)
        raise RequeueMessage

    async def _wait_until_done(self, move: _Move) -> None:
        line = self._lines[move.attempt.queue]
        line.moves.append(move)
        try:
            while not move.is_done:
                async with line.lock:
                    if move.is_done or await self._move_oldest(line, move.attempt.queue):
                        line.idle_rounds = 0
                        continue
                    line.idle_rounds += 1
                    # The oldest call may have returned to the queue, and then it needs room here.
                    with self._worker.prefetch.room_for(line.idle_rounds // ROUNDS_PER_PREFETCH):
                        await trio.sleep(min(POLL_STEP_S * line.idle_rounds, POLL_INTERVAL_MAX_S))
        except ClientError as error:
            move.error = error
        finally:
            line.moves.remove(move)

    async def _move_oldest(self, line: _Line, queue: str) -> bool:
        """Move the calls that come first in their queue. Return whether there were any."""
        by_group = defaultdict[str, list[_Move]](list)
        for move in islice(await self._find_oldest(line, queue), CALLS_PER_ROUND_MAX):
            by_group[move.headers[GROUP_HEADER]].append(move)
        async with trio.open_nursery() as nursery:
            for moves in by_group.values():
                nursery.start_soon(self._move_in_order, moves)
        return bool(by_group)

    async def _find_oldest(self, line: _Line, queue: str) -> list[_Move]:
        waiting = [move for move in line.moves if not move.is_done]
        size = ids_per_request(
            lowlevel.connection_core(self._transport.connection).wire.payload_max
        )
        # An older call that has come back is among the last.
        asked = [*waiting[: size // 4], *waiting[-size // 4 :]]
        by_id = {lowlevel.delivery_id(move.attempt.delivery): move for move in asked}
        tasks = [name for name, task in self._worker.app.tasks.items() if task.ordered_by]
        # Without a delivery ID or during an upgrade, only this worker's calls keep their order.
        with lookup_channel(self._transport) as channel, suppress(PreconditionFailed):
            if "" not in by_id:
                question = OrderUngrouped(queue, list(by_id), tasks)
                reply = await lowlevel.request(channel, question, OrderedUngrouped)
                return [by_id[id_] for id_ in reply.ids]
        return waiting

    async def _move_in_order(self, moves: list[_Move]) -> None:
        for move in moves:
            request = move.attempt.request
            delivery = move.attempt.delivery
            if move.attempt.claim.is_closed:  # it is revoked, or goes back to the queue
                return
            name = self._ownership.call_name(request, delivery)
            try:
                await republish(self._transport, request, delivery, headers=move.headers, name=name)
            except ClientError as error:
                move.error = error
            move.is_done = True
            if not delivery.is_settled:  # the later calls must wait for it
                return
