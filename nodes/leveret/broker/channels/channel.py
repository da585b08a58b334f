"""A channel, which handles a client's requests in order, whatever the client's protocol is.

A channel is a plain object inside its connection's actor. A request that has to wait, such as a
declaration, runs as an *operation* outside the actor. Later requests wait in the channel's backlog
until the operation has finished. Deliveries and confirms continue meanwhile.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, TypeAlias

import trio

from leveret.actors import tell
from leveret.amqp import errors
from leveret.amqp.events import split_route
from leveret.broker.publishing.numbering import Numbering
from leveret.broker.publishing.run import MESSAGE_BYTES
from leveret.broker.queues.messages import ConsumerTimedOut, LocalConsumer, QueueFailed
from leveret.catalog.catalog import ChangeRefused

from .operations.asking import error_of
from .operations.exchanges import find_exchange
from .seams import Connection
from .state import ChannelState
from .transaction import End

log = logging.getLogger(__name__)

Reply: TypeAlias = Callable[[], None]
"""Writes the reply to a request. It is called inside the connection's actor."""


class OperationDone(NamedTuple):
    """Tells a connection that the operation of one of its channels has finished."""

    channel: Channel
    outcome: Reply | errors.AmqpError | None


class Channel(ChannelState):
    """Publishes, settles and runs operations, in the order in which the client asked for them."""

    def __init__(
        self,
        number: int,
        epoch: int,
        connection: Connection,
        *,
        numbering: Numbering | None = None,
    ) -> None:
        super().__init__(number, epoch, connection, numbering=numbering)
        self._backlog: deque[tuple[Callable[[], None], int]] = deque()
        """The requests that wait for the operation, each with the memory that it takes."""
        self._is_busy = False
        """An operation is running."""
        self._operation = trio.CancelScope()
        self._operated = trio.Event()
        self._untold_cancels: list[str] = []
        """Consumers that the client hears of behind the answer to the operation."""

    def publish(self, route: bytes, header: bytes, body: bytes, *, mandatory: bool) -> None:
        """Publish a message after all earlier requests. See `Publishing.publish`.

        Raises:
            AmqpError: the message is refused at once. A later refusal goes to `fail`.
        """
        if not self._is_busy and self.publishing.publish(route, header, body, mandatory=mandatory):
            return
        self._defer(partial(self.publish, route, header, body, mandatory=mandatory), body)
        if not self._is_busy:
            # The exchange may be so new that this node doesn't know it yet. Look it up, and then
            # try this message again before any other request.
            self._backlog.rotate()
            self._operate(find_exchange(self, split_route(route)[0]))

    def settle(self, tag: int, end: End) -> None:
        """Acknowledge, reject or requeue a delivery after all earlier requests.

        Raises:
            AmqpError: see `Settling.take`. A later refusal goes to `fail`.
        """
        if self._is_busy:
            self._defer(partial(self.settle, tag, end))
            return
        if end != "ack":
            self.publishing.send_run()
        self.settling.take(tag, end, multiple=False)

    def fail(self, error: errors.AmqpError) -> None:
        """Report that a request has failed, after the confirms of all earlier messages."""
        if self.publishing.owes:
            self._operate(_refuse(error))
        else:
            self._report_error(error)

    def flush(self) -> None:
        """Pass the buffered publishes to their exchange, and the settlements to their queues."""
        self.publishing.send_run()
        self.settling.settle_now()

    def _report_error(self, error: errors.AmqpError) -> None:
        self.connection.on_channel_error(self.number, error)

    def _forget_transaction(self) -> None:
        self.connection.flow.unheld(self.transaction.cost_bytes)
        self.transaction.clear()

    # Operations

    def _defer(self, request: Callable[[], None], body: bytes | None = None) -> None:
        """Add a request to the backlog. `body` is the message's, if the request is a publish."""
        size_bytes = MESSAGE_BYTES + len(body or b"")
        self._backlog.append((request, size_bytes))
        self.connection.flow.kept(size_bytes, is_published=body is not None)

    def _operate(self, operation: Awaitable[Reply | None]) -> None:
        """Run an operation beside the connection's actor; its outcome comes back as a message."""
        self._is_busy, self._operation = True, trio.CancelScope()
        self.connection.beside(self._run(self._operation, operation))

    async def _run(self, scope: trio.CancelScope, operation: Awaitable[Reply | None]) -> None:
        outcome: Reply | errors.AmqpError | None = None
        with scope:
            outcome = await self._outcome(operation)
            if outcome is not None:
                await self.publishing.all_answered()
        tell(self.connection.ref, OperationDone(self, outcome))

    async def _outcome(self, operation: Awaitable[Reply | None]) -> Reply | errors.AmqpError | None:
        try:
            return await operation
        except errors.AmqpError as error:
            return error
        except (ChangeRefused, QueueFailed) as error:
            return error_of(error)
        except Exception:  # a bug ends this connection, not the node
            log.exception(
                "an error in Leveret interrupted a client's request, so the node closed the "
                "client's connection; please report the stack trace",
                extra={"connection": self.connection.session.name},
            )
            return errors.internal_error()

    def operated(self, outcome: Reply | errors.AmqpError | None) -> None:
        """Report the outcome of the operation, and continue with the backlog."""
        self._is_busy = False
        if outcome is not None:
            self.publishing.answer()
            if isinstance(outcome, errors.AmqpError):
                self._report_error(outcome)
                return
            outcome()
        untold, self._untold_cancels = self._untold_cancels, []
        for tag in untold:
            self.connection.on_cancel(self.number, tag)
        while self._backlog and not self._is_busy:
            request, size_bytes = self._backlog.popleft()
            self.connection.flow.taken(size_bytes)
            try:
                request()
            except errors.AmqpError as error:
                self.fail(error)
                return
        if not self._is_busy:
            self._operated.set()

    async def idle(self) -> None:
        """Wait until all that the client asked for on this channel is done."""
        while not self.is_closed:
            if self._is_busy:
                if self._operated.is_set():
                    self._operated = trio.Event()
                await self._operated.wait()
            elif self.publishing.under_way:
                await self.publishing.all_taken()
            else:
                return

    # What the queues say of its consumers

    def cancelled(self, uid: int, consumer: LocalConsumer) -> None:
        """Take out a consumer that its queue does not serve any more, and tell the client."""
        if not self.consuming.cancelled(uid, consumer):
            return
        tag = consumer.tag or ""
        if not self._is_busy:
            self.connection.on_cancel(self.number, tag)
        else:
            # Who deletes the queue hears that first, as of RabbitMQ: py-amqp's consumers fail else.
            self._untold_cancels.append(tag)

    def timed_out(self, message: ConsumerTimedOut) -> None:
        """Take out a consumer that held messages for too long, and those messages from it."""
        self.consuming.timed_out(message)
        self.cancelled(message.uid, message.consumer)

    def close(self, *, has_crashed: bool) -> None:
        """Return everything that is not settled, and forget the rest.

        has_crashed: its connection has, and what is known here may be less than the client has.
        """
        self.is_closed = True
        self._operation.cancel()
        self.flush()
        self.consuming.close(has_crashed=has_crashed)
        self._forget_transaction()
        self.connection.flow.taken(sum(size_bytes for _, size_bytes in self._backlog))
        self._backlog.clear()
        self.publishing.close()
        self._operated.set()


async def _refuse(error: errors.AmqpError) -> None:
    raise error
