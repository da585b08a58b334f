"""Keeps a task's former owner from reporting an outcome after another worker has taken over.

A worker that is about to run a redelivered attempt first claims it in the log of its queue. From
then on, the broker refuses what other workers publish for that attempt. A redelivery alone changes
no owner, so a worker that reconnects at once keeps its tasks.

A refused worker never acknowledges the message, so the task survives the new owner's death, too.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from math import inf
from typing import TYPE_CHECKING, Final

import trio
from msgspec import Struct

from leveret.client import Claim, ClientError, lowlevel
from leveret.task_protocol.ids import new_id
from leveret.tasks.endpoint.async_transport import retry_until_quorum

from .batched_lookup import lookup_channel
from .duplicates import attempt_key, is_generated_id
from .held_messages import RequeueMessage

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from leveret.client import Message
    from leveret.client.core.outcome import Outcome
    from leveret.tasks.endpoint.async_transport import AsyncTransport
    from leveret.tasks.endpoint.operations import Operation
    from leveret.tasks.protocol.message import Request

    from .leases import Leases

log = logging.getLogger("leveret.tasks.worker")

UNCHECKED_S: Final = 2.0
"""How long a worker on an unbroken connection publishes without a check, which saves a sync. No
failure is reported without a check, so a quicker takeover only repeats a report. A queue waits at
least 1 s for a silent node, and the next worker waits another second."""
GRACE_S: Final = 1.0
"""How long a worker that has claimed an attempt gets to defend it against the next one."""
CHANNELS_MAX: Final = 100
"""How many claims may be pending. Each has a channel of its own, so that they share a sync."""
KEY_LENGTH_MAX: Final = 200


class Receipt(Struct):
    """How a worker got an attempt.

    recoveries: how often the worker had reconnected by then.
    interrupted: done once that connection breaks. An acknowledged message never turns stale.
    """

    delivery: Message
    recoveries: int
    interrupted: Outcome[None]
    unchecked_until: float
    must_confirm_failure: bool
    is_claimed: bool = False
    early_ack: Callable[[], Awaitable[bool | None]] | None = None
    """Waits for the acknowledgement that was sent as the task started."""


class TaskOwnership:
    """Claims attempts for one worker, and checks that they are still its own."""

    def __init__(self, transport: AsyncTransport, leases: Leases) -> None:
        self._leases = leases
        self._transport, self._connection = transport, transport.connection
        self._core = lowlevel.connection_core(transport.connection)
        self._worker_id = new_id()
        self._now = trio.lowlevel.current_clock().current_time
        self._channels = trio.Semaphore(CHANNELS_MAX)

    def record_delivery(self, request: Request, delivery: Message, *, can_run: bool) -> None:
        """Give a request its receipt. A worker that can't run a task never takes it over."""
        until = self._now() + UNCHECKED_S if can_run else inf
        request._receipt = Receipt(
            delivery,
            self._core.recoveries,
            self._core.interrupted,
            until,
            must_confirm_failure=can_run,
        )

    def make_permanent(self, request: Request) -> None:
        """Stop checking an attempt, because the broker has confirmed its early acknowledgement."""
        request._receipt = None

    def expect_early_ack(
        self, request: Request, answer: Callable[[], Awaitable[bool | None]]
    ) -> None:
        """Record that a task starts without waiting for the `answer` to its acknowledgement."""
        request._receipt.early_ack = answer

    async def finish_early_ack(self, request: Request) -> None:
        """Wait for the acknowledgement of a task that has run without waiting for it."""
        receipt: Receipt | None = request._receipt
        if receipt is None or (answer := receipt.early_ack) is None:
            return
        receipt.early_ack = None
        if await answer():
            self.make_permanent(request)
            return
        with suppress(ClientError):  # a former owner must not make others skip the task
            await self.confirm(request)
            await self._leases.announce_finished(request)

    async def take_over(self, request: Request) -> bool:
        """Claim a redelivered attempt. If that fails for now, wait a moment and return False.

        Raises:
            RequeueMessage: the broker has taken the message back.
        """
        receipt: Receipt | None = request._receipt
        if receipt is None or not self._connection.supports_owners:
            return True
        if self.is_interrupted(request):
            raise RequeueMessage
        wait_s = GRACE_S
        with self._cancel_on_interruption():
            try:
                wait_s = await self._ask(self._claim(request, receipt), GRACE_S)
            except ClientError as error:
                log.warning("could not claim task %s; trying again. Reason: %s", request.id, error)
            receipt.is_claimed = not wait_s
            await trio.sleep(wait_s)
        return receipt.is_claimed

    def is_interrupted(self, request: Request) -> bool:
        """Return whether the worker has lost the channel on which it got an attempt."""
        receipt: Receipt | None = request._receipt
        return receipt is not None and (receipt.interrupted.is_done or receipt.delivery.is_stale)

    def claim_for(self, request: Request, *, for_failure: bool = False) -> Claim | None:
        """Return the `owner` for what an attempt publishes now."""
        receipt: Receipt | None = request._receipt
        if receipt is None or not self._connection.supports_owners:
            return None
        # Several calls may share an ID that the program chose, so a claim may be about another one.
        # Such a call may be refused only if its message is certain to come again.
        if receipt.delivery.is_settled and not is_generated_id(request.id):
            return None
        if self.is_interrupted(request):
            return self._claim(request, receipt)
        needs_check = self._now() >= receipt.unchecked_until or (
            for_failure and receipt.must_confirm_failure
        )
        if not needs_check or not is_generated_id(request.id):
            return self._claim(request, receipt, receipt.delivery)
        # The worker's node may have been cut off. A claim without a name isn't stored.
        claim = self._claim(request, receipt)
        return claim if receipt.is_claimed else claim._replace(name="")

    def is_in_doubt(self, request: Request) -> bool:
        """Return whether only the broker knows who owns an attempt. Any thread may call this."""
        receipt: Receipt | None = request._receipt
        return receipt is not None and (
            self._now() >= receipt.unchecked_until or self.is_interrupted(request)
        )

    async def confirm(self, request: Request, *, for_failure: bool = False) -> None:
        """Check the ownership before an effect that isn't a publish.

        Raises:
            OwnershipLost: another worker has taken over.
        """
        claim = self.claim_for(request, for_failure=for_failure)
        if claim is not None and claim.delivery is None:
            await retry_until_quorum(self._connection, partial(self._ask, claim))

    async def confirm_failure(self, request: Request) -> None:
        """Check the ownership once before a failure has effects, however short the attempt was.

        Raises:
            OwnershipLost: another worker has taken over.
        """
        if not self.is_in_doubt(request):  # otherwise each effect has a check of its own
            await self.confirm(request, for_failure=True)
            self.on_failure_confirmed(request)

    def on_failure_confirmed(self, request: Request) -> None:
        """Record that the broker has granted a claim that was made `for_failure`."""
        if request._receipt is not None:
            request._receipt.must_confirm_failure = False

    async def run_as_owner(self, request: Request, operation: Operation[None]) -> None:
        """Run an operation that may be repeated. Check the ownership again after a reconnect.

        Raises:
            OwnershipLost: another worker has taken over.
        """
        while True:
            with self._cancel_on_interruption():
                await self.confirm(request)
                await self._transport.run_operation(operation)
                return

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

    @contextmanager
    def _cancel_on_interruption(self) -> Iterator[None]:
        """End the block if the connection breaks, or the client would repeat its request later."""
        interrupted, scope = self._core.interrupted, trio.CancelScope()

        def cancel(_: object) -> None:
            scope.cancel()

        interrupted.add_callback(cancel)
        try:
            with scope:
                yield
        finally:
            interrupted.remove_callback(cancel)
