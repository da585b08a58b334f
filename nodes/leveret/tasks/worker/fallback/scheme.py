"""Owns a task by its ID, where the broker redelivers at once when a connection breaks.

A worker that is about to run a redelivered attempt looks for a lease, and then claims the attempt
in the log of its queue. From then on, the broker refuses what other workers publish for it.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Final

import trio

from leveret.client import Claim, ClientError, Message
from leveret.task_protocol.ids import is_generated_id, new_id
from leveret.tasks.endpoint.async_transport import AsyncTransport, retry_until_quorum
from leveret.tasks.execution.step_errors import is_step
from leveret.tasks.protocol.message import Request
from leveret.tasks.utils.functional import LRUCache
from leveret.tasks.worker.batched_lookup import (
    CHECK_CHANNELS_MAX,
    cancel_on_interruption,
    lookup_channel,
)
from leveret.tasks.worker.decisions import DeliveryFacts
from leveret.tasks.worker.duplicates import REMEMBERED_TASKS_MAX, DuplicateFilter, attempt_key
from leveret.tasks.worker.held_messages import RequeueMessage
from leveret.tasks.worker.receipt import OwnershipScheme, Receipt
from leveret.tasks.worker.timing import CLAIM_GRACE_S, LEASED_WITHIN_S
from leveret.tasks.worker.worker_state import WorkerState

from .leases import Leases

log = logging.getLogger("leveret.tasks.worker")

KEY_LENGTH_MAX: Final = 200


class OwnershipByTaskId(OwnershipScheme):
    """The `OwnershipScheme` for deliveries that can't be resumed. Its `leases` must run."""

    def __init__(
        self,
        worker: WorkerState,
        transport: AsyncTransport,
        duplicates: DuplicateFilter,
    ) -> None:
        self.leases = Leases(transport, worker.registry)
        self._worker = worker
        self._connection = transport.connection
        self._duplicates = duplicates
        self._transport = transport
        self._channels = trio.Semaphore(CHECK_CHANNELS_MAX)
        self._worker_id = new_id()
        self._held_redeliveries = LRUCache(REMEMBERED_TASKS_MAX)
        """For each attempt key, how often the worker had reconnected when it began to wait."""

    async def wait_for_news(self, request: Request, facts: DeliveryFacts) -> None:
        """Hold a redelivered task, unless this worker was holding it when its connection broke."""
        if not (facts.can_isolate or is_generated_id(request.id)):
            return
        worker = self._worker
        recoveries = self._connection.recoveries
        if self._held_redeliveries.setdefault(attempt_key(request), recoveries) == recoveries:
            wait = partial(self.leases.wait_for_previous_worker, trio.current_time())
            try:
                # Holding it lets the next message in, which only helps if that one can start.
                is_busy = worker.pools.count_waiting() > worker.prefetch.extra_count
                await (wait() if is_busy else self._worker.held_messages.hold_until(wait))
            except RequeueMessage:
                if worker.is_giving_back:
                    raise
                await wait()  # Run it like the other prefetched tasks, or it would be held again.

    async def has_finished(self, request: Request, receipt: Receipt) -> bool:
        """Ask the leases and the results. A task with the program's own ID always runs."""
        has_finished = is_generated_id(request.id) and (
            await self.leases.has_finished_elsewhere(request, self._worker.held_messages)
            or await self._duplicates.is_duplicate(request, lambda _: True)
        )
        if not receipt.is_interrupted:
            self._held_redeliveries.pop(attempt_key(request), None)
        return has_finished

    async def take_over(self, request: Request, receipt: Receipt) -> bool:
        """Claim the attempt's key, if the broker has owners."""
        if not self._connection.supports_owners:
            return True
        if receipt.is_interrupted:
            raise RequeueMessage
        wait_s = CLAIM_GRACE_S
        with cancel_on_interruption(self._transport):
            try:
                wait_s = await self._ask(self._claim(request, receipt), CLAIM_GRACE_S)
            except ClientError as error:
                log.warning("could not claim task %s; trying again. Reason: %s", request.id, error)
            receipt.is_claimed = not wait_s
            await trio.sleep(wait_s)
        return receipt.is_claimed

    def call_name(self, request: Request, delivery: Message) -> str:
        """Return the name that older workers choose."""
        return attempt_key(request) if is_generated_id(request.id) else new_id()

    def claim_for(self, request: Request, receipt: Receipt, *, needs_check: bool) -> Claim | None:
        """Return the claim to the attempt's key."""
        if not self._connection.supports_owners:
            return None
        # Several calls may share an ID that the program chose, so a claim may be about another one.
        # Such a call may be refused only if its message is certain to come again.
        if receipt.delivery.is_settled and not is_generated_id(request.id):
            return None
        if receipt.is_interrupted:
            return self._claim(request, receipt)
        if not needs_check or not is_generated_id(request.id):
            return self._claim(request, receipt, receipt.delivery)
        # The worker's node may have been cut off. A claim without a name isn't stored.
        claim = self._claim(request, receipt)
        return claim if receipt.is_claimed else claim._replace(name="")

    async def confirm(self, request: Request, receipt: Receipt, *, needs_check: bool) -> None:
        """Repeat the claim, if a publish would be checked."""
        claim = self.claim_for(request, receipt, needs_check=needs_check)
        if claim is not None and claim.delivery is None:
            await retry_until_quorum(self._connection, partial(self._ask, claim))

    async def on_acknowledged(self, request: Request, *, is_sent: bool) -> None:
        """Announce the attempt's end, if another worker may get its message."""
        if not is_sent:
            await self.leases.announce_finished(request)
        elif is_step(request):  # Its result goes to its run, where other workers don't look.
            self.leases.announce_if_interrupted(request)

    async def on_refused(self, delivery: Message) -> None:
        """Hold what may be a second copy of the message, until the new owner has a lease.

        Otherwise the next worker would take the task over again, and so on without end.
        """
        if not (delivery.is_stale or delivery.is_settled):
            with suppress(RequeueMessage):
                await self._worker.held_messages.hold_for(LEASED_WITHIN_S)

    def _claim(self, request: Request, receipt: Receipt, delivery: Message | None = None) -> Claim:
        key = attempt_key(request)
        if deaths := receipt.delivery.headers.get("x-death"):  # a returning dead letter is new work
            key += repr(deaths)
        if len(key) > KEY_LENGTH_MAX or not key.isascii():
            key = sha256(key.encode(errors="replace")).hexdigest()
        name = f"{self._worker_id}/{receipt.recoveries}"  # a worker may take over from itself
        return Claim(request.delivery_info["queue"], key, name, delivery)

    async def _ask(self, claim: Claim, grace_s: float | None = None) -> float:
        async with self._channels:
            with lookup_channel(self._transport) as channel:
                return await channel.claim(claim, grace_s=grace_s)
