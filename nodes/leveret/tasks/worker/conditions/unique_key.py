"""The worker's handling of unique tasks.

The worker verifies a task's unique key before the task runs, and releases the key afterwards.
With `unique_until="start"`, it only releases the key, just before the task runs.
"""

import logging
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from leveret.client import ClientError, OwnershipLost
from leveret.task_protocol import clock
from leveret.tasks import states
from leveret.tasks.endpoint.async_transport import AsyncTransport
from leveret.tasks.endpoint.unique_keys import (
    KEY_HEADER,
    KEY_TTL_HEADER,
    KEY_TTL_MAX_S,
    acquire_key,
    marker_batch,
    release_key,
    remove_late_marker,
)
from leveret.tasks.execution.runner import REPLACED, TaskResult
from leveret.tasks.protocol.message import Request
from leveret.tasks.worker.held_messages import HeldMessages, RequeueMessage
from leveret.tasks.worker.ownership import TaskOwnership

from .start import Proceed, Start

log = logging.getLogger("leveret.tasks.worker")

RENEWED_KEY_TTL_MS: Final = 60_000
"""The time to live of an early-acknowledged task's key, which the worker keeps renewing. If the
worker dies, the key expires after this time."""
LATE_MARKER_DELAY_S: Final = 1.0
"""When to look again for the caller's marker, if the task has started before it was stored."""
RETRY_DELAY_S: Final = 0.5
RETRY_DELAY_MAX_S: Final = 30.0
"""The maximum delay between checks of whether a key is free."""


class UniqueKeyManager:
    """Verifies, renews and releases the keys of the unique tasks in one worker."""

    def __init__(
        self,
        transport: AsyncTransport,
        held_messages: HeldMessages,
        nursery: trio.Nursery,
        ownership: TaskOwnership,
    ) -> None:
        self._transport = transport
        self._held_messages = held_messages
        self._ownership = ownership
        self._nursery = nursery

    async def hold(self, proceed: Proceed, start: Start) -> TaskResult:
        """Keep a call's key while the call waits and runs, or have it freed just before the run."""
        attempt = start.attempt
        if attempt.task.unique_until == "start":
            start.last_steps += (self._release_before_start,)
            return await proceed(start)
        renewal = None if attempt.facts.acks_late else trio.CancelScope()
        try:
            await self._acquire(attempt.request, renewal)
            return await proceed(start)
        finally:
            if renewal is not None:
                renewal.cancel()

    async def _acquire(self, request: Request, renewal: trio.CancelScope | None) -> None:
        """Make sure that a task holds its key before it runs.

        If its caller died or the key expired, another task may hold the key. Then this waits for
        that task to finish.

        renewal: only for a task that isn't redelivered if this worker dies. Its key gets a short
            time to live, which the worker keeps renewing until this scope is cancelled.

        Raises:
            RequeueMessage: the message must go back to the broker.
        """
        key = str(request.headers[KEY_HEADER])
        wait_s = RETRY_DELAY_S
        try:
            while (
                holder := await self._transport.run_operation(
                    lambda channel: acquire_key(channel, key, request.id)
                )
            ) is not None:
                log.info(
                    "task %s is waiting for task %s, which has the same unique key",
                    request.id,
                    holder,
                )
                await self._held_messages.hold_for(wait_s)
                wait_s = min(2 * wait_s, RETRY_DELAY_MAX_S)
            if renewal is not None:
                was_marked = await self._transport.channel.purge_queue(key) > 0
                await self._mark(request, RENEWED_KEY_TTL_MS)
                self._nursery.start_soon(
                    partial(self._renew_periodically, key, request, renewal, was_marked=was_marked)
                )
            else:
                await self._mark(request, _key_ttl_ms(request))
        except ClientError as error:
            log.warning(
                "could not check whether task %s is a duplicate, so the task goes back to its "
                "queue. Reason: %s",
                request.id,
                error,
            )
            await self._held_messages.requeue_after(error, RETRY_DELAY_MAX_S)

    async def _release_before_start(self, request: Request) -> None:
        """Free a call's key for good, so that a change during its run causes another run.

        Raises:
            RequeueMessage: the broker hasn't confirmed that, so the task must not start.
        """
        key = str(request.headers[KEY_HEADER])
        try:
            await self._transport.run_operation(
                lambda channel: release_key(channel, key, request.id)
            )
        except ClientError as error:
            log.warning(
                "could not release the lock of the unique task %s, so the task goes back to its "
                "queue. Reason: %s",
                request.id,
                error,
            )
            await trio.sleep(RETRY_DELAY_S)
            raise RequeueMessage from error
        # Without the header, no retry or replacement touches the key, which a newer call may hold.
        del request.headers[KEY_HEADER]

    async def _mark(self, request: Request, ttl_ms: int) -> None:
        marker = marker_batch(str(request.headers[KEY_HEADER]), request.id, ttl_ms)
        await self._transport.send(marker, owner=self._ownership.claim_for(request))

    async def _renew_periodically(
        self, key: str, request: Request, scope: trio.CancelScope, *, was_marked: bool
    ) -> None:
        with scope:
            if not was_marked:
                await trio.sleep(LATE_MARKER_DELAY_S)
                with suppress(ClientError):  # then the key lasts for `unique_for` after a crash
                    await self._mark(request, RENEWED_KEY_TTL_MS)
                    await self._transport.run_operation(
                        lambda channel: remove_late_marker(
                            channel, key, request.id, RENEWED_KEY_TTL_MS
                        )
                    )
            while True:
                await trio.sleep(RENEWED_KEY_TTL_MS / 3000)
                try:
                    await self._mark(request, RENEWED_KEY_TTL_MS)
                except ClientError as error:
                    log.info(
                        "could not renew the lock of the unique task %s; trying again. Reason: %s",
                        request.id,
                        error,
                    )

    async def on_result(self, request: Request, result: TaskResult) -> None:
        """Release a task's key, or keep it for a retry, a requeue or a replacement."""
        if result.state == REPLACED and result.value.sig.subtask_type is None:
            return  # the replacement inherits the key
        if result.state == states.RETRY:
            eta = getattr(result.value.sig, "eta", None)  # a task may raise `Retry` itself
            delay_s = 0.0 if eta is None else (eta - clock.now()).total_seconds()
            ttl_ms = _key_ttl_ms(request) + max(int(delay_s * 1000), 0)
            try:
                await self._mark(request, ttl_ms)
            except ClientError as error:
                log.info(
                    "a duplicate of task %s might run, because the worker could not renew the "
                    "task's lock. Reason: %s",
                    request.id,
                    error,
                )
        elif not (result.state == states.REJECTED and result.value.requeue):
            await self.release(request)

    async def release(self, request: Request) -> None:
        """Release a task's key, if it has one.

        Raises:
            OwnershipLost: another worker runs the task, and so holds the key.
        """
        if KEY_HEADER in request.headers:
            key = str(request.headers[KEY_HEADER])
            try:
                await self._ownership.run_as_owner(
                    request, lambda channel: release_key(channel, key, request.id)
                )
            except OwnershipLost:
                raise
            except ClientError as error:
                log.warning(
                    "could not release the lock of the unique task %s, so duplicates are skipped "
                    "until the lock expires. Reason: %s",
                    request.id,
                    error,
                )


def _key_ttl_ms(request: Request) -> int:
    value = request.headers.get(KEY_TTL_HEADER)
    return value if isinstance(value, int) else int(KEY_TTL_MAX_S * 1000)
